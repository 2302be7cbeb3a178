"""Callbacks from a replica to its node."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, override

from quorumlog.node.storage.kv.interface import WriteBatch
from quorumlog.node.storage.log.entry import EntryHeader, decode_header
from quorumlog.raft import Entry, NodeId, Tracer

if TYPE_CHECKING:
    from quorumlog.node.replica.replica import Replica


class Activity(Tracer):
    """Tells `MultiRaft` when a replica quiesces or is no longer idle."""

    def __init__(self) -> None:
        self.listener: Callable[[], None] | None = None

    def notify(self) -> None:
        """Report that the replica has quiesced, woken, stopped, or found damage."""
        if self.listener is not None:
            self.listener()

    @override
    def on_quiesced(self, quiesced: bool) -> None:
        self.notify()


class ReplicaHooks:
    """Callbacks that do nothing by default; a node overrides those it needs."""

    def on_applied(self, replica: Replica, header: EntryHeader, value: object) -> None:
        """An entry was applied; its proposer will be answered after this."""

    def on_records_applied(self, replica: Replica, entries: Sequence[Entry]) -> None:
        """RECORDS entries were applied together. Unless overridden, it calls `on_applied` for each."""
        for entry in entries:
            self.on_applied(replica, decode_header(entry.data), None)

    def on_installed(self, replica: Replica) -> None:
        """A snapshot has replaced the replica's state, and has been written to the database."""

    def on_cut(self, replica: Replica) -> None:
        """A prefix of the replica's log was trimmed; the next database write deletes it."""

    def on_machine_error(self, replica: Replica, error: Exception, where: str) -> None:
        """The state machine has raised an unexpected exception. The replica stops, unless this raises."""
        raise error

    def on_role(self, replica: Replica) -> None:
        """The replica gained or lost leadership; `leads` tells which."""

    def on_repaired(self, replica: Replica, batch: WriteBatch) -> None:
        """The replica has caught up after a data loss, and counts towards quorums again once `batch` is durable."""

    def on_snapshot_wanted(self, replica: Replica, peer: NodeId) -> None:
        """The peer needs a snapshot: this leader cannot catch it up with entries."""
