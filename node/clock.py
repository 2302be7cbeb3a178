"""The clock of a node: the only module of `quorumlog.node` that asks the machine for the time.

Everything else takes a `now` argument or a `Clock`, so that a simulator can run a whole cluster under virtual time and
a test can let ten minutes pass without waiting for them.
"""

import time
from datetime import UTC, datetime
from typing import Final, NamedTuple, Protocol

# `SystemClock.now()` is shifted by this many seconds (about 31 years). A reading of another clock - time.monotonic(),
# loop.time(), a wall clock - that slips into a comparison is then wrong by decades in the first test instead of by a
# little in production. A float still resolves better than a microsecond at this size.
MONOTONIC_OFFSET_SECONDS = 1.0e9


class Clock(Protocol):
    """What the parts of a node may know about time."""

    def now(self) -> float:
        """Return monotonic seconds. Only differences mean something; readings of two clocks must not be mixed."""
        ...

    def wall_ms(self) -> int:
        """Return milliseconds since 1970-01-01 UTC. It may jump either way: for timestamps, never for waiting."""
        ...


def wall_time(clock: Clock) -> datetime:
    """Return what `Clock.wall_ms` does, as a date in UTC."""
    return datetime.fromtimestamp(clock.wall_ms() / 1000, UTC)


def wall_ns() -> int:
    """Return the machine's wall clock as spans have it, in nanoseconds since 1970-01-01 UTC."""
    return time.time_ns()


class SystemClock:
    """The time of this machine."""

    __slots__ = ()

    def now(self) -> float:
        """Return the machine's monotonic seconds plus `MONOTONIC_OFFSET_SECONDS`."""
        return time.monotonic() + MONOTONIC_OFFSET_SECONDS

    def wall_ms(self) -> int:
        """Return the machine's wall clock in milliseconds since 1970-01-01 UTC."""
        return time.time_ns() // 1_000_000


HEARD_PERIOD_SECONDS: Final = 10.0
"""The period over which a peer's clock is sampled. It is longer than a node needs to read its backlog after a pause. A
peer's clock that was set back keeps its old value for two periods at most.
"""

SILENT_SECONDS_MAX: Final = 86_400.0
"""How long a silent peer's clock is extrapolated and still counts: two clocks alone cannot tell which is right."""


class _PeerClock(NamedTuple):
    """The clock of a peer, as milliseconds ahead of this node's monotonic clock.

    A reading is delayed by the network and by pauses of both nodes, and is never early. So the largest one is the best.
    The previous period counts too, because the current one may have only delayed readings so far.
    """

    since: float
    ahead_ms: float
    ahead_before_ms: float


class ClusterClock:
    """This machine's monotonic time, and the cluster's wall time.

    A machine with a dead battery may start years off, and wall time stamps and expires records. So it is the median of
    all known clocks, including this machine's. With an even number, the later of the middle two stamps records and the
    earlier one expires them: a record may be kept too long, but is not dropped early.

    Between readings, peers' clocks advance with the monotonic clock, so a jump of the local wall clock does not move
    them.
    """

    def __init__(self, machine: Clock) -> None:
        self._machine = machine
        self._heard: dict[int, _PeerClock] = {}

    def now(self) -> float:
        """Return the machine's monotonic seconds."""
        return self._machine.now()

    def machine_wall_ms(self) -> int:
        """Return the machine's own wall clock: what its peers are to be told."""
        return self._machine.wall_ms()

    def wall_ms(self) -> int:
        """Return the cluster's wall time for timestamps: the upper median of the nodes' clocks."""
        clocks_ms = self._clocks_ms()
        return clocks_ms[len(clocks_ms) // 2]

    def earlier_wall_ms(self) -> int:
        """Return the cluster's wall time for expiry: the lower median of the nodes' clocks."""
        clocks_ms = self._clocks_ms()
        return clocks_ms[(len(clocks_ms) - 1) // 2]

    @property
    def corroborated(self) -> bool:
        """Whether any other clock has been heard since the start."""
        return bool(self._heard)

    def _clocks_ms(self) -> list[int]:
        now_ms = self._machine.now() * 1000
        peers_ms = [round(now_ms + max(heard.ahead_ms, heard.ahead_before_ms)) for heard in self._heard.values()]
        return sorted([self._machine.wall_ms(), *peers_ms])

    def hear(self, peer: int, wall_ms: int) -> None:
        """Record a reading of a peer's wall clock."""
        now = self._machine.now()
        ahead_ms = wall_ms - now * 1000
        known = self._heard.get(peer)
        if known is None:
            heard = _PeerClock(now, ahead_ms, ahead_ms)
        elif now - known.since >= HEARD_PERIOD_SECONDS:
            heard = _PeerClock(now, ahead_ms, known.ahead_ms)
        elif ahead_ms > known.ahead_ms:
            heard = known._replace(ahead_ms=ahead_ms)
        else:
            return
        self._heard[peer] = heard
        if heard.since == now:  # once a period, as it looks at all peers
            self._heard = {one: heard for one, heard in self._heard.items() if now - heard.since <= SILENT_SECONDS_MAX}


class ManualClock:
    """A clock that moves only when it is told to, for tests and simulation.

    Args:
        now: first monotonic reading, in seconds.
        wall_ms: first wall reading, in milliseconds since 1970-01-01 UTC.
    """

    __slots__ = ("_now", "_started", "_wall_started_ms")

    def __init__(self, now: float = 0.0, wall_ms: int = 1_700_000_000_000) -> None:
        self._now = now
        self._started = now
        self._wall_started_ms = wall_ms

    def now(self) -> float:
        """Return the present reading in seconds."""
        return self._now

    def wall_ms(self) -> int:
        """Return the present wall reading in milliseconds; it moves with `advance` and `set_wall_ms`."""
        return self._wall_started_ms + round((self._now - self._started) * 1000)

    def advance(self, seconds: float) -> None:
        """Move both readings forward by `seconds`, which must not be negative: monotonic time never goes back."""
        assert seconds >= 0, f"a monotonic clock cannot go back by {-seconds} s"
        self._now += seconds

    def set_wall_ms(self, wall_ms: int) -> None:
        """Let the wall clock jump to `wall_ms`, as a time service may do, without moving the monotonic reading."""
        self._wall_started_ms = wall_ms - round((self._now - self._started) * 1000)
