"""Parses and checks `host:port` addresses."""

import re
from ipaddress import ip_address

from quorumlog.common.addresses import host_of, port_of
from quorumlog.node.errors import ConfigError


def split_address(address: str, name: str) -> tuple[str, int]:
    """(host, port) of `host:port`; `name` is for the message. Raises ConfigError."""
    if problem := address_problem(address):
        raise ConfigError(f"{name} = {address!r} is not host:port, such as 127.0.0.1:7070: {problem}")
    return host_of(address), port_of(address)


def address_problem(address: str) -> str | None:
    """Why `address` is not one `host:port`, or None. gRPC itself would wrap a port above 65535 around."""
    address = re.sub(r"^(dns:///|(dns|ipv[46]):(?=.*:))", "", address)  # gRPC's name resolvers
    host, _, port = address.rpartition(":")
    if "://" in address:
        return f"leave out {address.partition('://')[0] + '://'!r}"
    if re.search(r"[,;\s]", address):
        return "give one address, without spaces"
    if not host:
        return "both a host and a port are needed"
    if not re.fullmatch(r"[0-9]{1,5}", port) or int(port) > 65535:
        return "the port must be a number up to 65535"
    try:
        ip_address(host[1:-1] if host[0] + host[-1] == "[]" else host)
    except ValueError:
        if not re.fullmatch(r"([\w-]{1,63}\.)*[\w-]{1,63}\.?", host) or re.fullmatch(r"[0-9.]+", host):
            return f"{host!r} is neither a host name nor an IP address"
    return None


def is_wildcard(host: str) -> bool:
    """Whether the host means all addresses of a machine. A node can listen there, but cannot advertise it."""
    try:
        return ip_address(host).is_unspecified
    except ValueError:
        return False  # a name
