"""Users who may use only the names of their own team."""

from tests.harness.waiting import WAIT


def team(site, prefix, *more):
    return site.user(*(f"all {kind} {prefix}*" for kind in ("topic", "exchange", "group")), *more)


def send(client, name):
    with client.producer() as producer:
        producer.send(name, b"v").result(WAIT)
