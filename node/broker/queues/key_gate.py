"""Keeps a key out of a partition while messages with that key wait in another one, if a queue orders or limits keys.

While the topic's placement is PROVEN (`metadata/key_placement.py`), a write that fits its hash passes at once. Others
wait in their partition's line. The leader first withdraws a placement that a write does not fit, and then asks
the other partitions about its keys. Their answers also show when one hash fits all waiting keys again.

That takes two steps, so that no write can slip in between. Once a hash is EXPECTED, no leader that knows this stores a
key against it. Each leader that answers a later query knows it, so those answers prove the hash.
"""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Final, override

from quorumlog.common.queues.key_hashes import hash_of_key
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.registry import KeyGate, KeyVerdict
from quorumlog.node.broker.queues.admin import QueueAdminHandler
from quorumlog.node.broker.queues.key_census import KeyCensus
from quorumlog.node.broker.queues.key_rounds import QUERY_KEYS, KeyRounds
from quorumlog.node.containment import RequestOwner
from quorumlog.node.metadata.key_placement import PARTITIONERS, KeyHash, fits, guarded_queues, placement_of
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.util.tasks import Callback, Refused
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import PlaceKeysRequest, WaitingKeysAnswer

PATIENCE_SECONDS: Final = 3.0
"""How long a write that fits the topic's last hash waits for its keys to be settled elsewhere. After partitions are
added, that lets the workers finish what a producer has sent before it noticed them.
"""
PAUSE_SECONDS: Final = 0.1

_Elsewhere = dict[bytes, int]
"""For each key that waits in another partition: that partition."""


@dataclass(slots=True)
class _HeldWrite:
    keys: set[bytes]
    patient_until: float
    """From then on it is refused if a key waits elsewhere."""
    resume: Callable[[KeyVerdict], None]


class QueueKeyGate(KeyGate):
    """The gates of the partitions that this node leads."""

    def __init__(self, context: BrokerContext, census: KeyCensus, admin: QueueAdminHandler) -> None:
        self._context = context
        self._catalogue = context.catalogue
        self._census = census
        self._rounds = KeyRounds(context, census)
        self._admin = admin
        self._lines: dict[LeaderTerm, deque[_HeldWrite]] = {}
        """The held writes of each leader that has any, in the order of their arrival."""
        self._advancing: set[bytes] = set()
        """The ids of the topics whose next placement this node has asked for."""
        context.registry.key_gate = self

    @override
    def guards(self, leader: LeaderTerm, topic: Topic) -> bool:
        return bool(guarded_queues(self._catalogue, topic)) or leader in self._lines

    @override
    def holds(
        self,
        leader: LeaderTerm,
        keys: Iterable[bytes | None],
        resume: Callable[[KeyVerdict], None],
        *,
        is_retried: bool,
    ) -> bool:
        distinct = set(filter(None, keys))  # librdkafka spreads empty keys like missing ones
        if leader not in self._lines and self._passes(leader, distinct):
            return False
        containment = self._context.containment
        patient_until = self._context.clock.now() + (0 if is_retried else PATIENCE_SECONDS)
        write = _HeldWrite(distinct, patient_until, containment.bind(resume))
        if leader in self._lines:
            self._lines[leader].append(write)
        else:
            self._lines[leader] = deque([write])
            owner = RequestOwner("checking the order of keys", partial(self._abort, leader))
            self._context.tasks.later(0, lambda: self._context.tasks.spawn(self._serve(leader)), owner)
        return True

    def _guarded(self, leader: LeaderTerm) -> tuple[Topic, pb.KeyPlacement] | None:
        """The leader's topic and its placement; None if no queue needs a check."""
        topic = self._catalogue.topic_by_id(leader.replica.descriptor.topic_id)
        if topic is None or not (queues := guarded_queues(self._catalogue, topic)):
            return None
        return topic, placement_of(topic, queues)

    def _is_informed(self, leader: LeaderTerm) -> bool:
        """Whether this node's metadata is as new as that by which earlier leaders have answered."""
        replica = leader.replica
        assert replica.partition is not None
        is_new = self._catalogue.catalogue_version >= replica.partition.queues.catalogue_version
        return replica.ready_to_decide and is_new

    def _passes(self, leader: LeaderTerm, keys: set[bytes]) -> bool:
        """Whether it is certain, without asking, that none of the keys waits elsewhere."""
        if not keys or (guarded := self._guarded(leader)) is None:
            return True
        _, placement = guarded
        is_proven = placement.state == pb.KeyPlacement.PROVEN and self._is_informed(leader)
        return is_proven and _fits(leader, placement, keys)

    async def _serve(self, leader: LeaderTerm) -> None:
        line = self._lines[leader]
        try:
            while line:
                if not leader.active:
                    raise Refused(leader.not_leader())
                if self._passes(leader, line[0].keys):
                    line.popleft().resume(KeyVerdict())
                elif self._is_informed(leader):
                    await self._check(leader, line)
                else:
                    await leader.confirmed()
                    await self._context.metadata.current()
        except Refused as refused:
            self._fail(leader, refused.error.message)
        else:
            del self._lines[leader]

    def _abort(self, leader: LeaderTerm) -> None:
        self._census.claims.pop(leader, None)
        self._fail(leader, "internal error")

    def _fail(self, leader: LeaderTerm, cause: str) -> None:
        """Have all held writes sent again. If a later one went on, it would overtake the others."""
        for write in self._lines.pop(leader, ()):
            error = make_error(pb.NOT_YET_AVAILABLE, f"the order of keys cannot be checked: {cause}")
            write.resume(KeyVerdict(error))

    async def _check(self, leader: LeaderTerm, line: deque[_HeldWrite]) -> None:
        """Take one step towards resuming the first writes of the line. Raises Refused."""
        guarded = self._guarded(leader)
        assert guarded is not None
        topic, placement = guarded
        keys: set[bytes] = set()
        count = 0
        while count < len(line) and len(keys) < QUERY_KEYS:
            keys |= line[count].keys
            count += 1
        self._census.note_write(leader, placement.partitions, keys)
        if placement.state != pb.KeyPlacement.UNKNOWN and not _fits(leader, placement, keys):
            await self._replace(topic, placement, pb.KeyPlacement.UNKNOWN, placement.hash)
            return
        answers = await self._ask(leader, topic, keys)
        if (latest := self._guarded(leader)) is None or latest[1] != placement:
            return  # the other leaders may no longer ask this one
        self._advance(topic, placement, answers)
        # A key that waits here belongs here, even while a rival asks about it.
        elsewhere = {
            key: other
            for key, other in _waiting_elsewhere(leader, keys, answers).items()
            if not self._census.waits_at(leader, key)
        }
        for _ in range(count):
            write = line[0]
            blocked = write.keys.intersection(elsewhere)
            is_patient = self._context.clock.now() < write.patient_until
            if blocked and is_patient and _fits(leader, placement, write.keys):
                await self._context.tasks.sleep(PAUSE_SECONDS)
                return
            refusal = self._refusal(leader, topic, elsewhere[min(blocked)]) if blocked else None
            line.popleft().resume(KeyVerdict(refusal, blocked))

    async def _ask(self, leader: LeaderTerm, topic: Topic, keys: set[bytes]) -> list[WaitingKeysAnswer]:
        """The claim ends with the answers, so the writes must be appended without another wait."""
        hashed = set(map(hash_of_key, keys))
        self._census.claims[leader] = hashed
        try:
            return await self._rounds.ask(topic, leader.replica.descriptor.partition, hashed)
        finally:
            self._census.claims.pop(leader, None)

    def _advance(self, topic: Topic, placement: pb.KeyPlacement, answers: list[WaitingKeysAnswer]) -> None:
        """Ask for the next placement in the background, if the answers allow one."""
        fitting = [one for one in PARTITIONERS if all(one in answer.fitting for answer in answers)]
        if not fitting or placement.state == pb.KeyPlacement.PROVEN or topic.topic_id in self._advancing:
            return
        key_hash = placement.hash if placement.hash in fitting else fitting[0]
        is_proven = placement.state == pb.KeyPlacement.EXPECTED and key_hash == placement.hash
        state = pb.KeyPlacement.PROVEN if is_proven else pb.KeyPlacement.EXPECTED
        self._advancing.add(topic.topic_id)
        end = partial(self._advancing.discard, topic.topic_id)
        replacing = self._replace(topic, placement, state, key_hash)
        start = partial(self._context.tasks.answer, lambda error: error, replacing, lambda _: end())
        self._context.containment.run(RequestOwner("placing keys", end), start)

    async def _replace(
        self, topic: Topic, placement: pb.KeyPlacement, state: pb.KeyPlacement.State.ValueType, key_hash: KeyHash
    ) -> None:
        """Return once this node knows a later placement, though perhaps another leader's. Raises Refused."""
        request = PlaceKeysRequest(topic_id=topic.topic_id, replaces=placement, state=state, hash=key_hash)
        response = await Callback[pb.QueueResponse](partial(self._admin.change, request))
        if response.error.code:
            raise Refused(response.error)
        await self._context.metadata.current()

    def _refusal(self, leader: LeaderTerm, topic: Topic, other: int) -> pb.Error:
        """It names neither the key nor the queue, which the writer and the node's log may not be meant to see."""
        partition = leader.replica.descriptor.partition
        message = (
            f"topic {topic.name!r} has a queue with ordered_by or max_running_per_key, and a key of this batch for "
            f"partition {partition} may still have messages in partition {other}, beside which it would run"
        )
        return make_error(pb.KEY_OUT_OF_ORDER, message)


def _fits(leader: LeaderTerm, placement: pb.KeyPlacement, keys: set[bytes]) -> bool:
    return fits(placement.hash, keys, leader.replica.descriptor.partition, placement.partitions)


def _waiting_elsewhere(leader: LeaderTerm, keys: set[bytes], answers: list[WaitingKeysAnswer]) -> _Elsewhere:
    elsewhere: _Elsewhere = {}
    for number, answer in enumerate(answers):
        if number == leader.replica.descriptor.partition:
            continue
        if waiting := set(answer.keys):
            elsewhere.update((key, number) for key in keys if hash_of_key(key) in waiting)
        for key_hash in answer.unread_by:
            elsewhere.update((key, number) for key in keys if PARTITIONERS[key_hash](key, len(answers)) == number)
    return elsewhere
