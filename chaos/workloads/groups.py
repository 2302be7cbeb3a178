"""Consumer groups whose members join, stall, commit, leave and crash: `python -m quorumlog.chaos.workloads.groups`."""

import asyncio
import secrets
import sys
from collections.abc import Iterable
from typing import Any, NamedTuple, override

from quorumlog.chaos.history.writer import Recorder
from quorumlog.chaos.workloads.batches import Read, read_batches
from quorumlog.chaos.workloads.catalogue import READERS, USERS
from quorumlog.chaos.workloads.consuming import AWAY_SECONDS, LIFE_SECONDS, SESSION_SECONDS, User
from quorumlog.chaos.workloads.producing import Producer, unpad
from quorumlog.chaos.workloads.program import Stage, note_taken, run
from quorumlog.chaos.workloads.session import Session, find_coordinator
from quorumlog.chaos.workloads.wire import Refused, attempt, check
from quorumlog.core.consumer.group_member import Assigned, Event, Lost, Member, Revoked
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import TopicPartition
from quorumlog.util.clock import monotonic

MEMBERS = 4
USERS_AT_ONCE = 3
SLOW = 0.1
SLOW_SECONDS = 2.0
"""One batch in ten takes its handler up to this long."""
LATE_SECONDS = (0.5, 3.0)
"""How long a handler keeps working on a released partition. Its commit must then be refused."""
VANISH = 0.3
"""The probability that a member exits without leaving its group."""
CALL_SECONDS = 3.0
FETCH_BYTES_MAX = 4 << 10
WAIT_MS = 200
CERTAIN = (pb.UNKNOWN_MEMBER, pb.STALE_MEMBER_EPOCH, pb.PARTITION_NOT_OWNED)
"""Errors that mean that a commit definitely failed."""


class Work(NamedTuple):
    """A member's position in a partition, and the generation in which it got there."""

    tp: TopicPartition
    topic_id: bytes
    position: int
    generation: int


class Consumer:
    """One process that is a member of the group again and again, each time as a new one."""

    def __init__(self, stage: Stage, name: str) -> None:
        self._stage = stage
        self._name = name
        self._rng = stage.rng(name)
        self._recorder = Recorder(stage.orders.directory, name)
        self._wire = stage.wire(name)
        self._member = self._new_member()
        self._session = Session(self._wire, self._member, self._hear)
        self._positions: dict[TopicPartition, tuple[bytes, int]] = {}
        self._ends: dict[TopicPartition, int] = {}
        self._revoked: set[TopicPartition] = set()
        self._late: list[tuple[float, Work]] = []
        self._commits = 0

    async def run(self) -> None:
        """Join as one new member after another, until the workload stops."""
        try:
            while await self._stage.pause(self._rng.uniform(*AWAY_SECONDS)):
                await self._live(monotonic() + self._rng.uniform(*LIFE_SECONDS))
        finally:
            await self._close()

    async def _close(self) -> None:
        self._recorder.close()
        await self._wire.close()

    def _new_member(self) -> Member:
        client_id = self._stage.orders.original(self._name)
        member = Member(READERS, [self._stage.orders.topic], client_id, SESSION_SECONDS, secrets.randbits(64))
        for line in self._stage.written(self._name):
            if line["f"] == "assign":
                member.member_id = line["member"]
                member.member_epoch = line["gen"]
        if member.member_id:
            note_taken(self._name, f"member {member.member_id}")
        return member

    async def _live(self, until: float) -> None:
        self._member = self._new_member()
        self._session = Session(self._wire, self._member, self._hear)
        self._positions.clear()
        self._revoked.clear()
        self._late.clear()
        keeping = asyncio.create_task(self._session.keep())
        try:
            while monotonic() < until and not self._stage.stopping.is_set():
                for event in self._member.expire(monotonic()):
                    self._hear(event)
                await self._work()
                if keeping.done():
                    keeping.result()
            if self._rng.random() >= VANISH and self._member.joined:
                self._revoke(tuple(self._positions))
                self._member.leave()
                self._session.flush()
                await asyncio.sleep(0.2)  # time to send the leave; otherwise the session times out
        finally:
            keeping.cancel()
            await asyncio.gather(keeping, return_exceptions=True)

    # -- what the coordinator says

    def _hear(self, event: Event) -> None:
        if isinstance(event, Assigned) and event.partitions:
            # A partition that is reassigned before its release also restarts from the committed offset.
            self._revoke(tuple(self._revoked.intersection(event.partitions)))
            offsets = {}
            for tp, (topic_id, position) in event.partitions.items():
                self._positions[tp] = topic_id, position.offset if position is not None else 0
                if position is not None:
                    offsets[_name(tp)] = [position.offset, self._session.tags[tp]]
            self._tell("assign", event.partitions, offsets=offsets)
        elif isinstance(event, Revoked):
            self._revoked.update(event.partitions)
        elif isinstance(event, Lost):
            self._revoke(event.partitions)

    def _revoke(self, partitions: tuple[TopicPartition, ...]) -> None:
        for tp in partitions:
            self._positions.pop(tp, None)
            self._revoked.discard(tp)
        if partitions:
            self._tell("revoke", partitions)

    def _tell(self, what: str, partitions: Iterable[TopicPartition], **more: Any) -> None:
        tps = sorted(_name(tp) for tp in partitions)
        member = self._member.member_id
        generation = self._member.member_epoch
        self._recorder.tell(what, group=READERS, member=member, gen=generation, tps=tps, **more)

    # -- the work

    async def _work(self) -> None:
        """Release revoked partitions. Then poll one partition, process its records, and commit."""
        self._give_back()
        if self._late and monotonic() >= self._late[0][0]:
            await self._commit(self._late.pop(0)[1])
        if not self._positions:
            await asyncio.sleep(0.05)
            return
        tp = self._rng.choice(sorted(self._positions))
        if not await self._poll(tp):
            return
        if self._rng.random() < SLOW:
            await self._stage.pause(self._rng.uniform(0.0, SLOW_SECONDS))
        if tp in self._positions and self._rng.random() < 0.8:
            await self._commit(self._done(tp))

    def _give_back(self) -> None:
        if not self._revoked:
            return
        revoked = tuple(self._revoked)
        late = monotonic() + self._rng.uniform(*LATE_SECONDS)
        self._late += [(late, self._done(tp)) for tp in revoked if tp in self._positions]
        self._revoke(revoked)
        self._member.release(revoked)
        self._session.flush()

    def _done(self, tp: TopicPartition) -> Work:
        return Work(tp, *self._positions[tp], self._member.member_epoch)

    async def _poll(self, tp: TopicPartition) -> bool:
        """Take the next records of a partition; False when there are none."""
        topic_id, position = self._positions[tp]
        generation = self._member.member_epoch
        member_id = self._member.member_id
        operation = self._recorder.invoke("poll", group=READERS, member=member_id)
        try:
            reads = await self._fetch(tp, topic_id, position)
        except Refused as refused:
            operation.fail(error=str(refused))
            self._wire.led_by(tp.topic, tp.partition, refused.leader)
            await asyncio.sleep(0.05)
            return False
        if self._positions.get(tp) != (topic_id, position) or not reads:
            operation.fail(error="it was taken away meanwhile" if reads else "there is nothing new")
            return False
        operation.ok(
            group=READERS,
            member=member_id,
            gen=generation,
            tps=[_name(tp)],
            recs=[[_name(tp), one.offset, unpad(one.value)] for one in reads],
        )
        self._positions[tp] = topic_id, reads[-1].offset + 1
        return True

    async def _fetch(self, tp: TopicPartition, topic_id: bytes, position: int) -> list[Read]:
        node = await self._wire.leader(tp.topic, tp.partition)
        if not await self._wire.connected(node, CALL_SECONDS):
            raise Refused(pb.Error(code=pb.TIMED_OUT, message=f"node {node} is not there"))
        wanted = pb.FetchPartition(topic_id=topic_id, topic=tp.topic, partition=tp.partition, offset=position)
        request = pb.FetchRequest(partitions=[wanted], max_bytes=FETCH_BYTES_MAX, max_wait_ms=WAIT_MS)
        answer = await attempt(lambda: self._wire.log(node).Fetch(request, timeout=CALL_SECONDS))
        check(answer.error if answer.HasField("error") else None)
        told = answer.partitions[0]
        check(told.error if told.HasField("error") else None)
        self._ends[tp] = told.high_watermark
        return read_batches(told.batches, position)

    async def _commit(self, work: Work) -> bool:
        """Commit the position; returns whether that definitely succeeded."""
        if not self._member.joined:
            return False
        self._commits += 1
        tag = f"{self._recorder.process}/{self._commits}"
        operation = self._recorder.invoke(
            "commit",
            group=READERS,
            member=self._member.member_id,
            gen=work.generation,
            offsets={_name(work.tp): [work.position, tag]},
        )
        try:
            error = await self._session.commit(work.tp, work.topic_id, work.position, tag, work.generation)
        except Refused as refused:
            operation.info(error=str(refused))
            return False
        if error is None:
            operation.ok()
        elif error.code in CERTAIN:
            operation.fail(error=error.message)
        else:
            operation.info(error=error.message)
        return error is None


class LastConsumer(Consumer):
    """A member that works without delays until everything is read and committed."""

    def __init__(self, stage: Stage, name: str) -> None:
        super().__init__(stage, name)
        self._finished: set[TopicPartition] = set()

    async def finish(self, seconds: float) -> bool:
        """Consume for at most `seconds`; returns whether the group has reached the end of every partition."""
        try:
            await self._live(monotonic() + seconds)
        finally:
            await self._close()
        return self._stage.stopping.is_set()

    @override
    async def _work(self) -> None:
        self._give_back()
        for tp in sorted(self._positions.keys() - self._finished):
            while await self._poll(tp):
                pass
            at_end = tp in self._positions and self._positions[tp][1] == self._ends.get(tp)
            if at_end and await self._commit(self._done(tp)):
                self._finished.add(tp)
        if len(self._finished) == self._stage.orders.partitions:
            self._stage.stopping.set()
        await asyncio.sleep(0.05)


async def read_committed(stage: Stage, name: str, rate: float) -> None:
    """Read the group's committed offsets until the workload stops."""
    recorder = Recorder(stage.orders.directory, name)
    wire = stage.wire(name)

    async def step() -> None:
        operation = recorder.invoke("committed", group=READERS)
        try:
            node = await find_coordinator(wire, READERS)
            request = pb.FetchOffsetsRequest(group=READERS)
            answer = await attempt(lambda: wire.groups(node).FetchOffsets(request, timeout=CALL_SECONDS))
            check(answer.error if answer.HasField("error") else None)
        except Refused as refused:
            operation.fail(error=str(refused))
            return
        told = {
            f"{one.partition.topic}/{one.partition.partition}": [one.offset, one.metadata]
            for one in answer.offsets
            if one.offset >= 0
        }
        operation.ok(group=READERS, offsets=told)

    try:
        await stage.at_rate(rate, step)
    finally:
        recorder.close()
        await wire.close()


def _name(tp: TopicPartition) -> str:
    return f"{tp.topic}/{tp.partition}"


async def finish(stage: Stage, seconds: float) -> list[str]:
    """Give each consumer group up to `seconds` to catch up; returns those that did not."""
    name = stage.orders.name
    users = await User(stage, f"{name}-last-user").finish(seconds)
    readers = await LastConsumer(stage, f"{name}-last-member").finish(seconds)
    return [group for group, finished in ((READERS, readers), (USERS, users)) if not finished]


async def play(stage: Stage) -> None:
    """Write, and let groups read."""
    rate = stage.orders.rate
    name = stage.orders.name
    async with asyncio.TaskGroup() as group:
        group.create_task(Producer(stage, f"{name}-producer-1").run(rate / 2))
        group.create_task(read_committed(stage, f"{name}-committed", rate / 10))
        for number in range(1, MEMBERS + 1):
            group.create_task(Consumer(stage, f"{name}-member-{number}").run())
        if not stage.orders.twin_of:
            for number in range(1, USERS_AT_ONCE + 1):
                group.create_task(User(stage, f"{name}-user-{number}").run())


if __name__ == "__main__":
    sys.exit(run(__doc__, play))
