"""Entry repair: fetches log entries that this node's disk has damaged from replicas that have them.

Index and term identify an entry, so a copy from any replica will do, and the log accepts only one that matches both.
Until it is repaired, a replica does not lead, applies nothing past the damage, and tells readers of the damaged entries
to retry.

If the peers have already trimmed the damaged entry, it is no longer needed. They send the snapshot at which their logs
start, in chunks if it is large, and the damaged log is cut there too.

As an exception, a group's only voter leads despite damage, and it may have no peer to ask. It snapshots its applied
state while that is still in memory. Then it can restart without the damaged entries, and, for an internal topic, a new
replica can catch up without them.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Final, override

from quorumlog.common.backoff import doubled
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.repair.incoming_snapshot import SNAPSHOT_SIZE_BYTES_MAX, IncomingSnapshot, take_chunk
from quorumlog.node.broker.repair.snapshot_transfer import SnapshotRead, read_snapshot
from quorumlog.node.errors import EntryCorrupt
from quorumlog.node.replica.replica import Replica
from quorumlog.node.replica.searches import Missed
from quorumlog.node.replica.snapshots import StoredSnapshot
from quorumlog.node.storage.kv.interface import Storage
from quorumlog.node.storage.log.entry import check_entry
from quorumlog.node.storage.log.view import LogView
from quorumlog.proto import peer_pb2
from quorumlog.raft import NO_NODE, Entry, LogIndex, Term

ASK_SECONDS: Final = 0.5
"""Interval between rounds of requests. In a round, a damaged replica asks at most one peer, taking them in rotation."""

ASK_SECONDS_MAX: Final = 16.0
"""The wait before asking the same peer again doubles up to this limit, since its answer may still be in flight."""

RANGES_AT_ONCE_MAX: Final = 16
"""The most ranges of consecutive damaged entries that a replica requests from a peer in one round."""

ANSWER_SIZE_BYTES_MAX: Final = 4 << 20

TICK_COST_BYTES_MAX: Final = 8 << 20
"""The budget for the answers sent in one tick. An answer costs its size plus ENTRY_COST_BYTES per entry. The limit
protects the receiving peers, which store the entries on their event loops.
"""

ENTRY_COST_BYTES: Final = 4 << 10
"""The fixed cost of each entry in an answer: to store even a small entry, the receiver reads the adjacent entries."""


class EntryRepair(Service):
    """Requests this node's damaged entries from peers, and answers their requests."""

    def __init__(self, context: BrokerContext, storage: Storage) -> None:
        self._multi = context.multi
        self._storage = storage
        self._outbox = context.outbox
        self._liveness = context.liveness
        self._next_round = 0.0
        self._turns: dict[int, int] = {}
        self._asked: dict[tuple[int, int], tuple[float, float]] = {}  # by group and peer: next request time, backoff
        self._asked_upto: dict[tuple[int, int], int] = {}  # by group and peer: last index requested
        self._incoming: dict[tuple[int, int], IncomingSnapshot] = {}  # by group and sender, whose snapshots may differ
        self._unanswered: dict[tuple[int, int], list[peer_pb2.EntriesRequest]] = {}  # by group and peer
        self._cost_left_bytes = TICK_COST_BYTES_MAX
        self.tick_cost_bytes_max = TICK_COST_BYTES_MAX
        self._answering = False
        self._supervisor = context.supervisor
        self.answer_size_bytes_max = ANSWER_SIZE_BYTES_MAX
        self.repaired = 0
        """The number of entries repaired since this node started."""
        context.mailbox.receive(entries_requests=self.on_request, entries_answers=self.on_answer)

    @override
    def tick(self, now: float) -> None:
        """Answer queued requests, and periodically request this node's damaged entries."""
        self._cost_left_bytes = self.tick_cost_bytes_max
        self._answer_in_turn()
        if now < self._next_round:
            return
        self._next_round = now + ASK_SECONDS
        damaged = {group_id: replica for group_id, replica in self._multi.active.items() if replica.log.has_damage}
        running = {group_id for group_id, replica in damaged.items() if replica.stopped is None}
        # Keep a dead sender's chunks: it may have the only copy, and resumes when it is back.
        self._incoming = {key: one for key, one in self._incoming.items() if key[0] in running}
        self._asked = {key: one for key, one in self._asked.items() if key[0] in damaged}
        self._asked_upto = {key: one for key, one in self._asked_upto.items() if key[0] in damaged}
        self._turns = {group_id: turn for group_id, turn in self._turns.items() if group_id in self._multi.replicas}
        for replica in damaged.values():
            if replica.stopped is None:
                self._ask(replica, now)
            if replica.leads and replica.snapshots.newest_index < max(replica.log.damaged):
                replica.take_snapshot(self._multi.next_batch)
                # `is_durable` also requests a sync. An idle node might otherwise never sync the snapshot.
                self._multi.is_durable(self._storage.sequence_number() + 1)

    def _ask(self, replica: Replica, now: float) -> None:
        # Include the leader, because the configuration entry itself may be damaged.
        members = sorted({*replica.members, replica.raft.leader_id} - {NO_NODE, replica.node_id})
        others = [one for one in members if self._liveness.is_alive(one)]
        if not others:
            return
        turn = self._turns.get(replica.group_id, -1) + 1
        self._turns[replica.group_id] = turn
        peer = others[turn % len(others)]
        due_at, wait = self._asked.get((replica.group_id, peer), (now, ASK_SECONDS))
        if now < due_at:
            return
        self._asked[replica.group_id, peer] = now + wait, doubled(wait, ASK_SECONDS_MAX)
        requests = [
            peer_pb2.EntriesRequest(group_id=replica.group_id, first_index=first, last_index=last)
            for first, last in self._next_ranges(replica, peer)
        ]
        # One snapshot replaces the whole trimmed prefix, so only the first range requests it.
        incoming = self._incoming.get((replica.group_id, peer))
        requests[0].snapshot_position = incoming.position if incoming is not None else 0
        requests[0].snapshot_crc = incoming.crc if incoming is not None else 0
        self._outbox.control(peer).entries_requests.extend(requests)

    def _next_ranges(self, replica: Replica, peer: int) -> list[tuple[int, int]]:
        """Choose the ranges of damaged entries to request from `peer`.

        The first range is always included, because the peer may answer it with a snapshot. Successive requests rotate
        through the other ranges, so that those which the peer cannot supply do not block the rest.
        """
        key = (replica.group_id, peer)
        indexes = sorted(replica.log.damaged)
        first = next(_ranges(indexes))
        behind = bisect_right(indexes, max(first[1], self._asked_upto.pop(key, 0)))
        ranges = [first, *islice(_ranges(indexes[behind:]), RANGES_AT_ONCE_MAX - 1)]
        if len(ranges) == RANGES_AT_ONCE_MAX and ranges[-1][1] < indexes[-1]:
            self._asked_upto[key] = ranges[-1][1]
        return ranges

    def on_request(self, sender: int, request: peer_pb2.EntriesRequest) -> None:
        """Queue a peer's request for entries that are damaged on its disk."""
        key = request.group_id, sender
        if request.HasField("snapshot_position"):  # the first range of a new request, which replaces the previous one
            self._unanswered[key] = []
        self._unanswered.setdefault(key, []).append(request)
        self._answer_in_turn()

    def _answer_in_turn(self) -> None:
        while self._unanswered and self._cost_left_bytes > 0 and not self._answering:
            key = next(iter(self._unanswered))
            _, sender = key
            request, *rest = self._unanswered.pop(key)
            if rest:
                self._unanswered[key] = rest
            replica = self._multi.replicas.get(request.group_id)
            if replica is None or replica.stopped is not None:
                continue
            self._answering = True
            part = self._supervisor.part("the repair of a peer", replica, self._give_up_answer)
            if request.HasField("snapshot_position") and request.first_index < replica.log.first_index():
                part.run(read_snapshot, self._multi.searches, replica, partial(self._answer, replica, sender, request))
            else:
                part.run(self._answer, replica, sender, request, None)

    def _give_up_answer(self) -> None:
        self._answering = False

    def _answer(self, replica: Replica, sender: int, request: peer_pb2.EntriesRequest, snapshot: SnapshotRead) -> None:
        """Send the requested entries that are intact here, once a thread has read them."""
        answer = peer_pb2.EntriesAnswer(group_id=request.group_id)
        if isinstance(snapshot, StoredSnapshot):
            answer.snapshot.CopyFrom(self._piece(snapshot, request))
        first = max(request.first_index, replica.log.first_index())
        while first <= request.last_index and replica.log.is_damaged(LogIndex(first)):
            first += 1
        last = min(request.last_index, replica.log.last_index(), first + self._cost_left_bytes // ENTRY_COST_BYTES)

        def read(log: LogView) -> Sequence[Entry]:
            return log.entries(LogIndex(first), LogIndex(last), self.answer_size_bytes_max) if first <= last else ()

        def on_read(entries: Sequence[Entry] | Missed) -> None:
            if not isinstance(entries, Missed):
                answer.entries.extend(entry.data for entry in entries)
            if answer.entries or answer.snapshot.data:
                self._cost_left_bytes -= answer.ByteSize() + len(answer.entries) * ENTRY_COST_BYTES
                self._outbox.entries_answer(sender, answer)
            self._answering = False
            self._answer_in_turn()

        self._multi.searches.submit(replica, read, on_read)

    def _piece(self, snapshot: StoredSnapshot, request: peer_pb2.EntriesRequest) -> peer_pb2.SnapshotChunk:
        """Return the requested chunk of `snapshot`, or its first chunk if the request's CRC does not match."""
        index, data, crc = snapshot
        position = request.snapshot_position if request.snapshot_crc == crc else 0
        return peer_pb2.SnapshotChunk(
            group_id=request.group_id,
            index=index,
            size_bytes=len(data),
            crc=crc,
            position=position,
            data=data[position : position + self.answer_size_bytes_max],
        )

    def on_answer(self, sender: int, answer: peer_pb2.EntriesAnswer) -> None:
        """Replace damaged entries with the matching ones that a peer has sent."""
        replica = self._multi.replicas.get(answer.group_id)
        if replica is None or replica.stopped is not None or not replica.log.has_damage:
            return
        if self._multi.stalled:
            # Drop the answer while writes are stalled; the entries will be requested again. Storing them now would
            # split one atomic write: the entries would join the batch that is being retried, and their Raft state
            # would go into a later batch.
            return
        entries = []
        for data in answer.entries:
            index = int.from_bytes(data[12:20], "big")
            try:
                header = check_entry(data, answer.group_id, index)
            except EntryCorrupt:
                continue
            entries.append(Entry(LogIndex(index), Term(header.term), header.kind, data))
        repaired = replica.repair_entries(self._multi.next_batch, entries)
        if answer.snapshot.data and replica.log.has_damage:
            repaired += self._take(replica, sender, answer.snapshot)
        if repaired:
            self.repaired += repaired
            self._multi.touch_urgently(replica)  # a configuration must be written together with its entry
            self._ask_again(replica, sender)  # more entries may be damaged

    def _ask_again(self, replica: Replica, peer: int) -> None:
        """After a useful answer, end the wait for `peer`, halve its backoff, and start a new round on the next tick.

        Peers are asked in rotation, so that round may ask another peer.
        """
        _, wait = self._asked.get((replica.group_id, peer), (0.0, ASK_SECONDS))
        self._asked[replica.group_id, peer] = 0.0, max(wait / 2, ASK_SECONDS)
        self._next_round = 0.0

    def _take(self, replica: Replica, sender: int, chunk: peer_pb2.SnapshotChunk) -> int:
        """Add a chunk of the snapshot at which the sender's log starts. Once it is complete, cut this log there too.
        Returns how many damaged entries that removes.
        """
        if chunk.size_bytes > SNAPSHOT_SIZE_BYTES_MAX:
            return 0
        key = (replica.group_id, sender)
        incoming = take_chunk(self._incoming, key, chunk)
        if not incoming.whole:
            if chunk.position + len(chunk.data) == incoming.position:
                self._ask_again(replica, sender)  # for the next chunk
            return 0
        snapshot = incoming.read(replica.group_id)
        return replica.begin_behind(self._multi.next_batch, snapshot) if snapshot is not None else 0


def _ranges(indexes: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield the first and last index of each consecutive run: [3, 4, 5, 9] gives (3, 5) and (9, 9).

    A run's end is found by binary search, because a lost table file leaves very long runs of damaged entries.
    """
    start = 0
    while start < len(indexes):
        end = bisect_right(range(len(indexes)), indexes[start] - start, key=lambda place: indexes[place] - place)
        yield indexes[start], indexes[end - 1]
        start = end
