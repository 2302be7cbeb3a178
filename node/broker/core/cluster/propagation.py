"""Waits for a metadata change to reach the live nodes, and syncs this node's metadata with the leader's."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import inf
from typing import Final

from quorumlog.node.broker.core.cluster.metadata_group import CATCH_UP_SECONDS, MetadataGroup
from quorumlog.node.broker.core.peers.liveness import Liveness
from quorumlog.node.broker.core.peers.relay import Relay, Session
from quorumlog.node.broker.core.peers.routing import Router
from quorumlog.node.containment import RequestOwner
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.util.conditions import Conditions
from quorumlog.node.util.tasks import Callback, TaskRunner
from quorumlog.proto.relay_pb2 import Request, Response

SYNC_SECONDS: Final = 10.0
"""Timeout of one metadata sync on behalf of a client. An overloaded cluster may take seconds to answer."""
PROPAGATION_SECONDS: Final = 1.0
"""How long a change waits for each live node to apply it."""


class Propagation:
    """Delays the response to a metadata change until the live nodes have applied it, or PROPAGATION_SECONDS pass.

    A node that has synced within the last PROPAGATION_SECONDS therefore has every acknowledged change.
    """

    def __init__(
        self,
        router: Router,
        cluster: MetadataGroup,
        liveness: Liveness,
        relay: Relay,
        tasks: TaskRunner,
        conditions: Conditions,
    ) -> None:
        self.synced_at = -inf
        """This node's metadata has every change that was committed before this time."""
        self._catalogue = router.catalogue
        self._cluster = cluster
        self._liveness = liveness
        self._relay = relay
        self._tasks = tasks
        self._conditions = conditions
        self._clock = tasks.clock
        self._syncing: dict[float, list[Callable[[bool], None]]] = {}
        """The callbacks that wait for each running sync, keyed by the sync's timeout in seconds."""
        relay.servers["await_index"] = self._serve

    async def await_peers(self) -> None:
        """Wait until the live nodes have applied as much of `__cluster` as this one, at most PROPAGATION_SECONDS."""
        deadline = self._clock.now() + PROPAGATION_SECONDS
        if self._catalogue.feature_level < FeatureLevel.AMQP:  # older nodes cannot be asked
            await self.await_version()
        elif peers := list(filter(self._liveness.is_alive, self._catalogue.nodes)):
            await Callback[None](partial(self._ask, peers, self._cluster.applied, deadline))

    async def await_version(self) -> None:
        """Like `await_peers`, but only for a change that has raised the metadata version.

        No request is needed. Every packet carries its sender's metadata version, including a peer's response to the
        Raft message that announces the commit.
        """
        version, heard = self._catalogue.catalogue_version, self._liveness.catalogue_versions
        behind = heard().keys() & self._catalogue.nodes.keys()

        def all_have_it() -> bool:
            behind.difference_update(node_id for node_id, theirs in heard().items() if theirs >= version)
            return not behind

        await self._conditions.until(all_have_it, PROPAGATION_SECONDS)

    def _ask(self, peers: list[int], index: int, deadline: float, done: Callable[[None], None]) -> None:
        def ask(node_id: int) -> None:
            self._relay.call(node_id, Request(await_index=index), partial(on_response, node_id))

        def on_response(node_id: int, response: Response) -> None:
            if response.work.HasField("error") and self._clock.now() < deadline:
                ask(node_id)  # the peer has restarted, which ended the relay session
                return
            peers.remove(node_id)
            if not peers:
                timer.cancel()
                done(None)

        timer = self._tasks.later(PROPAGATION_SECONDS, partial(done, None))
        for node_id in peers:
            ask(node_id)

    def _serve(self, session: Session, request: Request) -> None:
        deadline = self._clock.now() + PROPAGATION_SECONDS
        self._cluster.when_applied(
            request.await_index, deadline, lambda _: self._relay.send(session, Response(id=request.id))
        )

    def is_current(self, received_at: float) -> bool:
        """Whether this node's metadata has every change that was acknowledged before `received_at`.

        A change may be acknowledged without this node after PROPAGATION_SECONDS, so a sync can be relied on for only
        that long. This call starts the next sync after half that time, so that a busy publisher does not wait for it.
        """
        if self.synced_at < received_at - PROPAGATION_SECONDS / 2 and not self._syncing:
            self._join_sync(SYNC_SECONDS, lambda _: None)
        return self.synced_at >= received_at - PROPAGATION_SECONDS

    async def try_sync(self, since: float, timeout: float = CATCH_UP_SECONDS) -> bool:
        """Catch up with the changes committed before the time `since`, and return whether that succeeded.

        Concurrent callers with the same `timeout` share one request.
        """
        while self.synced_at < since:
            if not await Callback[bool](partial(self._join_sync, timeout)):
                return False
        return True

    def _join_sync(self, timeout: float, done: Callable[[bool], None]) -> None:
        self._syncing.setdefault(timeout, []).append(done)
        if len(self._syncing[timeout]) == 1:
            # All callers share the result, so it must not depend on the first one's permit.
            on_synced = partial(self._on_synced, timeout, self._clock.now())
            self._tasks.containment.run(RequestOwner("a metadata sync"), self._cluster.catch_up, on_synced, timeout)

    def _on_synced(self, timeout: float, began: float, up_to_date: bool) -> None:
        if up_to_date:
            self.synced_at = max(self.synced_at, began)
        for done in self._syncing.pop(timeout):
            done(up_to_date)
