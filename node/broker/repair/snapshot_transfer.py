"""Sends snapshots in chunks to replicas that are behind the start of the log, and receives them.

The Raft core asks for a snapshot through `Ready.snapshots_wanted`, and learns of its installation from an ordinary Raft
response. This module moves the data. Each chunk is sent when the previous one is acknowledged and the throttle allows.
The receiver identifies a transfer by index, size and checksum, so an interrupted one resumes, even under another
leader. A partial snapshot does not survive a restart.
"""

import logging
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Final, override

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.repair.incoming_snapshot import SNAPSHOT_SIZE_BYTES_MAX, IncomingSnapshot, take_chunk
from quorumlog.node.errors import StorageCorrupt
from quorumlog.node.replica.copy_window import WINDOW_BYTES_MIN, CopyInFlight
from quorumlog.node.replica.replica import Replica
from quorumlog.node.replica.searches import LogSearches, Missed
from quorumlog.node.replica.snapshots import StoredSnapshot
from quorumlog.proto import peer_pb2
from quorumlog.proto.crc32c import crc32c
from quorumlog.raft import NO_NODE, NodeId, ProgressState, StepError, Term

log = logging.getLogger(__name__)

CHUNK_SIZE_BYTES: Final = 512 << 10
SENT_AT_ONCE_MAX: Final = 4
"""Concurrent snapshots per peer. The limit is not node-wide, because a peer that is dead or whose disk hangs may need
thousands and accept none.
"""

BURST_SECONDS: Final = 0.1
"""The throttle saves up unused bandwidth for this long. A throttled chunk waits for the next tick, so without this
allowance transfers would stay below the configured rate.
"""

RESEND_SECONDS: Final = 1.0
"""After this long without an answer, the receiver is asked again for its position."""

TURN_SECONDS: Final = 30.0
"""How long a transfer waits for a live peer's answer before it gives its slot (see SENT_AT_ONCE_MAX) to a queued
transfer. The wait is long because the message to the peer may be queued behind other bulk data.
"""

LEADERLESS_SECONDS: Final = 60.0
"""How long a replica without a leader keeps a partly received snapshot, in case the next leader resumes the transfer.

A limit is needed because a removed learner never hears from a leader again. The time counts from the loss of the
leader, not from the last chunk, because the throttle may delay a healthy transfer's next chunk for minutes.
"""

HAND_OVER_SECONDS: Final = 15.0
"""Minimum time between leadership transfers caused by an unreadable snapshot. Without it, leadership would move
constantly if every replica's snapshot were unreadable. A single attempt would not be enough, because the balancer moves
leadership back to the preferred leader.
"""


SnapshotRead = StoredSnapshot | StorageCorrupt | None
"""The result of `read_snapshot`. None means that there is no snapshot to send yet."""


def read_snapshot(searches: LogSearches, replica: Replica, done: Callable[[SnapshotRead], None]) -> None:
    """Read the replica's `snapshot_to_send` in a thread. If it has none, `done` is called at once."""
    try:
        index = replica.log_start.snapshot_to_send()
    except StorageCorrupt as error:
        done(error)
        return
    if index is None:
        done(None)
        return

    def read(_: object) -> SnapshotRead:
        try:
            data = replica.snapshots.read(index)
        except StorageCorrupt as error:
            return error.with_traceback(None)
        return None if data is None else StoredSnapshot(index, data, crc32c(data))

    def on_read(found: SnapshotRead | Missed) -> None:
        done(None if isinstance(found, Missed) or index not in replica.snapshots.indexes else found)

    searches.submit(replica, read, on_read)


class _Sending:
    """A snapshot for one peer. `data` is None while the transfer is queued."""

    __slots__ = ("answered", "crc", "data", "due_at", "heard_at", "index", "peer", "position", "replica", "serial")

    def __init__(self, replica: Replica, peer: NodeId) -> None:
        self.replica = replica
        self.peer = peer
        self.index = 0
        self.data: bytes | None = None
        self.crc = 0
        self.position = 0  # bytes that the peer has received
        self.serial = 0  # the number of the last chunk sent
        self.heard_at = 0.0  # when the peer answered last, or the transfer began
        self.answered = True  # whether the peer has answered the last message
        self.due_at: float | None = None  # when to send the next chunk, or to ask the peer for its position again

    @property
    def needed(self) -> bool:
        replica = self.replica
        if not replica.raft.is_leader or replica.stopped is not None:
            return False
        progress = replica.raft.progress(self.peer)
        return progress is not None and progress.needs_snapshot


class SnapshotTransfer(Service):
    """Sends and receives the snapshots of one node."""

    def __init__(self, context: BrokerContext) -> None:
        self._multi = context.multi
        self._leaders = context.leaders
        self._outbox = context.outbox
        self._liveness = context.liveness
        self._clock = context.clock
        self._bytes_per_second = context.config.snapshot_bytes_per_second
        self._sending: dict[tuple[int, int], _Sending] = {}
        self._supervisor = context.supervisor
        self._reading: set[_Sending] = set()
        self._in_flight: dict[_Sending, CopyInFlight] = {}
        self._receiving: dict[int, IncomingSnapshot] = {}
        self._leaderless_since: dict[int, float] = {}  # of groups in `_receiving`
        self._handed_over: dict[int, float] = {}  # by Raft group: when `_hand_over` last tried a transfer
        self.chunk_size_bytes = CHUNK_SIZE_BYTES
        self._free_at = 0.0  # when the throttle lets the next chunk leave
        self.installed = 0
        """The number of received snapshots that this node has passed to its replicas to install."""
        context.mailbox.receive(snapshot_chunks=self.on_chunk, snapshot_answers=self.on_answer)

    def want(self, replica: Replica, peer: NodeId) -> None:
        """Queue a snapshot transfer from `replica`, the leader, to `peer`, unless one exists already."""
        self._sending.setdefault((replica.group_id, peer), _Sending(replica, peer))

    def progress(self, group_id: int, peer: int) -> tuple[int, int] | None:
        """Return (bytes received, total bytes) of the snapshot being sent to a peer, or None if there is none."""
        sending = self._sending.get((group_id, peer))
        if sending is None or sending.data is None:
            return None
        return sending.position, len(sending.data)

    def under_way(self, group_id: int, peer: int) -> int | None:
        """The index of the snapshot being sent to a peer. None if there is none, or the peer has stopped answering."""
        sending = self._sending.get((group_id, peer))
        if sending is None or sending.data is None or self._is_silent(sending, self._clock.now()):
            return None
        return sending.index

    @override
    def tick(self, now: float) -> None:
        """Start, continue or retry transfers, and drop those no longer needed."""
        for key in [key for key, sending in self._sending.items() if not sending.needed]:
            del self._sending[key]
        self._forget_pieces(now)
        for sending in [one for one, copy in self._in_flight.items() if now >= copy.sent_at + RESEND_SECONDS]:
            self._multi.copies.window(sending.peer).forget(self._in_flight.pop(sending))
        queues: defaultdict[int, list[_Sending]] = defaultdict(list)
        for sending in self._sending.values():
            queues[sending.peer].append(sending)
        for queue in queues.values():
            self._go_on(queue, now)

    def _go_on(self, queue: list[_Sending], now: float) -> None:
        """Advance the first SENT_AT_ONCE_MAX of one peer's transfers."""
        for sending in queue[:SENT_AT_ONCE_MAX]:
            if sending in self._reading:
                continue
            if self._is_due(sending, now) and self._is_silent(sending, now) and len(queue) > SENT_AT_ONCE_MAX:
                sending.data = None  # the receiver may be gone
                sending.due_at = None
                sending.answered = True
                self._requeue(sending)
            elif sending.data is None or (sending.position == len(sending.data) and self._is_due(sending, now)):
                # The transfer has not started, or the peer needs a newer snapshot because the log was trimmed past the
                # delivered one.
                self._reading.add(sending)
                retry = partial(self._reading.discard, sending)
                part = self._supervisor.part("the transfer of a snapshot", sending.replica, restart=retry)
                part.run(read_snapshot, self._multi.searches, sending.replica, partial(self._begin, sending))
            elif self._is_due(sending, now) and sending.answered:
                self._send(sending, now)
            elif self._is_due(sending, now):
                self._ask(sending, now)  # do not resend: the chunk may still be in flight

    def _requeue(self, sending: _Sending) -> None:
        """Move a transfer to the back of the queue."""
        key = sending.replica.group_id, sending.peer
        self._sending[key] = self._sending.pop(key)

    def _is_silent(self, sending: _Sending, now: float) -> bool:
        waited_for = self._liveness.is_alive(sending.peer) and now < sending.heard_at + TURN_SECONDS
        return not (sending.answered or waited_for)

    def _is_due(self, sending: _Sending, now: float) -> bool:
        return sending.due_at is not None and now >= sending.due_at

    def _begin(self, sending: _Sending, found: SnapshotRead) -> None:
        self._reading.remove(sending)
        if self._sending.get((sending.replica.group_id, sending.peer)) is not sending or not sending.needed:
            return
        now = self._clock.now()
        if isinstance(found, StorageCorrupt):
            self._hand_over(sending.replica, found, now)
        elif found is not None:
            sending.index, sending.data, sending.crc = found
            sending.position = 0
            sending.heard_at = now
            self._ask(sending, now)
        if sending.data is None:
            self._requeue(sending)

    def _hand_over(self, replica: Replica, error: StorageCorrupt, now: float) -> None:
        """Transfer leadership because the snapshot is unreadable here. The new leader can send its own."""
        if now < self._handed_over.get(replica.group_id, -inf) + HAND_OVER_SECONDS:
            return
        self._handed_over = {one: at for one, at in self._handed_over.items() if now < at + HAND_OVER_SECONDS}
        self._handed_over[replica.group_id] = now
        log.error("Raft group %d cannot send a snapshot, so another replica must lead it: %s", replica.group_id, error)
        # Rotate through the voters, because the next one's snapshot may be unreadable too.
        for voter in sorted(replica.voters, key=lambda voter: (voter <= replica.node_id, voter)):
            progress = replica.raft.progress(voter)
            if progress is not None and progress.counting and progress.state is ProgressState.REPLICATE:
                self._leaders.transfer(replica, voter)
                return

    def _ask(self, sending: _Sending, now: float) -> None:
        """Send an empty chunk, which asks the peer how many bytes it has."""
        sending.due_at = now + RESEND_SECONDS
        sending.answered = False
        self._outbox.snapshot_chunk(sending.peer, self._chunk(sending))

    def _send(self, sending: _Sending, now: float) -> None:
        """Send the next chunk. If no answer comes, the peer is asked for its position."""
        assert sending.data is not None
        data = sending.data[sending.position : sending.position + self.chunk_size_bytes]
        if len(data) >= WINDOW_BYTES_MIN:
            window = self._multi.copies.window(sending.peer)
            # One chunk may always go, or copies of logs would keep the window full.
            if window.free_bytes <= 0 and any(one.peer == sending.peer for one in self._in_flight):
                sending.due_at = now
                return
            self._in_flight[sending] = window.on_sent(len(data), now)
        self._free_at = max(self._free_at, now - BURST_SECONDS) + len(data) / self._bytes_per_second
        sending.due_at = max(self._free_at, now + RESEND_SECONDS)
        sending.answered = False
        sending.serial += 1
        self._outbox.snapshot_chunk(sending.peer, self._chunk(sending, data))

    def _chunk(self, sending: _Sending, data: bytes = b"") -> peer_pb2.SnapshotChunk:
        assert sending.data is not None
        return peer_pb2.SnapshotChunk(
            group_id=sending.replica.group_id,
            term=sending.replica.raft.term,
            index=sending.index,
            size_bytes=len(sending.data),
            crc=sending.crc,
            position=sending.position,
            data=data,
            serial=sending.serial,
        )

    def on_answer(self, sender: int, answer: peer_pb2.SnapshotAnswer) -> None:
        """Continue a transfer from the byte position that the receiver reports."""
        sending = self._sending.get((answer.group_id, sender))
        if sending is None or sending.data is None or not sending.needed:
            return
        if (answer.index, answer.crc) != (sending.index, sending.crc) or answer.term != sending.replica.raft.term:
            return
        if answer.serial != sending.serial:
            return  # a stale answer, which the peer sent before it got the latest chunk
        now = self._clock.now()
        sending.heard_at = now
        sending.answered = True
        if (copy := self._in_flight.pop(sending, None)) is not None:
            self._multi.copies.window(sender).on_answered(copy, now)
        if answer.refused:
            sending.data = None
            sending.due_at = now + RESEND_SECONDS
        elif answer.position < len(sending.data):
            sending.position = answer.position
            if now >= self._free_at:
                self._send(sending, now)
            else:
                sending.due_at = self._free_at
        else:
            sending.position = len(sending.data)
            sending.due_at = now + RESEND_SECONDS

    # ------------------------------------------------------------------------------------------------------- receiving

    def on_chunk(self, sender: int, chunk: peer_pb2.SnapshotChunk) -> None:
        """Handle a chunk. An empty one only asks for this receiver's position."""
        replica = self._multi.replicas.get(chunk.group_id)
        if replica is None or replica.stopped is not None or chunk.term < replica.raft.term:
            return
        if not 0 < chunk.size_bytes <= SNAPSHOT_SIZE_BYTES_MAX:
            return
        if chunk.index <= replica.raft.commit_index:
            self._answer(sender, chunk, chunk.size_bytes)  # the snapshot is not needed, so report it as fully received
            return
        receiving = take_chunk(self._receiving, chunk.group_id, chunk)
        if receiving.whole and not self._install(replica, sender, receiving, Term(chunk.term)):
            self._answer(sender, chunk, 0, refused=True)
            return
        self._answer(sender, chunk, receiving.position)

    def _forget_pieces(self, now: float) -> None:
        """Drop partial snapshots that will not be completed."""
        since, self._leaderless_since = self._leaderless_since, {}
        for group_id, receiving in list(self._receiving.items()):
            replica = self._multi.replicas.get(group_id)
            if (
                replica is None
                or replica.stopped is not None
                or receiving.index <= replica.raft.commit_index  # already caught up from another leader's log
                or now >= since.get(group_id, now) + LEADERLESS_SECONDS
            ):
                del self._receiving[group_id]
            elif replica.raft.leader_id == NO_NODE:
                self._leaderless_since[group_id] = since.get(group_id, now)

    def _install(self, replica: Replica, sender: int, received: IncomingSnapshot, term: Term) -> bool:
        snapshot = received.read(replica.group_id)
        if snapshot is None:
            return False
        try:
            replica.install(snapshot, NodeId(sender), term)
        except StepError:
            self._multi.step_errors += 1
            return False
        self.installed += 1
        self._multi.touch(replica)
        return True

    def _answer(self, receiver: int, chunk: peer_pb2.SnapshotChunk, position: int, *, refused: bool = False) -> None:
        self._outbox.control(receiver).snapshot_answers.append(
            peer_pb2.SnapshotAnswer(
                group_id=chunk.group_id,
                term=chunk.term,
                index=chunk.index,
                crc=chunk.crc,
                position=position,
                refused=refused,
                serial=chunk.serial,
            )
        )
