"""Looks up host names without the executor of asyncio, which is imported at its first use and refuses work at exit."""

import asyncio
import encodings.idna  # noqa: F401 - getaddrinfo would import it in a thread, and a child forked meanwhile would hang
import socket
import ssl
from collections.abc import Sequence
from functools import partial

from quorumlog.util.threads import in_thread


async def ips_of(host: str, port: int) -> list[str]:
    """Return the host's IP addresses, in the order in which to try them. Raises OSError or UnicodeError."""
    found = await in_thread(partial(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM))
    return [str(target[0]) for *_, target in found]


async def open_first(
    ips: Sequence[str], port: int, tls: ssl.SSLContext | None = None, server_name: str | None = None
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to the first address that has a server. If none has, raise a refusal rather than any other OSError."""
    failures: list[OSError] = []
    for ip in ips:
        try:
            return await asyncio.open_connection(ip, port, ssl=tls, server_hostname=server_name)
        except ssl.SSLError, ConnectionResetError:  # a server was there
            raise
        except OSError as error:
            failures.append(error)
    raise next((one for one in failures if isinstance(one, ConnectionRefusedError)), failures[0])
