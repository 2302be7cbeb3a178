"""How many jobs each key of a fair queue has running, and whether it may start another."""

from collections.abc import Container, Iterable

from quorumlog.common.queues.key_hashes import NO_KEY
from quorumlog.node.queues.pauses.current import Pauses
from quorumlog.node.queues.replicated.message import QueueMessage, Status
from quorumlog.node.queues.throttle import UNLIMITED
from quorumlog.proto import client_pb2 as pb


def key_of(message: QueueMessage) -> int:
    """The hash of its key, or NO_KEY."""
    return message.key_hash or message.fair_hash


class RunningKeys:
    """Follows the open messages of one partition. Keys are given by their hash."""

    def __init__(self) -> None:
        self.counts: dict[int, int] = {}
        """By key: how many of its messages are leased. None is zero."""
        self.changed: set[int] = set()
        """The keys whose count, or whose answer from `allows`, may have changed. `KeyTurns` empties it."""
        self.limit = UNLIMITED
        """The queue's `max_running_per_key`."""
        self._paused: Container[int] = ()
        """The keys that workers have paused."""

    def configure(self, policy: pb.QueuePolicy, pauses: Pauses) -> None:
        """Follow the queue's limit and pauses. Leases beyond a lowered limit go on."""
        self.limit = policy.max_running_per_key or UNLIMITED
        self._paused = pauses.by_key
        pauses.on_changed = self._on_pause_changed
        self.changed.update(self.counts)

    def _on_pause_changed(self, key: int) -> None:
        self.changed.add(key)

    def allows(self, key: int) -> bool:
        """Whether a key may have another lease."""
        return (key == NO_KEY or self.counts.get(key, 0) < self.limit) and key not in self._paused

    def on_moved(self, key: int, message: QueueMessage, source: Status, target: Status) -> None:
        """An open message of this key changes its status."""
        if source is Status.LEASED:
            self.on_ended((message,))
        if target is Status.LEASED:
            self.counts[key] = self.counts.get(key, 0) + 1
        self.changed.add(key)

    def on_ended(self, leased: Iterable[QueueMessage]) -> None:
        """The leases of these messages have ended."""
        counts = self.counts
        for message in leased:
            key = key_of(message)
            if count := counts.pop(key) - 1:
                counts[key] = count
            self.changed.add(key)
