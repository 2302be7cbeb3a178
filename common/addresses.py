"""Takes `host:port` addresses apart. It checks nothing: that is done where users type them."""

from ipaddress import ip_address


def split_host_port(address: str) -> tuple[str, str]:
    """Return the host, without the brackets of IPv6, and the text after the last colon."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), port


def host_of(address: str) -> str:
    """Return the host, without the brackets of IPv6."""
    return split_host_port(address)[0]


def port_of(address: str) -> int:
    """Return the port. Raises ValueError if there is none."""
    return int(split_host_port(address)[1])


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach it."""
    try:
        return ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host == "localhost"
