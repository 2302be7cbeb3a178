"""Reports which certificates of clients and CAs expire soon, as findings and as the values of gauges.

in_use.py records the clients' certificates, in *pools*: one for each protocol and issuer. A certificate *ends* when it
expires. In each pool, only the clients whose certificates end first are reported by name; the *unnamed* rest share one
entry. A *finding* is a warning or problem that `quorumlog doctor` shows.
"""

from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta
from itertools import takewhile
from typing import Final, NamedTuple

from quorumlog.common.findings import finding
from quorumlog.node.tls.in_use import (
    NAMES_MAX,
    UNUSED_TIME_MAX,
    WARNING_TIME,
    CertificatesInUse,
    CertificateUse,
    ClientPool,
)
from quorumlog.proto import client_pb2 as pb

WARNING_SHARE: Final = 0.25
"""A short-lived certificate is due for renewal once this fraction of its lifetime is left. Automatic renewal happens
earlier, with a third left."""
PROGRAMS_NAMED_MAX: Final = 100
"""How many clients of one pool get a finding and a metric series of their own."""
DEVICES_NAMED_MAX: Final = 10
"""The same for a pool of MQTT clients."""

_RENEW_CLIENT: Final = (
    "renew it with `quorumlog setup create FOLDER`, `quorumlog cert FOLDER --renew` or your CA, give it to each "
    f"instance of the client, and restart those; the old one is reported until it was unused for {UNUSED_TIME_MAX.days}"
    " days"
)
_RENEW_AUTHORITY: Final = (
    "renew it with `quorumlog setup create FOLDER`, `quorumlog cert FOLDER --renew` or your CA, and give the new "
    "ca.crt to every node and client"
)


class ClientEnd(NamedTuple):
    """When a client's earliest certificate expires. `name` is None for the entry that sums up the unnamed clients."""

    protocol: str
    name: str | None
    ends: datetime


class TimesLeft(NamedTuple):
    """The values of a node's gauges. A time is negative after the end."""

    own: timedelta
    """Until the first of the node's own certificates, or one in their chains, ends."""
    authorities: dict[str, timedelta]
    """By common name."""
    clients: dict[tuple[str, str | None], timedelta]
    """By protocol and name, as in `ClientEnd`."""
    recorded_names: int
    """How many client names the node has recorded."""


def is_renewal_due(begins: datetime, ends: datetime, now: datetime) -> bool:
    """Whether a certificate ends soon, and an automatic renewal would have replaced it by now."""
    return ends - now < min(WARNING_TIME, (ends - begins) * WARNING_SHARE)


def client_ends(record: CertificatesInUse) -> Iterator[ClientEnd]:
    """Yield the clients of each pool that expire first, and then one entry with the earliest end among the others."""
    for pool in record.pools:
        # `clients_of` gives a list of used certificates for each client. Both are sorted by the earliest end.
        for position, uses in enumerate(record.clients_of(pool)):
            certificate = uses[0].certificate
            if position == _named_max(pool):
                yield ClientEnd(pool.protocol, name=None, ends=certificate.ends)
                break
            yield ClientEnd(pool.protocol, certificate.name, certificate.ends)


def client_findings(record: CertificatesInUse, now: datetime) -> Iterator[pb.Finding]:
    """A finding for each client whose certificate ends within WARNING_TIME. Those past a pool's limit share one."""
    for pool in record.pools:
        ending = list(takewhile(lambda uses: uses[0].certificate.ends - now < WARNING_TIME, record.clients_of(pool)))
        for uses in ending[: _named_max(pool)]:
            yield _client_finding(uses, now)
        if unnamed := ending[_named_max(pool) :]:
            # Once the record is full, there may be more clients than it knows.
            count = f"at least {len(unnamed)}" if record.name_count == NAMES_MAX else len(unnamed)
            message = f"{count} more have a certificate of {pool.issuer} that ends within {WARNING_TIME.days} days"
            subject = f"{pool.protocol} clients"
            yield finding(pb.WARNING, "CLIENT_CERTIFICATE_EXPIRING", subject, message, _RENEW_CLIENT)


def _named_max(pool: ClientPool) -> int:
    return DEVICES_NAMED_MAX if pool.protocol == "mqtt" else PROGRAMS_NAMED_MAX


def _client_finding(uses: list[CertificateUse], now: datetime) -> pb.Finding:
    """`uses` has one client's certificates, beginning with the one that expires first."""
    first = uses[0]
    ends = first.certificate.ends
    newest = uses[-1].certificate
    has_expired = ends <= now
    is_renewed = len(uses) > 1
    # A client with short-lived certificates always has one that ends soon, so a warning would never go away.
    is_short_lived = newest.ends - newest.begins <= WARNING_TIME
    severity = pb.WARNING
    if is_renewed and is_short_lived and not is_renewal_due(newest.begins, newest.ends, now):
        severity = pb.INFO
    elif has_expired and not is_renewed:
        severity = pb.PROBLEM
    # Only the day of the use is named, so that `doctor` can merge the messages of all nodes.
    message = (
        f"its certificate {'expired' if has_expired else 'expires'} on {ends:%F %R} UTC, and was last used on "
        f"{first.at:%F} from {first.host}{' (a newer one is in use too)' if is_renewed else ''}"
    )
    code = "CLIENT_CERTIFICATE_EXPIRED" if has_expired else "CLIENT_CERTIFICATE_EXPIRING"
    return finding(severity, code, f"client {newest.name or 'without a name'}", message, _RENEW_CLIENT)


def authority_findings(
    ends_by_name: Mapping[str, datetime], now: datetime, fix: str = _RENEW_AUTHORITY
) -> Iterator[pb.Finding]:
    """A finding for each CA that ends within WARNING_TIME."""
    for name, ends in ends_by_name.items():
        if ends <= now:
            message = f"its certificate expired on {ends:%F %R} UTC: all that it has signed are refused"
            yield finding(pb.PROBLEM, "AUTHORITY_EXPIRED", f"CA {name}", message, fix)
        elif ends - now < WARNING_TIME:
            message = f"its certificate expires on {ends:%F %R} UTC, and with it all that it has signed"
            yield finding(pb.WARNING, "AUTHORITY_EXPIRING", f"CA {name}", message, fix)
