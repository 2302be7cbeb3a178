"""Sends snapshots in chunks to replicas that are behind the start of the log, and receives them.

The core says who needs one (`Ready.snapshots_wanted`) and, once the receiver's core has taken it over, hears of that by
an ordinary answer; what lies between is carried here. A chunk is sent when the one before it is acknowledged, at the
pace of the throttle. The receiver knows a transfer by index, size and checksum, so one that was cut off goes on where
it stopped, under another leader as well; what it has of it does not outlive its process.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Final

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.repair.incoming_snapshot import SNAPSHOT_SIZE_BYTES_MAX, IncomingSnapshot, take_chunk
from quorumlog.node.errors import StorageCorrupt
from quorumlog.node.replica.replica import Replica
from quorumlog.node.replica.searches import LogSearches, Missed
from quorumlog.node.replica.snapshots import StoredSnapshot
from quorumlog.proto import peer_pb2
from quorumlog.proto.crc32c import crc32c
from quorumlog.raft import NO_NODE, NodeId, ProgressState, StepError, Term

log = logging.getLogger(__name__)

CHUNK_SIZE_BYTES: Final = 512 << 10
SENT_AT_ONCE_MAX: Final = 4
"""Snapshots under way to one peer; others wait for their turn. Not to all together: one that has died or whose disk
hangs may need thousands, and takes none."""

BURST_SECONDS: Final = 0.1
"""So much of the rate may be caught up with when it was not used: a chunk that is held back waits for a tick."""

RESEND_SECONDS: Final = 1.0
"""After as long without an answer the receiver is asked again how far it has come."""

TURN_SECONDS: Final = 30.0
"""A peer that lives keeps its turn for as long without an answer: a question waits behind all else on the bulk lane."""

LEADERLESS_SECONDS: Final = 60.0
"""A replica without a leader keeps its pieces for as long: the next one may go on with them, but a learner that was
dropped gets none. The time since the last piece would not tell, for the throttle may hold one back for minutes."""

HAND_OVER_SECONDS: Final = 15.0
"""A group is handed over no more often for want of a snapshot: where no replica can read what its log begins with, it
would wander without end. Not once and for all either, for its preferred leader is given it back."""


SnapshotRead = StoredSnapshot | StorageCorrupt | None
"""None: there is none to send just now."""


def read_snapshot(searches: LogSearches, replica: Replica, done: Callable[[SnapshotRead], None]) -> None:
    """Read the replica's `snapshot_to_send` in a thread. Where there is none, `done` is called at once."""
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
    """A snapshot for one peer. `data` is None until its turn comes."""

    __slots__ = ("answered", "crc", "data", "due_at", "heard_at", "index", "peer", "position", "replica", "serial")

    def __init__(self, replica: Replica, peer: NodeId) -> None:
        self.replica = replica
        self.peer = peer
        self.index = 0
        self.data: bytes | None = None
        self.crc = 0
        self.position = 0  # this much the peer has
        self.serial = 0  # of the last piece
        self.heard_at = 0.0  # when the peer answered last, or its turn began
        self.answered = True  # the peer has spoken since it was sent something
        self.due_at: float | None = None  # when the next chunk may leave, or the peer is asked again

    @property
    def needed(self) -> bool:
        replica = self.replica
        if not replica.raft.is_leader or replica.stopped is not None:
            return False
        progress = replica.raft.progress(self.peer)
        return progress is not None and progress.needs_snapshot


class SnapshotTransfer(Service):
    """The snapshots of one node."""

    def __init__(self, context: BrokerContext) -> None:
        self._multi = context.multi
        self._outbox = context.outbox
        self._liveness = context.liveness
        self._clock = context.clock
        self._bytes_per_second = context.config.snapshot_bytes_per_second
        self._sending: dict[tuple[int, int], _Sending] = {}
        self._reading: set[_Sending] = set()
        self._receiving: dict[int, IncomingSnapshot] = {}
        self._leaderless_since: dict[int, float] = {}  # of groups in `_receiving`
        self._handed_over: dict[int, float] = {}  # when, because its first snapshot could not be read
        self.chunk_size_bytes = CHUNK_SIZE_BYTES
        self._free_at = 0.0  # when the throttle lets the next chunk leave
        self.installed = 0
        """Snapshots that replicas of this node have been given to install."""
        context.mailbox.receive(snapshot_chunks=self.on_chunk, snapshot_answers=self.on_answer)

    def want(self, replica: Replica, peer: NodeId) -> None:
        """A peer of a group led here needs a snapshot."""
        self._sending.setdefault((replica.group_id, peer), _Sending(replica, peer))

    def progress(self, group_id: int, peer: int) -> tuple[int, int] | None:
        """(bytes that the peer has, bytes in all) of the snapshot it is being sent; None without one."""
        sending = self._sending.get((group_id, peer))
        if sending is None or sending.data is None:
            return None
        return sending.position, len(sending.data)

    def under_way(self, group_id: int, peer: int) -> int | None:
        """The index of the snapshot that a peer is taking; None without one."""
        sending = self._sending.get((group_id, peer))
        if sending is None or sending.data is None or self._is_silent(sending, self._clock.now()):
            return None
        return sending.index

    def tick(self, now: float) -> None:
        """Begin, go on, ask again, and let go of what is not needed any more."""
        for key in [key for key, sending in self._sending.items() if not sending.needed]:
            del self._sending[key]
        self._forget_pieces(now)
        queues: defaultdict[int, list[_Sending]] = defaultdict(list)
        for sending in self._sending.values():
            queues[sending.peer].append(sending)
        for queue in queues.values():
            self._go_on(queue, now)

    def _go_on(self, queue: list[_Sending], now: float) -> None:
        """See to those of one peer's snapshots whose turn it is."""
        for sending in queue[:SENT_AT_ONCE_MAX]:
            if sending in self._reading:
                continue
            if self._is_due(sending, now) and self._is_silent(sending, now) and len(queue) > SENT_AT_ONCE_MAX:
                sending.data, sending.due_at, sending.answered = None, None, True  # nobody may be there any more
                self._requeue(sending)
            elif sending.data is None or (sending.position == len(sending.data) and self._is_due(sending, now)):
                # Not begun, or here for a while and yet of no help: the log was cut beyond it meanwhile.
                self._reading.add(sending)
                read_snapshot(self._multi.searches, sending.replica, partial(self._begin, sending))
            elif self._is_due(sending, now) and sending.answered:
                self._send(sending, now)
            elif self._is_due(sending, now):
                self._ask(sending, now)  # the piece may be on its way still

    def _requeue(self, sending: _Sending) -> None:
        """It takes its turn again behind those who wait."""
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
            sending.position, sending.heard_at = 0, now
            self._ask(sending, now)
        if sending.data is None:
            self._requeue(sending)

    def _hand_over(self, replica: Replica, error: StorageCorrupt, now: float) -> None:
        """What its log begins with cannot be read here. Another replica may lead and send its own."""
        if now < self._handed_over.get(replica.group_id, -inf) + HAND_OVER_SECONDS:
            return
        self._handed_over[replica.group_id] = now
        log.error("Raft group %d cannot send a snapshot, so another replica must lead it: %s", replica.group_id, error)
        # Round in a ring, so that it comes to each of them: the next one may not be able to read it either.
        for voter in sorted(replica.voters, key=lambda voter: (voter <= replica.node_id, voter)):
            progress = replica.raft.progress(voter)
            if progress is not None and progress.counting and progress.state is ProgressState.REPLICATE:
                replica.raft.transfer_leadership(voter)
                self._multi.touch(replica)
                return

    def _ask(self, sending: _Sending, now: float) -> None:
        """Ask the peer how far it has come."""
        sending.due_at = now + RESEND_SECONDS
        sending.answered = False
        self._outbox.snapshot_chunk(sending.peer, self._chunk(sending))

    def _send(self, sending: _Sending, now: float) -> None:
        """Send the next chunk; without an answer to it the peer is asked."""
        assert sending.data is not None
        data = sending.data[sending.position : sending.position + self.chunk_size_bytes]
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
        """A receiver says how far it has come."""
        sending = self._sending.get((answer.group_id, sender))
        if sending is None or sending.data is None or not sending.needed:
            return
        if (answer.index, answer.crc) != (sending.index, sending.crc) or answer.term != sending.replica.raft.term:
            return
        if answer.serial != sending.serial:
            return  # it left before the last piece came
        now = sending.heard_at = self._clock.now()
        sending.answered = True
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
        """A piece of a snapshot came, or the question how far it is here."""
        replica = self._multi.replicas.get(chunk.group_id)
        if replica is None or replica.stopped is not None or chunk.term < replica.raft.term:
            return
        if not 0 < chunk.size_bytes <= SNAPSHOT_SIZE_BYTES_MAX:
            return
        if chunk.index <= replica.raft.commit_index:
            self._answer(sender, chunk, chunk.size_bytes)  # it comes late
            return
        receiving = take_chunk(self._receiving, chunk.group_id, chunk)
        if receiving.whole and not self._install(replica, sender, receiving, Term(chunk.term)):
            self._answer(sender, chunk, 0, refused=True)
            return
        self._answer(sender, chunk, receiving.position)

    def _forget_pieces(self, now: float) -> None:
        """Let go of the snapshots of which the rest will not come."""
        since, self._leaderless_since = self._leaderless_since, {}
        for group_id, receiving in list(self._receiving.items()):
            replica = self._multi.replicas.get(group_id)
            if (
                replica is None
                or replica.stopped is not None
                or receiving.index <= replica.raft.commit_index  # another leader had the entries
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
