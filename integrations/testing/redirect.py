"""Points the clients of the program under test at each test's cluster, and warns of those that cannot follow."""

import asyncio
import logging
import os
import random
import warnings
import weakref
from collections.abc import Callable
from concurrent.futures import CancelledError
from contextlib import suppress
from functools import partial

from quorumlog.aio.client.base import CLIENTS, ON_NEW_CLIENT, ClientBase
from quorumlog.aio.client.bootstrap import bootstrap_addresses
from quorumlog.aio.cluster import Cluster
from quorumlog.aio.credentials import TokenCredentials
from quorumlog.errors import InvalidRequest
from quorumlog.util.addresses import parse_addresses
from quorumlog.util.process import PROCESS
from quorumlog.util.threads import running_loop

_CLOSE_SECONDS = 1.0
_LOOP_SECONDS = 30.0

_log = logging.getLogger("quorumlog")


class Redirect:
    """Lasts for a run of tests that use the fixture. Between their clusters, lazy clients reach no cluster at all."""

    def __init__(self) -> None:
        self._addresses: list[str] = []
        self._shell: set[str] = set()
        self._default: list[str] = []
        """Where a client without an address went before the first test."""
        self._test_addresses: set[str] = set()
        self._moved: weakref.WeakSet[ClientBase] = weakref.WeakSet()
        self._warned: weakref.WeakSet[ClientBase] = weakref.WeakSet()
        self._early: list[ClientBase] = []
        """Lazy clients that have already reached their own cluster."""
        with suppress(InvalidRequest):
            self._shell.update(parse_addresses(os.environ.get("QUORUMLOG_BOOTSTRAP", "")))
            self._default = bootstrap_addresses(None)

    @property
    def has_clients(self) -> bool:
        """Whether any open client follows the tests."""
        return any(map(_follows, _open_clients()))

    def begin(self) -> None:
        """Cut the lazy clients off from their own cluster, also those that are made from now on."""
        if self._on_new not in ON_NEW_CLIENT:
            ON_NEW_CLIENT.append(self._on_new)
            self._early = [one for one in _open_clients() if _follows(one) and one._cluster.pool.used]
            self._move_all()

    def point_at(self, bootstrap: str) -> None:
        """Restart the lazy clients on this cluster, or on none."""
        self._addresses = parse_addresses(bootstrap)
        self._test_addresses.update(self._addresses)
        self._move_all()

    def points_at(self, bootstrap: str) -> bool:
        return self._addresses == parse_addresses(bootstrap)

    def _move_all(self) -> None:
        for client in filter(_follows, _open_clients()):
            self._moved.add(client)
            _restart(client, partial(_test_cluster, client._configured, self._addresses))

    def warn(self) -> None:
        """Warn once of each client that reaches the shell's cluster, or has done so."""
        while self._early:
            self._warn(
                self._early.pop(), "was used outside the fixture", "call it only in tests that use quorumlog_cluster"
            )
        for client in _open_clients():
            if client._from_environment or self._shell.intersection(client._cluster.bootstrap):
                self._check(client)

    def end(self, *, restore: bool) -> None:
        """Leave new clients alone. With `restore`, the others return to the address that they were made with."""
        with suppress(ValueError):
            ON_NEW_CLIENT.remove(self._on_new)
        for client in _open_clients() if restore and self._moved else ():
            if client in self._moved:
                _restart(client, client._configured)
        self._moved.clear()

    def _on_new(self, client: ClientBase) -> None:
        own = client._configured.args[0]
        if _follows(client) and (not self._addresses or own == self._default):
            self._moved.add(client)
            client._new_cluster = partial(_test_cluster, client._configured, self._addresses)
        elif self._addresses and self._shell.intersection(own):
            self._warn(client, *_STRAY)

    def _check(self, client: ClientBase) -> None:
        if client._cluster.bootstrap != self._addresses:
            self._warn(client, *_STRAY)

    def _warn(self, client: ClientBase, problem: str, hint: str) -> None:
        # One that an earlier test has left open never had the shell's address.
        if client not in self._warned and not self._test_addresses.issuperset(client._configured.args[0]):
            self._warned.add(client)
            address = ",".join(client._configured.args[0])
            message = f"a quorumlog client {problem}, with the address {address} from the environment ({hint})"
            warnings.warn(message, stacklevel=1)


_STRAY = "does not use this test's cluster", "create it in the test, or with lazy=True and no address"


def _open_clients() -> list[ClientBase]:
    clients = (reference() for reference in CLIENTS.valuerefs())
    return [one for one in clients if one and one._process == PROCESS.generation and not one._lifetime.closing]


def _follows(client: ClientBase) -> bool:
    return client._lazy and client._from_environment


def _test_cluster(configured: partial[Cluster], addresses: list[str], rng: random.Random) -> Cluster:
    """A test's cluster has neither TLS nor an identity provider."""
    options = configured.keywords | {"tls": None}
    if isinstance(options["login"], TokenCredentials):
        options["login"] = None
    cluster = Cluster(addresses or configured.args[0], configured.args[1], rng, **options)
    if not addresses:
        cluster.pool.refusal = InvalidRequest(
            "this lazy client follows quorumlog_cluster, which is not running now",
            hint="use it in a test or in a fixture that requests quorumlog_cluster, or give it an address",
        )
    return cluster


def _restart(client: ClientBase, new_cluster: Callable[[random.Random], Cluster]) -> None:
    async def restart() -> None:
        if client._lifetime.closing:
            return
        producers = [one for one in client._lifetime.producers() if not one.closed]
        try:
            await client.close(timeout=_CLOSE_SECONDS)
        except Exception as error:  # noqa: BLE001 - the next test must start all the same
            _log.warning("a lazy client left its cluster: %s", error)
        await client._reopen(new_cluster, producers)

    loop, running = client._lifetime._loop, running_loop()
    if loop is None or loop.is_closed() or loop is running:
        return
    if loop.is_running():
        try:
            asyncio.run_coroutine_threadsafe(work := restart(), loop).result(_LOOP_SECONDS)
        except RuntimeError, CancelledError, TimeoutError:
            if not client._lifetime.closing:  # otherwise it was dropped, and its loop has just ended
                raise
            work.close()
    elif running is None:
        loop.run_until_complete(restart())
