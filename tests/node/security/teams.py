"""Users who may use only the names of their own team."""

from tests.harness.waiting import WAIT


def team(site, prefix, *more):
    """Create a user who may do all with the names that have this prefix, and has `more` ACLs. Returns its name."""
    return site.user(*(f"all {kind} {prefix}*" for kind in ("topic", "exchange", "group")), *more)


def send(client, name):
    with client.producer() as producer:
        producer.send(name, b"v").result(WAIT)
