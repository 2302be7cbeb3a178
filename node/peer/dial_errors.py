"""Why another node was not reached, in an operator's words instead of gRPC's."""

from __future__ import annotations

from typing import Final, NamedTuple


class Failure(NamedTuple):
    """`of_tls`: somebody is there, and the handshake fails."""

    words: str
    of_tls: bool = False


_KNOWN: Final = (
    ("certificate_verify_failed", Failure("its certificate has ended, or is of no authority in ca.crt here", True)),
    ("hostname verification", Failure("what answers there has not the certificate of that node", True)),
    ("not in peer certificate", Failure("what answers there has not the certificate of that node", True)),
    ("wrong_version_number", Failure("what answers there does not speak TLS", True)),
    ("refused", Failure("connection refused, so nothing listens there")),
    ("resolving", Failure("its name cannot be resolved")),
    ("socket closed", Failure("it hangs up, as when it expects TLS or does not take this node's certificate")),
    ("connection reset", Failure("it hangs up, as when it expects TLS or does not take this node's certificate")),
    ("timeout", Failure("no answer")),
)


def failure_of(details: str) -> Failure:
    """`details`: of a call that has failed."""
    return next((failure for sign, failure in _KNOWN if sign in details.lower()), Failure(details))
