"""Consumer groups on real processes: a member that dies, lag, reset and delete."""

import asyncio
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

import quorumlog
from quorumlog import aio
from quorumlog.errors import GroupNotEmpty, UnknownGroup, UnknownPartition
from tests.harness.cluster import Cluster
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

PARTITIONS = 6
SOME = 40


class MemberProcess:
    """A consumer in a process of its own, and the file of what it has handled."""

    def __init__(self, cluster: Cluster, topic: str, group: str, handled: Path) -> None:
        self._handled = handled
        handled.touch()
        program = Path(__file__).with_name("group_member.py")
        self.process = subprocess.Popen([sys.executable, program, cluster.bootstrap, topic, group, handled])

    def lines(self) -> list[tuple[int, int, str]]:
        """(partition, offset, value) of each record handled; a line cut off by a kill does not count."""
        rows = [line.split() for line in self._handled.read_text().splitlines(keepends=True) if line.endswith("\n")]
        return [(int(partition), int(offset), value) for partition, offset, value in rows]

    def end(self, number: signal.Signals) -> int:
        self.process.send_signal(number)
        return self.process.wait(20)


MakeMember = Callable[[Cluster, str, str], MemberProcess]


@pytest.fixture
def make_member(tmp_path: Path) -> Iterator[MakeMember]:
    made: list[MemberProcess] = []

    def make(cluster: Cluster, topic: str, group: str) -> MemberProcess:
        made.append(MemberProcess(cluster, topic, group, tmp_path / f"handled-{len(made)}"))
        return made[-1]

    yield make
    for member in made:
        member.process.kill()
        member.process.wait()


def produce(cluster: Cluster, topic: str, values: range) -> None:
    """These numbers into every partition. By the client: a new topic's leaders may still move to the preferred ones."""
    with quorumlog.connect(cluster.bootstrap) as client, client.producer() as producer:
        for partition in range(PARTITIONS):
            producer.send_many(topic, [b"%d" % value for value in values], partition=partition)


def test_a_job_that_follows_a_killed_member_reads_all_partitions_before_it_stops(shared, make_member):
    topic = group = "job-after-kill"
    shared.create_topic(topic, PARTITIONS)
    member = make_member(shared, topic, group)
    produce(shared, topic, range(1))
    until(lambda: len(member.lines()) == PARTITIONS, "the member has all partitions")
    member.end(signal.SIGKILL)
    produce(shared, topic, range(1, 2))

    # The job gets half of the partitions when the member's session times out, and the rest a moment later.
    with quorumlog.connect(shared.bootstrap) as client, client.consumer(topic, group=group, stop="latest") as job:
        assert sorted(record.partition for record in job if record.value == b"1") == list(range(PARTITIONS))


@pytest.mark.main_path
def test_lag_reset_and_delete(shared: Cluster) -> None:
    topic = group = "lag"
    shared.create_topic(topic, PARTITIONS)
    produce(shared, topic, range(SOME))

    async def scenario() -> None:
        async with aio.connect(shared.bootstrap) as client:
            async with client.consumer(topic, group=group, commit="manual") as consumer:
                records = await consumer.poll(max_records=10, timeout=20.0)
                await consumer.commit()
                assert (await client.groups.describe(group)).lag == PARTITIONS * SOME - len(records)
                with pytest.raises(GroupNotEmpty) as refused:
                    await client.groups.reset(group, topic, to="earliest")
                assert group in str(refused.value)
                assert "stop the members" in refused.value.hint
            assert await client.groups.reset(group, topic, to="latest") == dict.fromkeys(range(PARTITIONS), SOME)
            assert (await client.groups.describe(group)).lag == 0
            assert await client.groups.reset(group, topic, to={0: 5}) == {0: 5}
            assert (await client.groups.describe(group)).lag == SOME - 5
            await client.cluster.transfer(topic, 0, shared.leader_process(topic).node_id % len(shared.processes) + 1)
            assert (await client.groups.describe(group)).lag == SOME - 5, "the logs do not part at a new leader"
            await client.topics.delete_records(topic, before={0: 8})
            assert (await client.groups.describe(group)).lag == SOME - 8, "deleted records are no lag"
            with pytest.raises(UnknownPartition):
                await client.groups.reset(group, topic, to={PARTITIONS: 0})
            await client.groups.delete(group)
            with pytest.raises(UnknownGroup):
                await client.groups.describe(group)

    asyncio.run(scenario())


@pytest.mark.sweep(quick=0)
def test_a_group_starts_at_a_time(shared: Cluster) -> None:
    topic = group = "at-a-time"
    shared.create_topic(topic, PARTITIONS)

    async def scenario() -> None:
        async with aio.connect(shared.bootstrap) as client:
            async with client.producer() as producer:
                for hour in range(5):
                    for partition in range(PARTITIONS):
                        await producer.send(topic, b"%d" % hour, partition=partition, timestamp=hour * 3600.0)
            start = datetime.fromtimestamp(3 * 3600, UTC)
            async with client.consumer(topic, group=group, start=start) as consumer:
                seen = [await anext(consumer) for _ in range(2 * PARTITIONS)]
            assert sorted((record.partition, record.offset) for record in seen) == [
                (partition, offset) for partition in range(PARTITIONS) for offset in (3, 4)
            ]

    asyncio.run(scenario())
