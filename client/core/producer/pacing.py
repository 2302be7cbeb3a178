"""Lets tiny batches wait for a loaded leader's answer, so that waiting senders share requests.

A node's work depends mostly on the number of requests and batches. When its answers take longer than `linger`, senders
that each wait for one record would get a request each, and slow it down further.

A leader that is only far away, or has a slow disk, takes about equally long for every answer. Waiting for those would
add latency and save nothing. So batches wait only while the leader is usually much slower than at its best.
"""

from dataclasses import dataclass

# A batch below this size costs the leader little more than an empty one would.
TINY_BATCH_BYTES = 4 << 10
ANSWER_WAIT_SECONDS_MAX = 0.05
# An answer that takes this many times as long as usual is not waited for: its partition may be stuck.
OVERDUE_FACTOR = 2
# The weight of a new answer in a leader's two estimates, its usual and its fastest answer time. The fastest time drops
# at once, and rises slowly, in case the network or the disk has become slower for good.
USUAL_GAIN = 1 / 8
FASTEST_GAIN = 1 / 512


@dataclass(slots=True)
class _Leader:
    fastest_seconds: float
    """About how long it takes to answer when it is not loaded."""
    usual_seconds: float
    """The moving average of its answer times."""
    awaited_since: float | None = None
    """When the latest request was sent, in monotonic seconds; None once any of its batches is answered."""


class Pacing:
    """Times the answers of each leader, by its address.

    Args:
        linger: the seconds that a batch waits in any case.
        wait_seconds_max: the most that a batch may wait.
    """

    def __init__(self, linger: float, wait_seconds_max: float) -> None:
        self._linger = linger
        self._wait_seconds_max = min(wait_seconds_max, ANSWER_WAIT_SECONDS_MAX)
        self._leaders: dict[str, _Leader] = {}

    def sent(self, address: str, now: float) -> None:
        """Note that a request goes to the leader."""
        if (leader := self._leaders.get(address)) is not None:
            leader.awaited_since = now

    def answered(self, address: str, sent_at: float, now: float) -> None:
        """Note the answer to a batch that was sent at `sent_at`."""
        seconds = now - sent_at
        leader = self._leaders.get(address)
        if leader is None:
            self._leaders[address] = _Leader(fastest_seconds=seconds, usual_seconds=seconds)
            return
        leader.usual_seconds += USUAL_GAIN * (seconds - leader.usual_seconds)
        if seconds < leader.fastest_seconds:
            leader.fastest_seconds = seconds
        else:
            leader.fastest_seconds += FASTEST_GAIN * (seconds - leader.fastest_seconds)
        # An answer to any batch of the latest request ends the wait, so that one stuck partition holds up no others.
        if leader.awaited_since is not None and sent_at >= leader.awaited_since:
            leader.awaited_since = None

    def forget(self, address: str) -> None:
        """Drop what is known of a leader whose stream has ended."""
        self._leaders.pop(address, None)

    def tiny_linger(self, address: str) -> float:
        """Return the seconds for which a tiny batch for this leader may wait now. It is at least `linger`."""
        leader = self._leaders.get(address)
        if leader is None or leader.awaited_since is None:
            return self._linger
        # Wait for the pending answer only if that saves more than it costs.
        # It saves the time that requests queue at the leader, because there are fewer of them.
        # It costs a batch the wait for an answer, about `fastest_seconds`, in place of `linger`.
        queueing_seconds = leader.usual_seconds - leader.fastest_seconds
        added_seconds = leader.fastest_seconds - self._linger
        if queueing_seconds <= added_seconds:
            return self._linger
        return max(self._linger, min(OVERDUE_FACTOR * leader.usual_seconds, self._wait_seconds_max))
