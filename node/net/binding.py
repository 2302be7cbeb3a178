"""Opens and closes listening sockets."""

import asyncio
import errno
import os
import socket
from collections.abc import Sequence
from typing import Final

from quorumlog.common.addresses import host_of, port_of

BACKLOG: Final = 1024
_ACCEPT_ITERATIONS: Final = 3
"""Event-loop iterations from accepting a connection until its protocol has it."""


def remote_address(transport: asyncio.BaseTransport) -> str:
    """The other end of a connection, as MemoryWatch writes it."""
    host, port, *ipv6 = transport.get_extra_info("peername") or ("", 0)
    host = host.removeprefix("::ffff:").partition("%")[0] + (f"%{ipv6[1]}" if ipv6 and ipv6[1] else "")
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def bind_grpc(address: str, ips: Sequence[str] = ()) -> list[socket.socket]:
    """Listen on host:port as gRPC servers do, for which 0.0.0.0 includes IPv6. Raises OSError."""
    host = host_of(address)
    both_families = host == "0.0.0.0" and socket.has_dualstack_ipv6()
    return bind("::" if both_families else host, port_of(address), ips)


def bind(host: str, port: int, ips: Sequence[str] = ()) -> list[socket.socket]:
    """Listen on every address of `host` that this machine has; `localhost` is both loopbacks. Raises OSError.

    With `ips`, the name is not looked up.
    """
    if host == "localhost":
        ips = "127.0.0.1", "::1"
    hosts = ips or [str(one[4][0]) for one in socket.getaddrinfo(host, port)]
    sockets: list[socket.socket] = []
    for ip in dict.fromkeys(hosts):
        family = socket.AF_INET6 if ":" in ip else socket.AF_INET
        both = ip == "::" and socket.has_dualstack_ipv6()
        try:
            sockets.append(socket.create_server((ip, port), family=family, dualstack_ipv6=both))
            port = sockets[0].getsockname()[1]
        except OSError as error:
            if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                for bound in sockets:
                    bound.close()
                raise
    if not sockets:
        if host == "::":  # as gRPC does on a machine without IPv6
            return bind("0.0.0.0", port)
        raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
    return sockets


async def stop_listening(*servers: asyncio.Server) -> None:
    """Close the ports. Connections that were just accepted reach their protocols first: asyncio would leak them."""
    try:
        for server in servers:
            for listening in server.sockets:
                server.get_loop().remove_reader(listening.fileno())
        for _ in range(_ACCEPT_ITERATIONS):
            await asyncio.sleep(0)
    finally:
        for server in servers:
            server.close()
