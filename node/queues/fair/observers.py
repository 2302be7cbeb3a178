"""What the backlogs and the table tell the turns of a fair queue. They know no more of those than this."""

from collections.abc import Iterable
from typing import Protocol

from quorumlog.node.queues.replicated.message import QueueMessage, Status


class BacklogObserver(Protocol):
    """Hears of every message that leaves a backlog, except those that it has opened ahead itself."""

    def on_left(self, message: QueueMessage) -> None:
        """A message has left its backlog, at the cursor or by a removal."""

    def on_missed(self) -> None:
        """Retention or compaction has deleted some messages."""

    def on_emptied(self) -> None:
        """A purge or new tags have emptied all backlogs."""


class TableObserver(Protocol):
    """Hears of every change to an open message, except those that it has asked for: `open_ahead`, `lease_ready`."""

    def on_moved(self, message: QueueMessage, source: Status, target: Status) -> None:
        """A message changes its status. A new one counts as READY before."""

    def on_ended(self, leased: Iterable[QueueMessage]) -> None:
        """Leased messages are settled all at once, without `on_moved`."""

    def awaits_key(self, key_hash: int) -> bool:
        """With `ordered_by_key`: whether a message in the backlog waits for this key."""

    def on_key_free(self, key_hash: int) -> None:
        """With `ordered_by_key`: the key has no open message left."""
