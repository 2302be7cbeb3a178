"""Hooks for observing a simulated cluster, and a broker that calls them."""

from collections.abc import Iterable, Sequence
from itertools import product
from typing import Any, override

from quorumlog.chaos.sim.cluster.failures import SeededBug
from quorumlog.chaos.sim.cluster.shadow import Step
from quorumlog.chaos.sim.cluster.stage import WatchedNode
from quorumlog.node.broker.broker import Broker
from quorumlog.node.replica.replica import Replica
from quorumlog.node.storage.datadir.opened import Opened
from quorumlog.node.storage.kv.interface import WriteBatch
from quorumlog.node.storage.log.entry import EntryHeader, decode_header
from quorumlog.raft import Entry, EntryKind, LogIndex, Message, Term


class Watcher:
    """Receives the events of all nodes. Every hook is optional."""

    def on_applied(self, node_id: int, replica: Replica, header: EntryHeader, value: object) -> None:
        """An entry was applied on a node."""

    def on_role(self, node_id: int, replica: Replica) -> None:
        """A replica gained or lost leadership."""

    def on_installed(self, node_id: int, replica: Replica) -> None:
        """A replica has installed a snapshot."""

    def on_repaired(self, node_id: int, replica: Replica, batch: WriteBatch) -> None:
        """A replica leaves REPAIR with the batch that is being made."""

    def on_cut(self, node_id: int) -> None:
        """A node drops the prefix of a log with the batch that is being made."""

    def on_deleted(self, node: WatchedNode, group_id: int, *, ended: bool) -> None:
        """A node deletes its replica in the current batch. `ended`: because the topic is gone."""

    def on_recovered(self, node: WatchedNode, group_id: int, term: int) -> None:
        """A Raft group was recovered from this node's replica alone, in `term`."""

    def on_said(self, node: WatchedNode, group_id: int, message: Message) -> None:
        """A node sends a Raft message."""

    def on_heard_in_repair(self, node: WatchedNode, group_id: int, peer: int) -> None:
        """A node takes an answer that a peer's replica gave in REPAIR."""

    def on_write(self, node: WatchedNode, steps: Sequence[Step]) -> None:
        """A batch is being written to a node's database; its shadow does not show it yet."""

    def on_opened(self, node: WatchedNode, opened: Opened) -> None:
        """A member or an uninitialized node has opened its data folder."""

    def on_started(self, node: WatchedNode) -> None:
        """A process has opened its data folder and begun."""

    def on_expelled(self, node: WatchedNode, by: WatchedNode) -> None:
        """A node is told that it is no member."""

    def on_step(self, node: WatchedNode) -> None:
        """A node has finished an event-loop iteration."""


class WatchedBroker(Broker):
    """A broker that tells the watchers of its world what it does."""

    def __init__(self, node: WatchedNode, **arguments: Any) -> None:
        self._node = node
        self._watchers = node.world.watchers
        super().__init__(**arguments)
        self.context.containment.contained = (SeededBug,)
        say = self.multi._send

        watchers = self._watchers

        def said(group_id: int, message: Message) -> None:
            for watcher in watchers:
                watcher.on_said(node, group_id, message)
            say(group_id, message)

        # Hook the moment of sending: a message's vote or acknowledgement must be durable by then.
        self.multi._send = said

        step = self.multi.step

        def heard(group_id: int, message: Message) -> None:
            if message.nonce and not message.counting:
                for watcher in watchers:
                    watcher.on_heard_in_repair(node, group_id, message.sender)
            step(group_id, message)

        self.multi.step = heard  # type: ignore[method-assign]  # as above, to hear of it

        note = self.parts.scrubber._note

        def noted(replica: Replica, damaged: Sequence[LogIndex]) -> None:
            before = self.parts.scrubber.found
            note(replica, damaged)
            node.world.count("damage_scrubbed", self.parts.scrubber.found - before)

        self.parts.scrubber._note = noted  # type: ignore[method-assign]  # likewise

        remove_all = self.replica_manager._remove_all

        def removed(group_ids: Iterable[int], reason: str) -> list[int]:
            gone = remove_all(group_ids, reason)
            for group_id, watcher in product(gone, watchers):
                watcher.on_deleted(node, group_id, ended=self.catalogue.has_ended(group_id))
            return gone

        self.replica_manager._remove_all = removed  # type: ignore[method-assign]  # likewise

        recover = self.replica_manager.recover

        def recovered(replica: Replica, term: Term, kind: EntryKind, payload: bytes) -> None:
            for watcher in watchers:
                watcher.on_recovered(node, replica.group_id, term)
            recover(replica, term, kind, payload)

        self.replica_manager.recover = recovered  # type: ignore[method-assign]  # likewise

    @override
    def on_applied(self, replica: Replica, header: EntryHeader, value: object) -> None:
        """See Watcher."""
        for watcher in self._watchers:
            watcher.on_applied(self.node_id, replica, header, value)
        super().on_applied(replica, header, value)

    @override
    def on_records_applied(self, replica: Replica, entries: Sequence[Entry]) -> None:
        """Watchers hear of each entry, though the state is already that after the last."""
        for entry, watcher in product(entries, self._watchers):
            watcher.on_applied(self.node_id, replica, decode_header(entry.data), None)
        super().on_records_applied(replica, entries)

    @override
    def on_installed(self, replica: Replica) -> None:
        """See Watcher."""
        for watcher in self._watchers:
            watcher.on_installed(self.node_id, replica)
        super().on_installed(replica)

    @override
    def on_cut(self, replica: Replica) -> None:
        """See Watcher."""
        if replica.snapshots._inserted_index == replica.log.first_index() - 1:
            self._node.world.count("cuts_between_snapshots")
        for watcher in self._watchers:
            watcher.on_cut(self.node_id)
        super().on_cut(replica)

    @override
    def on_repaired(self, replica: Replica, batch: WriteBatch) -> None:
        """See Watcher."""
        for watcher in self._watchers:
            watcher.on_repaired(self.node_id, replica, batch)
        super().on_repaired(replica, batch)

    @override
    def on_role(self, replica: Replica) -> None:
        """See Watcher."""
        for watcher in self._watchers:
            watcher.on_role(self.node_id, replica)
        super().on_role(replica)
