"""A consumer group member as a state machine, without IO or clock: coordinator messages in, events out.

The member answers pings, accepts assignments, and releases partitions once their processing has ended. It commits under
its latest epoch, so that the coordinator can refuse stale commits. A broken stream does not end the membership: the
member rejoins with its id and partitions. Only after a whole session timeout without contact must it assume that its
partitions were reassigned, and drop them.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from quorumlog.errors import QuorumlogError, from_wire
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import Offset, TopicPartition

DEFAULT_SESSION_SECONDS = 30.0


@dataclass(frozen=True, slots=True)
class Assigned:
    """Newly assigned partitions, each with its topic id and committed position (None: nothing was committed).

    A revoked partition may be assigned to this member again before the member has released it. No other member has
    owned it in between, so the consumer should keep its current position in that partition.
    """

    partitions: Mapping[TopicPartition, tuple[bytes, Offset | None]]
    committed_topics: frozenset[bytes] = frozenset()
    """Ids of topics in which the group has committed. Their partitions without a position start at the beginning."""


@dataclass(frozen=True, slots=True)
class Revoked:
    """Partitions that the coordinator has revoked. Call `Member.release` once their processing has ended."""

    partitions: tuple[TopicPartition, ...]


@dataclass(frozen=True, slots=True)
class Lost:
    """Partitions that the member lost without releasing them. Their offsets can no longer be committed.

    Other members may own them already, unless their topics were `deleted`.
    """

    partitions: tuple[TopicPartition, ...]
    deleted: bool = False


@dataclass(frozen=True, slots=True)
class Committed:
    """The answer to a commit: offsets that are committed now, and those that were refused."""

    commit_id: int
    offsets: Mapping[TopicPartition, int]
    refused: Mapping[TopicPartition, QuorumlogError]


@dataclass(frozen=True, slots=True)
class RollCalled:
    """The answer to `Member.call_roll`: each partition that this member lacks has an owner that is alive."""

    number: int


@dataclass(frozen=True, slots=True)
class Ended:
    """The session is over. If the error is retriable, join again, at the node in `error.leader` if that is set."""

    error: QuorumlogError


type Positions = Mapping[TopicPartition, tuple[bytes, Offset]]
"""Maps each partition to the id of the topic that was consumed and the next offset to read."""

type Event = Assigned | Revoked | Lost | Committed | RollCalled | Ended


class Member:
    """The client-side state of one member of a consumer group.

    Args:
        group: name of the group.
        topics: the topics to consume.
        client_id: the client's name.
        session_timeout: seconds after which the coordinator expels a silent member; None for the node's default.
        instance_id: 64 unique bits, which identify the member until it has received its member id.
    """

    def __init__(
        self, group: str, topics: Iterable[str], client_id: str, session_timeout: float | None, instance_id: int
    ) -> None:
        self.group = group
        self.topics = sorted(topics)
        self.client_id = client_id
        self.member_id = ""
        self.member_epoch = 0
        self.joined = False
        self.was_member = False
        self.may_be_member = False
        """Whether a join was sent and the coordinator has not since answered UNKNOWN_MEMBER."""
        self.leaving = False
        self.session_timeout = DEFAULT_SESSION_SECONDS if session_timeout is None else session_timeout
        self.outbox: list[pb.GroupRequest] = []
        self.restart_key = 0
        """32 bits that stay the same across the program's restarts, or 0 if unused. See `GroupJoin.instance_id`."""
        self.roll_call: int | None = None
        """The number of the roll call that was sent since the latest assignment, if any."""
        self._roll_calls = 0
        self._asked_timeout = session_timeout
        self._instance_id = instance_id
        self._owned: dict[TopicPartition, bytes] = {}
        self._releasing: dict[TopicPartition, bytes] = {}
        self._commit_id = 0
        self._attempt = 0
        self._heard_at = 0.0

    @property
    def owned(self) -> frozenset[TopicPartition]:
        """The member's partitions, excluding those being released."""
        return frozenset(self._owned)

    def owns(self, tp: TopicPartition, topic_id: bytes) -> bool:
        """Whether the member owns the partition under this topic id. A recreated topic has another id."""
        return self._owned.get(tp) == topic_id

    def releases(self, tp: TopicPartition) -> bool:
        """Whether the partition was revoked and the member has not released it yet."""
        return tp in self._releasing

    @property
    def must_send_key(self) -> bool:
        """Whether the member has joined without its `restart_key`, and should join again."""
        return self.joined and not self.leaving and self.restart_key not in (0, self._instance_id >> 32)

    # -- the session

    def connected(self) -> None:
        """Queue a join or rejoin request for a newly opened stream to the coordinator."""
        # Keep the instance id while a join is unanswered: the coordinator recognizes the retry by that id.
        if self.restart_key and (self.member_id or not self.may_be_member):
            self._instance_id = self.restart_key << 32 | self._instance_id & 0xFFFF_FFFF
        self.joined = False
        self.may_be_member = True
        self._attempt += 1
        timeout_ms = 0 if self._asked_timeout is None else max(1, round(self._asked_timeout * 1000))
        join = pb.GroupJoin(
            group=self.group,
            member_id=self.member_id,
            member_epoch=self.member_epoch,
            client_id=self.client_id,
            topics=self.topics,
            mode=pb.STREAM,
            session_timeout_ms=timeout_ms,
            owned=[_wire(tp, topic_id) for tp, topic_id in (self._owned | self._releasing).items()],
            was_member=self.was_member,
            attempt=self._attempt,
            instance_id=self._instance_id,
        )
        # Drop messages queued for the old stream: their member epoch may be stale.
        self.outbox = [pb.GroupRequest(join=join)]

    def disconnected(self) -> None:
        """Handle a broken stream. The member keeps its partitions until the session times out."""
        self.joined = False
        self.outbox.clear()

    def received(self, response: pb.GroupResponse, now: float) -> list[Event]:
        """Handle a coordinator's message, and return the resulting events."""
        kind = response.WhichOneof("message")
        if kind != "error":  # any node can send an error; only other messages prove that the session is still alive
            self._heard_at = now
        if kind == "ping":
            self.outbox.append(pb.GroupRequest(pong=response.ping))
        elif kind == "joined":
            self.joined = self.was_member = True
            self.member_id = response.joined.member_id
            self.member_epoch = response.joined.member_epoch
            if response.joined.session_timeout_ms:
                self.session_timeout = response.joined.session_timeout_ms / 1000
            if self.leaving:
                self.leave()
        elif kind == "assignment" and not self.leaving:
            return self._assignment(response.assignment)
        elif kind == "committed":
            return [self._committed(response.committed)]
        elif kind == "roll_call":
            return [RollCalled(response.roll_call)]
        elif kind == "error":
            return self._ended(response.error)
        return []

    def silent_seconds(self, now: float) -> float:
        """Return the seconds since the last message from a coordinator."""
        return now - self._heard_at

    def expire(self, now: float) -> list[Event]:
        """Drop all partitions if the coordinator has been silent for a whole session timeout."""
        if self.silent_seconds(now) <= self.session_timeout or not (self._owned or self._releasing):
            return []
        return self._lose_all()

    def _lose_all(self) -> list[Event]:
        lost = tuple(self._owned | self._releasing)
        self._owned.clear()
        self._releasing.clear()
        return [Lost(lost)] if lost else []

    def _ended(self, wire: pb.Error) -> list[Event]:
        error = from_wire(wire)
        events: list[Event] = []
        if wire.code in (pb.UNKNOWN_MEMBER, pb.STALE_MEMBER_EPOCH):
            # The member was expelled or missed an epoch, so its partitions belong to others. It may join anew.
            self.may_be_member = wire.code != pb.UNKNOWN_MEMBER
            self.member_id = ""
            self.member_epoch = 0
            events = self._lose_all()
            error = type(error)(error.message, hint=error.hint, code=error.code)
        self.joined = False
        return [*events, Ended(error)]

    def _assignment(self, message: pb.GroupAssignment) -> list[Event]:
        if message.member_epoch < self.member_epoch:
            return []
        self.member_epoch = message.member_epoch
        self.roll_call = None  # each join is followed by an assignment, so this also covers a broken stream
        assigned: dict[TopicPartition, tuple[bytes, Offset | None]] = {}
        for entry in message.assigned:
            tp = TopicPartition(entry.partition.topic, entry.partition.partition)
            epoch = entry.leader_epoch if entry.HasField("leader_epoch") else None
            assigned[tp] = (entry.partition.topic_id, Offset(entry.offset, epoch) if entry.offset >= 0 else None)
        named = {TopicPartition(p.topic, p.partition): p.topic_id for p in message.revoked}
        # A held partition is lost if the assignment omits it, or if its topic was recreated with another id.
        named_ids = {tp: topic_id for tp, (topic_id, _) in assigned.items()} | named
        lost = [tp for tp, topic_id in (self._owned | self._releasing).items() if named_ids.get(tp) != topic_id]
        for tp in lost:
            self._owned.pop(tp, None)
            self._releasing.pop(tp, None)
        revoked = {tp: self._owned.pop(tp) for tp in named if tp in self._owned}
        self._releasing |= revoked
        gained = {tp: entry for tp, entry in assigned.items() if tp not in self._owned}
        for tp, (topic_id, _) in gained.items():
            self._releasing.pop(tp, None)
            self._owned[tp] = topic_id
        # The coordinator waits for the release of every revoked partition, even one that this member does not hold.
        # Release those at once.
        unknown = {tp: topic_id for tp, topic_id in named.items() if tp not in self._releasing}
        if unknown:
            self._send_release(unknown)
        events: list[Event] = []
        if lost:
            # A member loses partitions without releasing them only when their topic is deleted.
            events.append(Lost(tuple(lost), deleted=True))
        if revoked:
            events.append(Revoked(tuple(revoked)))
        if gained or not (lost or revoked):
            events.append(Assigned(gained, frozenset(message.committed_topic_ids)))
        return events

    def call_roll(self) -> None:
        """Ask the coordinator whether more partitions will come, once for each assignment."""
        if self.joined and self.roll_call is None:
            self._roll_calls += 1
            self.roll_call = self._roll_calls
            self.outbox.append(pb.GroupRequest(roll_call=self.roll_call))

    # -- commits and releases

    def commit(self, positions: Positions) -> int | None:
        """Queue a commit of the positions in partitions that the member still holds.

        Returns the commit's id, or None if there is nothing to commit or the member is not currently joined.
        Positions in a deleted topic are not committed to a new topic of the same name.
        """
        entries = []
        for tp, (topic_id, position) in positions.items():
            if topic_id == (self._owned.get(tp) or self._releasing.get(tp)):
                entries.append(
                    pb.OffsetAndEpoch(
                        partition=_wire(tp, topic_id), offset=position.offset, leader_epoch=position.leader_epoch
                    )
                )
        if not entries or not self.joined:
            return None
        self._commit_id += 1
        commit = pb.GroupCommit(commit_id=self._commit_id, member_epoch=self.member_epoch, offsets=entries)
        self.outbox.append(pb.GroupRequest(commit=commit))
        return self._commit_id

    def _committed(self, message: pb.GroupCommitted) -> Committed:
        offsets: dict[TopicPartition, int] = {}
        refused: dict[TopicPartition, QuorumlogError] = {}
        for result in message.results:
            tp = TopicPartition(result.partition.topic, result.partition.partition)
            if result.HasField("error") and result.error.code != pb.OK:
                refused[tp] = from_wire(result.error)
            else:
                offsets[tp] = result.offset
        return Committed(message.commit_id, offsets, refused)

    def release(self, partitions: Iterable[TopicPartition]) -> None:
        """Give revoked partitions back to the coordinator. Call this once their processing has ended."""
        released = {tp: self._releasing.pop(tp) for tp in partitions if tp in self._releasing}
        if released and self.joined:
            self._send_release(released)

    def _send_release(self, partitions: Mapping[TopicPartition, bytes]) -> None:
        wire = [_wire(tp, topic_id) for tp, topic_id in partitions.items()]
        release = pb.GroupRelease(member_epoch=self.member_epoch, partitions=wire)
        self.outbox.append(pb.GroupRequest(release=release))

    def leave(self) -> None:
        """Leave the group, so that its partitions can be reassigned at once. If the stream breaks before the
        coordinator ends it, the member reconnects to leave again.
        """
        self.leaving = True
        if self.joined:
            self.outbox.append(pb.GroupRequest(leave=pb.GroupLeave()))
        self._owned.clear()
        self._releasing.clear()

    def abandon(self) -> list[Event]:
        """Like `leave`, for a member that goes on: its partitions are reported as lost."""
        events = self._lose_all()
        self.leave()
        return events

    def on_left(self) -> None:
        """The coordinator has confirmed the leave. The next `connected` joins as a new member."""
        self.leaving = self.may_be_member = False
        self.member_id, self.member_epoch = "", 0


def _wire(tp: TopicPartition, topic_id: bytes) -> pb.TopicPartition:
    return pb.TopicPartition(topic_id=topic_id, topic=tp.topic, partition=tp.partition)
