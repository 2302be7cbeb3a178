"""Lets a request handler wait until this node's copy of the cluster metadata is up to date.

The copy may lag behind the leader of `__cluster`. A *sync* asks that leader, and waits until the copy has caught up.
"""

from collections.abc import Callable
from functools import partial
from math import inf
from typing import Final

from quorumlog.node.broker.core.cluster.metadata_group import CATCH_UP_SECONDS, MetadataGroup
from quorumlog.node.broker.core.cluster.propagation import PROPAGATION_SECONDS
from quorumlog.node.containment import RequestOwner
from quorumlog.node.timers import Timer
from quorumlog.node.util.tasks import Callback, Refused, TaskRunner
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error

SYNC_SECONDS: Final = 10.0
"""Timeout of one request to the leader. An overloaded cluster may take seconds to answer."""
RETRY_SECONDS: Final = 0.1
"""The pause after a sync that has failed."""


def no_leader(outcome: pb.Outcome.ValueType = pb.NOT_APPENDED) -> pb.Error:
    """The error of a request that needs the leader of `__cluster`, and got no answer from it."""
    message = "the leader of __cluster did not answer"
    return make_error(pb.NO_LEADER, message, hint="run quorumlog doctor", outcome=outcome)


class CurrentMetadata:
    """Runs at most one sync at a time, which all waiting callers share. Each caller has its own timeout."""

    def __init__(self, cluster: MetadataGroup, tasks: TaskRunner) -> None:
        self.synced_at = -inf
        """This node's metadata has every change that was committed before this time, on the monotonic clock."""
        self._cluster = cluster
        self._tasks = tasks
        self._clock = tasks.clock
        self._syncing = False
        """Whether a sync is under way."""
        self._waiting: dict[Callable[[bool], None], Timer] = {}
        """The callbacks that wait for that sync, with their timeouts. Each is told whether it has succeeded."""

    async def current(self, timeout: float = CATCH_UP_SECONDS, *, since: float | None = None) -> None:
        """Wait for the changes that were committed before the time `since`, by default now. Raises Refused."""
        if not await self.try_current(timeout, since=since):
            raise Refused(no_leader())

    async def try_current(self, timeout: float = CATCH_UP_SECONDS, *, since: float | None = None) -> bool:
        """Like `current`, but return False after the timeout. For a handler that can answer from old metadata."""
        began = self._clock.now()
        deadline = began + timeout
        if since is None:
            since = began
        while self.synced_at < since:
            left_seconds = deadline - self._clock.now()
            if left_seconds <= 0:
                return False
            # A sync that began before `since` is not enough. The loop then waits for the next one.
            has_synced = await Callback[bool](partial(self._wait, left_seconds))
            if not has_synced:
                await self._tasks.sleep(min(RETRY_SECONDS, deadline - self._clock.now()))
        return True

    def is_current(self, received_at: float) -> bool:
        """Whether this node's metadata has every change that was acknowledged before `received_at`.

        The leader waits up to PROPAGATION_SECONDS for this node to apply a change before it acknowledges the change.
        So a sync can be relied on for only that long. This call starts the next sync after half that time, so that
        a busy publisher does not wait for it.
        """
        if self.synced_at < received_at - PROPAGATION_SECONDS / 2 and not self._syncing:
            self._sync()
        return self.synced_at >= received_at - PROPAGATION_SECONDS

    def _wait(self, seconds: float, done: Callable[[bool], None]) -> None:
        """Join the running sync, or start one. `done` gets True if it succeeds within `seconds`, and else False."""
        self._waiting[done] = self._tasks.later(seconds, partial(self._end_wait, done, False))
        if not self._syncing:
            self._sync()

    def _end_wait(self, done: Callable[[bool], None], up_to_date: bool) -> None:
        self._waiting.pop(done).cancel()
        done(up_to_date)

    def _sync(self) -> None:
        self._syncing = True
        on_synced = partial(self._on_synced, self._clock.now())
        # The sync has an owner of its own, since it serves many requests. An unexpected exception fails the sync.
        scope = RequestOwner("a metadata sync", partial(on_synced, False))
        self._tasks.containment.run(scope, self._cluster.catch_up, on_synced, SYNC_SECONDS)

    def _on_synced(self, began: float, up_to_date: bool) -> None:
        self._syncing = False
        if up_to_date:
            self.synced_at = max(self.synced_at, began)
        for done in list(self._waiting):
            self._end_wait(done, up_to_date)
