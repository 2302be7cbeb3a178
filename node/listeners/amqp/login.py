"""Authenticates AMQP clients. No other code looks at credentials."""

from __future__ import annotations

from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from quorumlog.node.amqp.errors import AmqpError, Code
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.net.link import Link
from quorumlog.proto.amqp_fields import Malformed, check_table, decode_table, to_text

GUEST: Final = "guest"


def mechanisms(link: Link) -> list[str]:
    """The SASL mechanisms that a client is offered."""
    return ["PLAIN", "AMQPLAIN"] if link.principal is None else ["PLAIN", "AMQPLAIN", "EXTERNAL"]


def authenticate(mechanism: str, response: bytes, link: Link, config: NodeConfig) -> str:
    """Return the principal: the name in the client's certificate, or else guest. Raises AmqpError."""
    if mechanism not in mechanisms(link):
        raise _refused(f"the mechanism {mechanism[:40]!r} is not one of {', '.join(mechanisms(link))}")
    if mechanism != "EXTERNAL" and _credentials(mechanism, response) != (GUEST, GUEST):
        raise _refused("wrong user name or password; the only user is guest")
    if link.principal is not None:
        return link.principal
    if not (config.amqp_remote_guest or (link.host and ip_address(link.host).is_loopback)):
        raise _refused("guest can only connect from localhost; use a client certificate, or set amqp_remote_guest")
    return GUEST


def _credentials(mechanism: str, response: bytes) -> tuple[object, ...]:
    if mechanism == "PLAIN":
        return tuple(to_text(response).split("\0")[1:])
    with suppress(Malformed):
        check_table(response)
        table = decode_table(response)
        return table.get("LOGIN"), table.get("PASSWORD")
    return ()


def _refused(why: str) -> AmqpError:
    return AmqpError(Code.ACCESS_REFUSED, f"Login was refused: {why}")
