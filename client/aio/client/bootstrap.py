"""Where a client first connects: addresses, TLS and the timeout, from arguments or the environment."""

import os
from collections.abc import Iterable, Sequence

from quorumlog.aio.rpc.tls import VARIABLE, ClientTls, TlsFolder
from quorumlog.core.arguments import require_text
from quorumlog.errors import InvalidRequest
from quorumlog.util.addresses import parse_addresses
from quorumlog.util.durations import Timeout, limit
from quorumlog.util.ignored import log_ignored

# Long enough for a busy machine, or for nodes that are still starting. The cause is reported on timeout.
CONNECT_SECONDS = 30.0


def check_connect_timeout(timeout: Timeout, lazy: bool) -> None:
    """Warn of a timeout that has no effect."""
    if lazy and limit("timeout", timeout) != CONNECT_SECONDS:
        log_ignored("connect(timeout=)", "with lazy=True")


def tls_of(bootstrap: str | Sequence[str] | None, folder: TlsFolder | None) -> ClientTls | None:
    """Return the TLS settings for `connect`. QUORUMLOG_CLIENT_TLS applies only without `bootstrap`."""
    if folder is None and bootstrap is None:
        folder = os.environ.get(VARIABLE) or None
    given: object = folder
    if not (given is None or isinstance(given, (str, os.PathLike))):
        raise InvalidRequest(f"tls={given!r} is not a folder", hint="`quorumlog cert` creates one")
    return None if folder is None else ClientTls(folder)


def bootstrap_addresses(bootstrap: str | Sequence[str] | None) -> list[str]:
    """Return the addresses to begin with, each as host:port (port 7070 where none is given)."""
    if bootstrap is None:
        bootstrap = os.environ.get("QUORUMLOG_BOOTSTRAP", "localhost:7070")
    given: object = bootstrap.split(",") if isinstance(bootstrap, str) else bootstrap
    addresses = []
    for one in given if isinstance(given, Iterable) else [given]:
        addresses += parse_addresses(require_text("bootstrap", one, 'write "host:port"'))
    if not addresses:
        raise InvalidRequest("no bootstrap address", hint='give "host:port", or set QUORUMLOG_BOOTSTRAP')
    return addresses
