"""Limits an unexpected exception to the owner of the work that raised it: a request, a queue, a coordinator.

Deferred work (a timer, a task, a read, a wait for Raft or a peer) inherits the owner that was running when it was
deferred: its scope. A client's request runs with its `Permit` as the owner, so its permissions follow it too.
Work without an owner is the node's own, such as driving Raft, and its exception ends the node.
"""

import logging
from collections.abc import Callable
from functools import partial
from string import digits
from traceback import walk_tb
from typing import Any, Final, cast, override

from quorumlog.node.errors import EntryDamaged, StorageFailed
from quorumlog.proto.client_pb2 import Error
from quorumlog.raft import ConfigurationRefused, InvariantViolation, NotLeader, ProposalRefused

log = logging.getLogger(__name__)

_REPLICA_WRITES: Final = ("propose", "read_index", "install", "take_snapshot", "repair_entries", "begin_behind")
WRITING_CODE: Final = (
    "quorumlog.raft.election",
    "quorumlog.raft.leading",
    "quorumlog.node.replica.multi_raft",
    "quorumlog.node.broker.core.cluster.replica_manager",
    *(f"quorumlog.node.replica.replica.Replica.{method}" for method in _REPLICA_WRITES),
)
"""An exception that has passed through these may have left votes, logs or the shared write batch half changed."""
VITAL_CODE: Final = ("quorumlog.raft.", "quorumlog.node.storage.", *WRITING_CODE)
BATCH_DECODING: Final = ("quorumlog.node.storage.log.batches", "quorumlog.node.storage.log.timestamps")
"""Pure functions of one batch, which would fail alike on every node."""


class Owner:
    """The unit that fails when its work raises: a request, a queue, a coordinator."""

    name: str
    is_permit = False

    def refusal(self) -> Error | None:
        """Why the work may no longer be done. Only a `Permit` refuses."""
        return None

    def position(self) -> str:
        """The topic, partition and index that it works on, if it has one."""
        return ""

    def fail(self, error: Exception) -> None:
        """Give up the work and what it may have left half done. May be called more than once."""


class RequestOwner(Owner):
    """A request that `abort` ends."""

    def __init__(self, name: str, abort: Callable[[], object] = lambda: None) -> None:
        self.name = name
        self._abort = abort

    @override
    def fail(self, error: Exception) -> None:
        abort = self._abort
        self._abort = lambda: None  # only once: the error reply may meet the same bug
        abort()


def is_fatal(error: Exception, vital: tuple[str, ...] = VITAL_CODE) -> bool:
    """Whether it is a fault of Raft or storage, whoever called them. A refusal changes nothing, and is no fault."""
    if isinstance(error, NotLeader | ProposalRefused | ConfigurationRefused | EntryDamaged):
        return False
    if isinstance(error, StorageFailed | InvariantViolation):
        return True
    _catcher, *left = (frame for frame, _ in walk_tb(error.__traceback__))
    names = (f"{one.f_globals.get('__name__')}.{one.f_code.co_qualname}" for one in left)
    return any(name.startswith(vital) and not name.startswith(BATCH_DECODING) for name in names)


class Containment:
    """Runs the work of one node's owners."""

    def __init__(self) -> None:
        self.contained: tuple[type[Exception], ...] = ()
        """A server contains `Exception`. Simulators and tests contain only what they seed."""
        self.current: Owner | None = None
        self.fatal: Exception | None = None
        """The broker raises it before it writes or sends anything more, even if a listener has caught it."""
        self.count = 0
        self.logged: set[object] = set()
        """What is not logged again until this is cleared."""
        self._failing: list[Owner] = []

    def run[*Ts, T](self, owner: Owner | None, work: Callable[[*Ts], T], *arguments: *Ts) -> T | None:
        """Return the result of `work`, or None if it raised and its owner has failed."""
        before = self.current
        self.current = owner
        try:
            return work(*arguments)
        except Exception as error:  # noqa: BLE001
            self.fail(owner, error)
            return None
        finally:
            self.current = before

    def refusal(self) -> Error | None:
        """Why the request that is running is no longer permitted; None for the node's own work."""
        return None if self.current is None else self.current.refusal()

    def result[T, S](self, owner: Owner, work: Callable[[], T], fallback: Callable[[], S]) -> T | S:
        """Like `run`, but return `fallback()` if `work` raised."""
        results = self.run(owner, lambda: [work()])
        return fallback() if results is None else results[0]

    def bind[*Ts](self, callback: Callable[[*Ts], None]) -> Callable[[*Ts], None]:
        """Keep the current owner for a callback that shared code will call."""
        return cast("Callable[[*Ts], None]", partial(self.run, self.current, callback))

    def bind_read[S, T](
        self, read: Callable[[S], T], done: Callable[[T], None]
    ) -> tuple[Callable[[S], Any], Callable[[Any], None]]:
        """`bind` for work in a thread and its callback. If `read` raises, the owner fails and `done` is not called."""
        owner = self.current
        raised = list[Exception]()

        def attempt(source: S) -> T | None:
            try:
                return read(source)
            except Exception as error:  # noqa: BLE001
                raised.append(error)
                return None

        def finish(result: T) -> None:
            if raised:
                self.fail(owner, raised.pop())
            else:
                self.run(owner, done, result)

        return attempt, finish

    def fail(self, owner: Owner | None, error: Exception, position: str = "") -> None:
        """Log the exception and fail its owner. Raises it if it must end the node."""
        if owner is None or self.fatal is not None or not isinstance(error, self.contained) or is_fatal(error):
            self.fatal = self.fatal or error
            raise error
        self.count += 1
        self._log(owner.name, owner.position() or position, error)
        if owner not in self._failing:  # its cleanup may meet the same bug
            self._failing.append(owner)
            self.run(owner, owner.fail, error)
            self._failing.pop()

    def _log(self, name: str, position: str, error: Exception) -> None:
        """One traceback for each bug, and one line for each further owner that it costs."""
        bug = tuple((frame.f_code, line) for frame, line in walk_tb(error.__traceback__))
        if (case := (bug, name, position.rstrip(digits))) not in self.logged:  # at whichever index
            name += f" ({position})" if position else ""
            log.error("unexpected exception in %s: %.500r", name, error, exc_info=None if bug in self.logged else error)
            self.logged |= {bug, case}
