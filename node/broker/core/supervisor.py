"""Restarts the parts of a broker that have raised an unexpected exception, and reports them until they work again."""

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final, override

from quorumlog.common.backoff import doubled
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.clock import Clock
from quorumlog.node.containment import Containment, Owner
from quorumlog.node.replica.replica import Replica

log = logging.getLogger(__name__)

BACKOFF_SECONDS_MIN: Final = 0.5
BACKOFF_SECONDS_MAX: Final = 8.0
HEALTHY_SECONDS: Final = 10.0
"""A restarted part works again once it has raised nothing for this long."""
LOG_SECONDS: Final = 60.0
"""How often an exception that recurs is logged."""

Action = Callable[[], object]


def _nothing() -> None:
    pass


@dataclass(eq=False)
class Part(Owner):
    """Background work for one replica, or for the whole node. Create it with `Supervisor.part`."""

    supervisor: Supervisor
    name: str
    replica: Replica | None = None
    drop: Action = _nothing
    """Discards the part's memory, and answers those who wait for it."""
    restart: Action = _nothing
    """Called after a backoff, once all that the part had proposed is applied."""
    is_retrying: Action = _nothing
    """Whether a long attempt is under way, which may yet fail."""

    @override
    def position(self) -> str:
        return "" if self.replica is None else self.replica.position

    def run[*Ts, T](self, work: Callable[[*Ts], T], *arguments: *Ts) -> T | None:
        """See `Containment.run`."""
        return self.supervisor.containment.run(self, work, *arguments)

    @override
    def fail(self, error: Exception) -> None:
        self.supervisor.on_failed(self, error)


@dataclass(slots=True)
class PartFailure:
    """Of the parts that have one name and replica."""

    part: Part
    error: str = ""
    """Only the exception's type: its text may quote a record."""
    backoff_seconds: float = BACKOFF_SECONDS_MIN
    dropped: dict[Part, None] = field(default_factory=dict)
    due: float = 0.0
    """When the dropped parts restart; after that, when they count as healthy."""
    last_index: int = 0
    was_restarted: bool = False


class Supervisor:
    """The failed parts of one node."""

    def __init__(self, containment: Containment, clock: Clock, replicas: Mapping[int, Replica]) -> None:
        self.containment = containment
        self.replicas = replicas
        self.part = partial(Part, self)
        self.failures: dict[tuple[str, Replica | None], PartFailure] = {}
        self._clock = clock
        self._log_again_at = 0.0

    def host(
        self, name: str, leader: LeaderTerm, start: Callable[[LeaderTerm], None], stop: Callable[[LeaderTerm], None]
    ) -> None:
        """Start a coordinator. To it, a failure looks like the end of its term, and the restart like a new term."""

        def drop() -> None:
            if lent.active:
                lent.revoke()
                stop(lent)

        if leader.active and not leader.is_lent:
            part = self.part(name, leader.replica, drop, partial(self.host, name, leader, start, stop))
            part.run(start, lent := leader.lend(part))

    def on_failed(self, part: Part, error: Exception) -> None:
        """Drop a part, and plan its restart."""
        failure = self.failures.setdefault((part.name, part.replica), PartFailure(part))
        now = self._clock.now()
        failure.part = part
        failure.error = type(error).__name__
        if not failure.dropped:
            failure.due = now + failure.backoff_seconds
            failure.backoff_seconds = doubled(failure.backoff_seconds, BACKOFF_SECONDS_MAX)
        if part not in failure.dropped:
            failure.dropped[part] = None
            part.run(part.drop)
            failure.last_index = 0 if part.replica is None else part.replica.raft.last_index

    def keeps_failing(self, name: str, replica: Replica | None) -> bool:
        """Whether a part is down, although it was restarted before."""
        failure = self.failures.get((name, replica))
        return failure is not None and failure.was_restarted and bool(failure.dropped)

    def forget(self, name: str) -> None:
        """Stop reporting what was deleted."""
        self.failures = {key: one for key, one in self.failures.items() if key[0] != name}

    def tick(self, now: float) -> None:
        """Restart the parts that are due, and forget those that are healthy or whose replica is gone."""
        if now >= self._log_again_at:
            self._log_again_at = now + LOG_SECONDS
            self.containment.logged.clear()
        for key, failure in list(self.failures.items()):
            part = failure.part
            replica = failure.part.replica
            if replica is not None and self.replicas.get(replica.group_id) is not replica:
                self.failures.pop(key, None)
            elif now < failure.due or (replica is not None and replica.leads and replica.applied < failure.last_index):
                continue
            elif failure.dropped:
                dropped = failure.dropped
                failure.dropped = {}
                failure.due = now + HEALTHY_SECONDS
                failure.was_restarted = True
                for one in dropped:
                    one.run(one.restart)
            elif not part.is_retrying():
                log.info("%s no longer fails (%s)", part.name, part.position() or "this node")
                self.failures.pop(key, None)
