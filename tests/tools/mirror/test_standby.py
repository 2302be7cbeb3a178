"""A standby of another quorumlog cluster: drills, the proof before a promotion, and gaps."""

import asyncio
import re
from concurrent.futures import ThreadPoolExecutor
from itertools import islice, product
from unittest.mock import AsyncMock

import grpc
import pika
import pytest
from aiokafka.record.memory_records import MemoryRecords

from quorumlog import aio
from quorumlog.cli.main import main
from quorumlog.errors import TimedOut
from quorumlog.node.metadata.mirrors import in_effect
from quorumlog.proto.internal_pb2 import UpdateMirror
from quorumlog.proto.mirror_pb2 import DescribeMirrorRequest
from quorumlog.proto.mirror_pb2_grpc import MirrorStub
from quorumlog.tools.mirror import kafka_wire, promote
from quorumlog.tools.mirror.kafka_source import KafkaSource
from quorumlog.tools.mirror.native_source import NativeSource
from quorumlog.tools.mirror.properties import KafkaLogin
from quorumlog.tools.mirror.run import MirrorRun
from quorumlog.tools.mirror.source import Commit, MirrorError, SourceReplaced
from quorumlog.tools.mirror.target import Target
from quorumlog.tools.mirror.topics import Options, TopicCopier
from tests.harness.streams import consuming
from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.cluster import KafkaCluster, fresh
from tests.node.listeners.kafka.records import content, transact
from tests.tools.mirror.mirrors import Mirror

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def east():
    with KafkaCluster(1) as started:
        yield started


@pytest.fixture(scope="module")
def west():
    with KafkaCluster(1) as started:
        yield started


@pytest.fixture
def mirror_into(capsys, tmp_path, monkeypatch):
    monkeypatch.setattr(promote, "QUIET_SECONDS", 0.1)
    made = []

    def make(cluster):
        made.append(Mirror(cluster, capsys, tmp_path))
        return made[-1]

    yield make
    for mirror in (one for one in made if one.process):
        mirror.kill()
        print(log := mirror.log.read_text())
        assert "Traceback" not in log


def cli(cluster, *words):
    return main([*map(str, words), "-b", cluster.bootstrap])


def work(cluster, queue, count):
    with cluster.native.worker(queue, prefetch=1) as worker:
        return [(job.value, job.ack())[0] for job in islice(worker, count)]


def test_the_drill_twice_and_a_failback(east, west, mirror_into, tmp_path, capsys):
    mirror, orders, folder = mirror_into(west), east.topic(2), tmp_path / "backup"
    words = "--from", east.bootstrap, "--topics", orders
    east.native.queues.create("emails")
    east.native.queues.create("packing", topic=orders)
    with pika.BlockingConnection(pika.URLParameters(east.amqp_urls[0])) as connection:
        (channel := connection.channel()).exchange_declare("shop", durable=True)
        channel.queue_declare("celery", durable=True)
        channel.queue_bind("celery", "shop", "task")

    def assert_same_records():
        for partition in 0, 1:
            assert content(west, orders, partition) == content(east, orders, partition)

    for drill in 1, 2:
        values = [b"%d-%d" % (drill, n) for n in range(4)]
        east.send(orders, [{"key": value, "value": value, "headers": [("h", value)]} for value in values])
        east.send("emails", values)
        east.native.groups.reset("billing", orders, to={0: drill})
        assert work(east, "emails", 1) == work(east, "packing", 1) == values[:1]
        assert cli(east, "backup", "create", folder) == 0
        mirror.start(*words)
        mirror.await_status(orders, state="following", lag=0)

        mirror("promote")
        assert "unknown" in mirror("status").splitlines()[1].split(), "a lag of 0 would pass for a working standby"
        assert cli(west, "backup", "restore", folder, "--queues") == 0
        assert re.search(r"'packing'.*\b3\b", capsys.readouterr().err), "how many jobs it may repeat"
        assert_same_records()
        assert [one.offset for one in west.native.groups.describe("billing").offsets] == [drill, None]
        west.send(orders, [b"only in the drill"])
        west.native.groups.reset("billing", orders, to={0: 5})
        assert work(west, "emails", 3) == values[1:]
        assert work(west, "packing", 4) == [*values[1:], b"only in the drill"]
        with pika.BlockingConnection(pika.URLParameters(west.amqp_urls[0])) as connection:
            (channel := connection.channel()).confirm_delivery()
            channel.basic_publish("shop", "task", b"routed", mandatory=True)
        assert cli(west, "backup", "restore", folder, "--queues") == 1

        east.send(orders, [b"after the drill"] * 2, 1)
        work(east, "emails", 3), work(east, "packing", 5)
        mirror.process.wait(WAIT)
        for said in mirror("run", *words, code=1), mirror("status", code=1), mirror("promote", code=1):
            assert "topic delete" in said
        assert mirror.status(orders)["lag"] == 2
        west.native.topics.delete(orders)
        for queue in "emails", "emails.dead", "packing.dead", "celery":
            west.native.queues.delete(queue)

    mirror.start(*words)
    mirror.await_status(orders, state="following", lag=0)
    mirror.process.terminate()
    assert mirror.process.wait(WAIT) == 0
    assert (mirror.status(orders)["state"], cli(west, "doctor")) == ("stalled", 1)
    assert mirror.status(orders)["problem_codes"] == ["RUN_STOPPED"]
    mirror("promote", "--force")
    west.send(orders, [b"after the failover"])
    back, back_words = mirror_into(east), ("--from", west.bootstrap, "--topics", orders)
    assert "topic delete" in back("run", *back_words, code=1)
    east.native.topics.delete(orders)
    back.start(*back_words)
    back.await_status(orders, state="following")
    back("promote")
    back.kill()
    assert "topic delete" in mirror("run", *words, code=1)
    mirror("status", code=1)
    west.native.topics.delete(orders)
    mirror.start(*words)
    mirror.await_status(orders, state="following", lag=0)
    assert_same_records()
    assert [len(content(west, orders, partition)) for partition in (0, 1)] == [9, 4]


@pytest.mark.sweep(quick=0)
def test_an_interrupted_promote_is_reported_and_can_be_finished_or_undone(east, west, mirror_into, monkeypatch):
    async def only_the_first_partitions(partitions, promote_partition):
        for one in partitions[::2]:
            await promote_partition(one)
        raise MirrorError("interrupted")

    mirror, idle, growing = mirror_into(west), east.topic(2), east.topic(2)
    east.send(growing, [b"v"], 1)
    mirror.start("--from", east.bootstrap, "--topics", f"{idle},{growing}")
    for topic in idle, growing:
        mirror.await_status(topic, state="following", lag=0)
    with monkeypatch.context() as patch:
        patch.setattr(promote, "for_each", only_the_first_partitions)
        mirror("promote", code=1)
    assert mirror.status(idle)["state"] == "stalled"
    mirror("promote", idle)
    west.send(idle, [b"v"], 1)

    east.send(growing, [b"after the interruption"], 0)
    until(lambda: "delete the topic" in mirror("status", code=1), "run names the way back", 0.3)
    for cluster, offset in (east, 0), (west, 1):
        cluster.native.groups.reset("skipping", growing, to={1: offset})
    said = mirror("promote", code=1)
    assert all(part in said for part in ("unfinished", "delete the topic", "'skipping'"))
    assert "delete the topic" in mirror.log.read_text()
    west.native.topics.delete(growing)
    mirror.await_status(growing, state="following", lag=0)
    assert content(west, growing, 0) == content(east, growing, 0) != []


def test_a_config_that_deletes_copied_records_needs_confirming(east, west, mirror_into):
    mirror = mirror_into(west)
    topics = [east.topic(), east.topic(cleanup_policy="compact")]
    for topic in topics:
        east.send(topic, [{"key": b"%d" % n, "value": b"v"} for n in range(5)])
    words = "--from", east.bootstrap, "--topics", ",".join(topics)
    uncompacted = *words, "-c", "cleanup.policy=delete"
    mirror.start(*uncompacted)
    for topic in topics:
        mirror.await_status(topic, lag=0)
    mirror.kill()

    assert "--confirm" not in mirror("run", *uncompacted, "-c", "retention.ms=30d", "--dry-run")
    assert "--confirm 5-" in mirror("run", *words, code=1), "the source's compaction would apply"
    assert "retention.ms" in mirror("run", *uncompacted, "-c", "retention.ms=soon", "--dry-run", code=1)
    slip = *uncompacted, "-c", "retention.ms=30"
    (code,) = re.findall(r"--confirm (10-\w+)", mirror("run", *slip, "--dry-run"))
    assert code in mirror("run", *slip, code=1)
    assert [len(west.read(topic)) for topic in topics] == [5, 5]
    mirror.start(*slip, "--confirm", code)
    for topic in topics:
        until(lambda topic=topic: west.native.topics.describe(topic).configs.get("retention.ms") == "30")


@pytest.mark.parametrize(
    ("at_source", "own", "first", "second"),
    [
        ({"cleanup.policy": "compact"}, {}, {"cleanup.policy": "delete"}, {}),
        ({}, {"retention.ms": "-1", "retention.bytes": "-1"}, {}, {"retention.ms": "30"}),
        ({"cleanup.policy": "compact", "delete.retention.ms": "1"}, {"delete.retention.ms": "30d"}, {}, {}),
    ],
    ids=["a dropped config", "a config behind an own one", "the source's value behind an own one"],
)
def test_a_change_that_the_start_could_not_preview_waits_if_it_would_delete(east, west, at_source, own, first, second):
    topic = east.topic(**{name.replace(".", "_"): value for name, value in at_source.items()})
    east.send(topic, [{"key": b"%d" % n, "value": b"v"} for n in range(5)])

    async def restart():
        async with aio.connect(east.bootstrap) as there, aio.connect(west.bootstrap) as here:
            source, target = NativeSource(east.bootstrap, there._cluster, WAIT), Target(here._cluster, topic, WAIT)

            async def run_until(configs, is_done):
                """Ask for reports, as `promote` does, so that the rounds come sooner."""
                options = Options(lambda name: name == topic, lambda _: False, 0, configs)
                running = asyncio.create_task(MirrorRun(source, target, options, print, lambda *_: None).run())
                while not (copies := (await target.describe()).topics) or not is_done(copies[0].mirror.report):
                    await target.update([UpdateMirror.Topic(topic_id=one.topic_id, ask=True) for one in copies])
                    await asyncio.sleep(0.1)
                running.cancel()
                await asyncio.wait([running])
                return copies[0]

            async def one_round(configs):
                (copy,) = (await target.describe()).topics
                return await run_until(configs, lambda report: report.answers > copy.mirror.asked)

            await run_until(first, lambda report: sum(report.copied_ends) == 5)
            if own:
                await here.topics.alter(topic, set=own)
            with pytest.MonkeyPatch.context() as patch:
                if not own:
                    patch.setattr(source, "topics", AsyncMock(return_value={}))  # as when an ACL hides the topic
                before = await one_round(second)
            if own:
                await here.topics.alter(topic, reset=list(own)[:1])
            return before, await one_round(second)

    before, after = asyncio.run(restart())
    west.native.topics.delete(topic)
    assert after.configs == before.configs
    assert next(iter(own or first)) in after.mirror.report.problems[0]
    assert list(after.mirror.report.details.source_starts) == [0] * ("retention.bytes" in own)


def test_the_sources_retention_stays_suspended_while_a_config_cannot_be_set(east, west, mirror_into):
    mirror = mirror_into(west)
    topic = east.topic(retention_ms="3600000")
    words = "--from", east.bootstrap, "--topics", topic
    mirror.start(*words)
    mirror.await_status(topic, lag=0)
    mirror.kill()

    mirror.start(*words, "-c", "retention.ms=-1", "-c", "max.mesage.bytes=1000")
    until(lambda: "max.mesage.bytes" in str(mirror.status(topic)), "the refusal is reported", 0.3)
    stub = MirrorStub(west.processes[0].channel)
    (copy,) = (one for one in stub.DescribeMirror(DescribeMirrorRequest()).topics if one.name == topic)
    assert in_effect(copy.configs, copy.mirror)["retention.ms"] == "-1"


def test_a_failed_round_does_not_bring_back_a_config_that_was_left_out(east, west):
    topic = east.topic(retention_ms="3600000")

    class SilentOnceAltered(Target):
        async def describe(self, **options):
            response = await super().describe(**options)
            if response.topics[0].configs["retention.ms"] != "-1":
                raise TimedOut("no answer")
            return response

    def options(configs):
        return Options(lambda name: name == topic, lambda _: False, 0, configs)

    async def restart_without_config():
        async with aio.connect(east.bootstrap) as there, aio.connect(west.bootstrap) as here:
            source, target = NativeSource(east.bootstrap, there._cluster, WAIT), Target(here._cluster, topic, WAIT)
            await TopicCopier(source, target, options({"retention.ms": "-1"})).copy({})
            notes = asyncio.Queue()
            silent = SilentOnceAltered(here._cluster, topic, WAIT)
            run = MirrorRun(source, silent, options({}), notes.put_nowait, lambda *_: None)
            running = asyncio.create_task(run.run())
            assert "no answer" in await asyncio.wait_for(notes.get(), WAIT)
            running.cancel()
            await asyncio.wait([running])
            return (await target.describe()).topics

    (copy,) = asyncio.run(restart_without_config())
    west.native.topics.delete(topic)
    assert copy.configs["retention.ms"] == "3600000"
    assert in_effect(copy.configs, copy.mirror)["retention.ms"] == "-1"


@pytest.mark.parametrize("paused_at", ["update", "alter"])
def test_a_second_run_without_the_config_does_not_put_the_sources_retention_into_effect(east, west, paused_at):
    """Each run's step is decided before the other's, and arrives after it."""
    topic = east.topic(retention_ms="3600000")
    paused, resumed, changed = asyncio.Event(), asyncio.Event(), asyncio.Event()
    in_force = []

    class Watched(Target):
        async def change(self, request):
            try:
                return await super().change(request)
            finally:
                (copy,) = (await self.describe()).topics
                in_force.append(in_effect(copy.configs, copy.mirror)["retention.ms"])
                changed.set()

    class Slow(Watched):
        async def change(self, request):
            if request.HasField(paused_at):
                paused.set()
                await resumed.wait()
            return await super().change(request)

    async def overlap():
        async with aio.connect(east.bootstrap) as there, aio.connect(west.bootstrap) as here:
            source = NativeSource(east.bootstrap, there._cluster, WAIT)

            def start(kind, configs):
                options = Options(lambda name: name == topic, lambda _: False, 0, configs)
                run = MirrorRun(source, kind(here._cluster, topic, WAIT), options, print, lambda *_: None)
                return asyncio.create_task(run.run())

            async def changes(count):
                for _ in range(count):
                    changed.clear()
                    await changed.wait()

            async def stop(running):
                running.cancel()
                await asyncio.wait([running])

            month = {"retention.ms": "30d"}
            first = start(Watched, month)
            await changes(2)
            await stop(first)
            east.send(topic, [b"so that there is something to report"])
            slow = start(Slow, month if paused_at == "update" else {})
            await paused.wait()
            other = start(Watched, {} if paused_at == "update" else month)
            await changes(3)
            await stop(other)
            resumed.set()
            await changes(1)
            await stop(slow)

    asyncio.run(asyncio.wait_for(overlap(), WAIT))
    west.native.topics.delete(topic)
    assert set(in_force) == {"-1", "2592000000"}


def test_a_config_is_set_again_after_another_run_has_undone_it(east, west):
    topic = east.topic(retention_ms="3600000")

    async def take_turns():
        async with aio.connect(east.bootstrap) as there, aio.connect(west.bootstrap) as here:
            source, target = NativeSource(east.bootstrap, there._cluster, WAIT), Target(here._cluster, topic, WAIT)
            old, new = (
                TopicCopier(source, target, Options(lambda name: name == topic, lambda _: False, 0, configs))
                for configs in ({}, {"retention.ms": "30d"})
            )
            for copier in old, new, old, new:
                await copier.copy({one.name: one for one in (await target.describe()).topics})
            return (await target.describe()).topics

    (copy,) = asyncio.run(take_turns())
    west.native.topics.delete(topic)
    assert copy.configs["retention.ms"] == "2592000000"


def test_promote_names_what_would_be_skipped_and_run_sees_later_growth(east, west, mirror_into):
    mirror, read, trimmed, old = mirror_into(west), east.topic(), east.topic(), east.topic()
    for topic in read, trimmed, old:
        east.send(topic, [b"v"] * 10)
    for group, topic in ("rehearsed", read), ("repeating", read), ("slow", old):
        east.native.groups.reset(group, topic, to={0: 2})
    east.native.queues.create(fresh(), topic=old)  # keeps expired records, as Kafka's newest segment does
    east.native.topics.alter(old, set={"retention.ms": 1})
    mirror.start("--from", f"kafka://{east.kafka}", "--topics", f"{read},{trimmed},{old}")
    for topic in read, trimmed, old:
        mirror.await_status(topic, lag=0)
    west.native.groups.reset("rehearsed", read, to={0: 10})
    west.native.groups.reset("repeating", read, to={0: 1})
    west.native.topics.delete_records(trimmed, before={0: 4})

    said = mirror("promote", code=1)
    assert all(word in said for word in ("'rehearsed'", "'repeating'", "'slow'", trimmed)), said
    mirror("forget", code=1)
    west.native.groups.delete("rehearsed")
    west.native.topics.alter(old, set={"retention.ms": -1})
    assert "'repeating'" in mirror("promote", read, old, "--dry-run")
    assert west.native.groups.describe("rehearsed").offsets[0].offset == 2
    assert (mirror.status(old)["state"], len(west.read(old))) == ("following", 10)

    assert "offset 4" in mirror("promote", trimmed, "--force")
    east.send(trimmed, [b"late"])
    mirror.await_status(trimmed, diverged=True, lag=1)
    mirror("forget", trimmed, "--dry-run")
    assert "--exclude" in mirror("forget", trimmed)
    assert not mirror.status(trimmed)
    mirror("promote", "--force")
    mirror("forget")
    assert mirror.process.wait(WAIT) == 0, "a supervisor would restart it for ever"


def read_raw(wire, topic, version, offset, end, size_bytes):
    """Like kafka-python 2.0: it delivers markers, and before Fetch 11 it needs a record in each response."""
    offsets = []
    while offset < end:
        partitions = [{"partition": 0, "fetch_offset": offset, "partition_max_bytes": size_bytes}]
        response = wire.call(
            "Fetch", version, max_bytes=size_bytes, topics=[{"topic": topic, "partitions": partitions}]
        )
        records, before = MemoryRecords(bytes(response["responses"][0]["partitions"][0]["records"])), offset
        while records.has_next():
            batch = records.next_batch()
            assert batch.validate_crc()
            found = [record.offset for record in batch]
            assert found or version >= 11
            assert not batch.attributes & 7 or found[-1] >= offset, "kafka-go would fetch it again and again"
            offsets += [one for one in found if one >= offset]
            offset = batch.next_offset
        assert offset > before
    return offsets


def test_kafka_readers_pass_gaps_without_markers(east, west, mirror_into):
    mirror, kafka, native = mirror_into(west), east.topic(), east.topic()
    transact(east, kafka, False, True, False, True, False, compression_type="gzip")
    with east.native.producer(transactional_id=fresh()) as producer:
        for _ in range(2):
            with producer.transaction():
                producer.send_many(native, [b"v"] * 3)
    mirror.start("--from", east.bootstrap, "--topics", f"{kafka},{native}")
    for topic, end, expected in (kafka, 20, [4, 5, 6, 12, 13, 14]), (native, 8, [0, 1, 2, 4, 5, 6]):
        mirror.await_status(topic, partitions=[{"partition": 0, "source_end": end, "copied_end": end}])
        with west.wire(topic) as wire:
            for version, start, size_bytes in product((4, 11), range(end), (1, 1 << 20)):
                assert read_raw(wire, topic, version, start, end, size_bytes) == [n for n in expected if n >= start]
        assert [one.offset() for one in west.read(topic)] == expected
        assert west.read(topic, offset=end - 1) == []


@pytest.mark.sweep(quick=0)
def test_commits_of_many_groups_take_few_round_trips(east, west, mirror_into, monkeypatch):
    east.send(topic := east.topic(), [b"v"] * 60)
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda n: east.native.groups.reset(f"many-{n}", topic, to={0: n}), range(60)))
    trips, ask_all = [], kafka_wire.Brokers.ask_all
    monkeypatch.setattr(kafka_wire.Brokers, "ask_all", lambda *given: trips.append(1) or ask_all(*given))

    async def read():
        source = KafkaSource([east.kafka], KafkaLogin(), WAIT)
        try:
            await source.topics()
            return await source.commits([topic], lambda group: group.startswith("many-"))
        finally:
            await source.close()

    for version in 8, 99:  # a broker that lacks the version is asked as one before Kafka 3.0
        monkeypatch.setattr(kafka_wire.GroupOffsets, "API_VERSION", version)
        trips.clear()
        assert asyncio.run(read()) == {f"many-{n}": {(topic, 0): Commit(n, "")} for n in range(60)}
        assert len(trips) <= 4

    (mirror := mirror_into(west)).start("--from", east.bootstrap, "--topics", topic)
    mirror.await_status(topic, lag=0, groups=60, state="following")
    assert [west.native.groups.describe(f"many-{n}").offsets[0].offset for n in range(60)] == list(range(60))


def test_the_warning_of_missed_tombstones_survives_a_round_that_does_not_finish(east, west, mirror_into, monkeypatch):
    mirror, topic = mirror_into(west), east.topic(cleanup_policy="compact", delete_retention_ms=1)
    words = "--from", f"kafka://{east.kafka}", "--topics", topic
    mirror.start(*words)
    mirror.await_status(topic, state="following", lag=0, warnings=[])
    mirror.kill()
    east.send(topic, [{"key": "deleted", "value": None}])

    async def fail(*_):
        raise SourceReplaced(east.bootstrap, "new", "old")  # ends the run between the commits and the report

    monkeypatch.setattr("quorumlog.tools.mirror.tombstones.DELAY_MS_MIN", 0)
    monkeypatch.setattr("quorumlog.tools.mirror.run.ROUND_SECONDS", 0)
    monkeypatch.setattr("quorumlog.tools.mirror.run.Comparison.read_starts", fail)
    mirror("run", *words, code=1)
    assert "delete.retention.ms" in "".join(mirror.status(topic)["warnings"])


def test_a_failed_batch_of_commits_counts_all_its_groups(east, west, mirror_into, monkeypatch):
    mirror, topic = mirror_into(west), east.topic()
    for number in range(40):
        east.native.groups.reset(f"{topic}-{number}", topic, to={0: 0})
    problems = []

    async def refuse(*_):
        raise MirrorError("refused")

    async def end(_, report, *args, **kwargs):
        problems.extend(report.problems)
        raise SourceReplaced(east.bootstrap, "new", "old")  # ends the run

    monkeypatch.setattr("quorumlog.tools.mirror.target.Target.commit", refuse)
    monkeypatch.setattr("quorumlog.tools.mirror.run.Comparison.fill", end)
    mirror("run", "--from", east.bootstrap, "--topics", topic, code=1)
    assert " 37 " in "".join(problems)


@pytest.mark.sweep(quick=0)
def test_a_restore_makes_a_mirrored_topic_a_stream_again_but_no_other_topic(east, west, mirror_into, tmp_path):
    for cluster in east, west:
        for topic in cluster.native.topics.list():
            cluster.native.topics.delete(topic.name, if_exists=True)
    mirror, copied, unrelated = mirror_into(west), fresh(), west.topic()
    for name in copied, unrelated:
        east.native.amqp.declare_queue(name, arguments={"x-queue-type": "stream"})
        east.native.amqp.bind("amq.fanout", name)
    assert cli(east, "backup", "create", tmp_path / "backup") == 0
    east.native.amqp.publish("amq.fanout", "", b"east")
    mirror.start("--from", east.bootstrap, "--topics", copied)
    mirror.await_status(copied, state="following", lag=0)
    mirror("promote")
    assert cli(west, "backup", "restore", tmp_path / "backup", "--queues") == 0
    west.native.amqp.publish("amq.fanout", "", b"west")
    assert [(one.name, one.ready) for one in west.native.activity.queues()] == [(copied, 2)]


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("onto_mirror", [False, True])
def test_a_restore_leaves_temporary_groups_out(mirror_into, tmp_path, onto_mirror):
    with KafkaCluster(1) as source, KafkaCluster(1) as target:
        topic = source.topic(1)
        source.send(topic, [b"v"])
        with (
            grpc.insecure_channel(source.bootstrap) as channel,
            consuming(channel, topic=topic, group="lasting") as lasting,
            consuming(channel, topic=topic, group="process-7", temporary=True) as temporary,
        ):
            assert lasting.take(1)
            assert temporary.take(1)
            assert cli(source, "backup", "create", tmp_path / "backup") == 0
        if onto_mirror:
            mirror = mirror_into(target)
            mirror.start("--from", source.bootstrap, "--topics", topic)
            mirror.await_status(topic, state="following", lag=0)
            mirror("promote")
            mirror.process.wait(WAIT)
        assert cli(target, "backup", "restore", tmp_path / "backup", *(["--queues"] if onto_mirror else [])) == 0
        assert [queue.group for queue in target.native.queues.list()] == ["lasting"]
        with (
            grpc.insecure_channel(target.bootstrap) as channel,
            consuming(channel, topic=topic, group="lasting") as read,
        ):
            assert read.take(1)[0].message.value == b"v"
