"""Parses the bootstrap addresses that users type."""

import re

from quorumlog.errors import InvalidRequest

DEFAULT_PORT = 7070

# The prefixes are gRPC's own name resolvers.
_ADDRESS = re.compile(r"((?:dns:|ipv[46]:)?(?:[\w.-]+|\[[\w:.%-]+\]))(?::([0-9]{1,10}))?")


def parse_addresses(text: str, default_port: int = DEFAULT_PORT) -> list[str]:
    """Return comma-separated addresses, each as host:port. Raises InvalidRequest."""
    parts = (part.strip().removeprefix("quorumlog://").rstrip("/") for part in text.lstrip("\ufeff").split(","))
    return [_parse_address(part, default_port) for part in parts if part]


def _parse_address(address: str, default_port: int) -> str:
    scheme, separator, _ = address.rpartition("://")
    if separator:
        hint = f"leave out {scheme}://"
    elif address.startswith("unix:"):
        return address
    elif address.removeprefix(":").isdecimal():
        hint = f"add the host, as in localhost:{address.removeprefix(':')}"
    elif (match := _ADDRESS.fullmatch(address)) is None:
        hint = "separate addresses with commas, without quotes, and put IPv6 in brackets: localhost:7070,[::1]:7071"
    elif match[2] is None:
        return f"{address}:{default_port}"
    elif 0 < int(match[2]) < 65536:  # gRPC would wrap a larger port around
        return address
    else:
        hint = "the port must be from 1 to 65535"
    raise InvalidRequest(f"bootstrap={address!r} is not a valid host:port", hint=hint)
