"""Copies the pauses that began on one partition to the queue's others, which may have jobs of the same key."""

from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Final, Protocol

from quorumlog.proto import client_pb2 as pb

TOLD_MAX: Final = 4096
"""The most pauses in one request."""


class Partitions(Protocol):
    """The partitions of a queue, as one of them reaches them."""

    def count(self) -> int:
        """How many there are now."""

    def refusal(self) -> pb.Error | None:
        """Why the cluster can store no pause yet."""

    def tell(self, partition: int, pauses: list[pb.QueuePause], done: Callable[[bool], None]) -> None:
        """Have a partition's leader commit these pauses. `done` learns, later, whether it has."""


class Spread:
    """Each partition gets one request at a time, which is repeated until it succeeds or its pauses have ended.

    Args:
        pauses: the current pauses by key hash, which the caller keeps up to date.
        wake: asks for a call of `run`.
    """

    def __init__(
        self, partitions: Partitions, own: int, pauses: dict[int, pb.QueuePause], wake: Callable[[], None]
    ) -> None:
        self._partitions = partitions
        self._own = own
        """The number of this partition."""
        self._pauses = pauses
        self._wake = wake
        self._untold: dict[int, dict[int, None]] = {}
        """By partition: the keys whose pause it has yet to be sent."""
        self._asked: set[int] = set()
        """The partitions whose answer is awaited."""

    @property
    def is_done(self) -> bool:
        """Whether all other partitions have committed what was added before the last `run`."""
        return not self._asked

    def add(self, key: int) -> None:
        """The key's pause has begun or grown on this partition."""
        for keys in self._untold.values():
            keys[key] = None

    def run(self) -> None:
        """Send what is untold. A partition that is new, as all are to a new leader, gets every pause from here."""
        for partition in range(self._partitions.count()):
            if partition == self._own or partition in self._asked:
                continue
            if partition not in self._untold:
                own = (key for key, pause in self._pauses.items() if pause.partition == self._own)
                self._untold[partition] = dict.fromkeys(own)
            if pauses := self._take_untold(partition):
                self._asked.add(partition)
                self._partitions.tell(partition, pauses, partial(self._on_answer, partition, pauses))

    def _take_untold(self, partition: int) -> list[pb.QueuePause]:
        untold = self._untold[partition]
        keys = list(islice((key for key in untold if key in self._pauses), TOLD_MAX))
        for key in keys:
            del untold[key]
        if len(keys) < TOLD_MAX:
            untold.clear()  # the others have ended
        return [self._pauses[key] for key in keys]

    def _on_answer(self, partition: int, pauses: list[pb.QueuePause], is_committed: bool) -> None:
        self._asked.remove(partition)
        if not is_committed:
            self._untold[partition].update(dict.fromkeys(pause.key_hash for pause in pauses))
        self._wake()
