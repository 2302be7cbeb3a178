"""Finds the keys of messages that were opened before their queue became fair. Their rows look like keyless ones."""

from collections.abc import Callable
from heapq import heappop, heappush

from quorumlog.node.queues.backlog import Backlogs
from quorumlog.node.queues.replicated.message import QueueMessage, Status
from quorumlog.node.queues.table import MessageTable


class UnknownKeys:
    """A record is read once its message is ready or leased. So delayed ones do not hold up a new leader."""

    def __init__(self, table: MessageTable, backlogs: Backlogs) -> None:
        self._table = table
        self._backlogs = backlogs
        self.offsets: set[int] = set()
        """The open messages that count as keyless, and may have a key."""
        self.due: list[int] = []
        """A heap of those that have been ready or leased. Nothing may be delivered until it is empty."""

    def on_moved(self, offset: int, status: Status) -> None:
        """One of `offsets` gets this status."""
        if status is Status.SETTLED:
            self.offsets.remove(offset)
        elif status in (Status.READY, Status.LEASED):
            heappush(self.due, offset)

    def resolve(self, count_max: int, set_key: Callable[[QueueMessage, int], None]) -> None:
        """Read so many of the due records, and pass on the hashes of their keys. Raises NotLoaded."""
        for _ in range(min(count_max, len(self.due))):
            offset = self.due[0]
            message = self._table.open.get(offset) if offset in self.offsets else None
            read = message and self._backlogs.message_at(offset, any_tag=True)
            heappop(self.due)
            self.offsets.discard(offset)
            if message and read and read.fair_hash:
                set_key(message, read.fair_hash)
