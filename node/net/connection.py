"""What the connections of all TCP protocols share, without IO: time slices, deferred work and the overdraft."""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from quorumlog.node.api.client_api import Cancel, ClientApi
from quorumlog.node.clock import Clock
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.net.link import Link
from quorumlog.node.util.callbacks import ignore

TIME_SLICE_SECONDS: Final = 0.005
RETRY_SECONDS: Final = 0.05
OVERDRAFT_SECONDS: Final = 1.0


class Overdraft:
    """Lets one connection of a node at a time read on while the memory pool is full.

    Half-read requests can fill the pool by themselves. Unless one may go on, all wait for each other.
    """

    def __init__(self) -> None:
        self._holder: object = None
        """The connection that may read on; None if there is none."""
        self._until = 0.0
        """When another connection may take it from the holder, in seconds of the monotonic clock."""

    def acquire(self, connection: object, now: float) -> bool:
        """Return whether the connection may read on. It expires, because the holder's client may have stalled."""
        if self._holder is None or now >= self._until:
            self._holder = connection
            self._until = now + OVERDRAFT_SECONDS
        return self._holder is connection

    def release(self, connection: object) -> None:
        """Give the overdraft back, if the connection has it."""
        if self._holder is connection:
            self._holder = None


@dataclass(frozen=True, slots=True)
class ListenerContext:
    """What all TCP connections of a node share."""

    api: ClientApi
    config: NodeConfig
    clock: Clock
    overdraft: Overdraft = field(default_factory=Overdraft)


class BaseConnection(ABC):
    """Schedules the work of a `StreamHandler`, which implements `_work` and calls `_run` when data arrives."""

    def __init__(self, shared: ListenerContext, link: Link) -> None:
        self.link = link
        link.account.abort = partial(link.call_later, 0, partial(link.close, "internal error"))
        self._clock = shared.clock
        self._overdraft = shared.overdraft
        self._deferred: deque[Callable[[], None]] = deque()
        """The actions from `defer` that `_work` has yet to run, oldest first."""
        self._slice_end = 0.0
        """When the current time slice ends, in seconds of the monotonic clock. Other connections then get to run."""
        self._scheduled = False
        """Whether `wake` has nothing to do: a call of `_on_wake` is pending, or `_work` is running."""
        self._retrying = False
        """Whether the timer of `_retry_later` is pending."""
        self._cancel_check: Cancel = ignore
        """Cancels the timer of `_check_later`. Call it on closing, or that timer keeps the connection in memory."""

    @property
    def out_of_time(self) -> bool:
        """Whether the current time slice is used up."""
        return self._clock.now() >= self._slice_end

    def defer(self, action: Callable[[], None]) -> None:
        """Run `action` soon, as part of this connection's work."""
        self._deferred.append(action)
        self.wake()

    def wake(self) -> None:
        """Continue soon. Has no effect inside `_work`, whose result decides that."""
        if not self._scheduled:
            self._scheduled = True
            self.link.call_later(0, self._on_wake)

    @abstractmethod
    def _work(self) -> bool:
        """Handle input and `_deferred` for one time slice, without raising. Returns whether to continue soon."""

    def _run(self) -> None:
        was_scheduled = self._scheduled
        self._scheduled = True
        self._slice_end = self._clock.now() + TIME_SLICE_SECONDS
        again = self._work()
        self._scheduled = was_scheduled
        if again:
            self.wake()

    def _retry_later(self) -> None:
        """Poll for a condition that has no callback, such as free memory."""
        if not self._retrying:
            self._retrying = True
            self.link.call_later(RETRY_SECONDS, self._on_retry)

    def _check_later(self, seconds: float, check: Callable[[], None]) -> None:
        """Set the connection's one timer for deadlines and heartbeats, in place of the previous one."""
        self._cancel_check()
        self._cancel_check = self.link.call_later(seconds, check)

    def _on_wake(self) -> None:
        self._scheduled = False
        self._run()

    def _on_retry(self) -> None:
        self._retrying = False
        self._run()
