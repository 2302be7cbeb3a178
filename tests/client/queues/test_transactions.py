"""Transactions through the Python clients and the command line, on a real node."""

import asyncio
import json
import subprocess
import sys
import uuid

import pytest

import quorumlog
from quorumlog import DeliveryFailed, Fenced, InvalidRequest, TimedOut, TransactionAborted, aio
from quorumlog.cli.main import main
from tests.harness.cluster import Cluster
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1) as started:
        yield started


def topic(client, *values, **options):
    client.topics.create(name := uuid.uuid4().hex, **{"partitions": 1} | options)
    with client.producer() as producer:
        producer.send_many(name, values)
    return name


def read(client, name, stop="latest", **options):
    with client.consumer(name, stop=stop, **options) as consumer:
        return [record.value for record in consumer]


def write(producer, name, *values, commit=True):
    with producer.transaction() as transaction:
        producer.send_many(name, values)
        if not commit:
            producer.flush()
            transaction.abort()


@pytest.fixture
def producer(client, request):
    with client.producer(transactional_id=request.node.name) as opened:
        yield opened


@pytest.mark.main_path
def test_records_and_offsets_commit_together_and_an_abort_rewinds_the_consumer(client, producer):
    source, sinks, seen = topic(client), [topic(client), topic(client)], []
    write(producer, source, b"a", b"b")
    write(producer, source, b"x", commit=False)
    write(producer, source, b"c")
    with client.consumer(source, group=source, commit="manual", stop="latest") as consumer:
        for record in consumer:
            seen.append(record.value)
            with producer.transaction(consumer) as transaction:
                for sink in sinks:
                    producer.send(sink, record.value).result()
                assert record.value not in read(client, sinks[0])
                if seen.count(record.value) == 1:
                    transaction.abort()
    assert seen == [b"a", b"a", b"b", b"b", b"c", b"c"]
    assert read(client, sinks[0]) == read(client, sinks[1]) == [b"a", b"b", b"c"]
    assert read(client, sinks[0], isolation="read_uncommitted") == seen
    assert read(client, source, stop=4) == [b"a", b"b"]
    assert [(at.offset, at.lag) for at in client.groups.describe(source).offsets] == [(6, 0)]


CRASH = """
import os, sys, quorumlog
client, name = quorumlog.connect(sys.argv[1]), sys.argv[2]
producer = client.producer(transactional_id=name)
consumer = client.consumer(name, group=name, commit="manual", session_timeout="30m")
next(consumer)
os._exit(0)
"""


def test_a_restarted_program_does_not_wait_for_its_old_session(cluster, client):
    name = topic(client, b"a")
    subprocess.run([sys.executable, "-c", CRASH, cluster.bootstrap, name], check=True)
    with cluster.connect() as own, own.consumer(name, group=name, commit="manual") as consumer:
        assert consumer.poll(timeout=0.1) == []
        with own.producer(transactional_id=name):
            assert [record.value for record in consumer.poll(timeout=60)] == [b"a"]


def test_consumers_of_one_program_do_not_pass_for_each_others_restart(cluster, client):
    def restart_keys():
        with (
            cluster.connect() as own,
            own.producer(transactional_id=name),
            own.consumer(name, group=name, commit="manual") as first,
            own.consumer(name, group=name, commit="manual") as second,
        ):
            return first._consumer._restart_key, second._consumer._restart_key

    name = topic(client)
    first, second = restart_keys()
    assert first != second
    assert restart_keys() == (first, second)


def test_asyncio_and_cancellation(cluster, client):
    sink = topic(client)

    async def run():
        async with aio.connect(cluster.bootstrap) as own, own.producer(transactional_id=sink) as producer:

            async def cancelled():
                async with producer.transaction():
                    await (await producer.send(sink, b"x"))
                    asyncio.current_task().cancel()
                    await asyncio.Event().wait()

            await asyncio.wait([asyncio.create_task(cancelled())])
            async with producer.transaction():
                await producer.send(sink, b"a")
            await producer.transaction().begin()
            await (await producer.send(sink, b"open at close"))

    asyncio.run(run())
    assert read(client, sink) == [b"a"]
    assert client.transactions.list() == []


def test_misuse_is_refused_and_leaves_nothing_visible(client, producer):
    name = topic(client)
    with pytest.raises(InvalidRequest, match="outside a transaction"):
        producer.send(name, b"x")
    with producer.transaction() as transaction:
        for option in ({"delay": 1}, {"at": 2e9}, {"expected_offset": 0}):
            with pytest.raises(InvalidRequest, match="cannot be part of a transaction"):
                producer.send(name, b"x", partition=0, **option)
        with pytest.raises(InvalidRequest, match="cannot be part of a transaction"):
            producer.prepare(name, b"x", checker="c")
        with pytest.raises(InvalidRequest, match="already has an open transaction"):
            producer.transaction().begin()
        producer.send(name, b"a")
    for end in (transaction.commit, transaction.abort):
        with pytest.raises(InvalidRequest, match="already committed"):
            end()
    with pytest.raises(InvalidRequest, match="outside a transaction"):
        producer.send_many(name, [b"x"])
    with pytest.raises(InvalidRequest, match='commit="manual"'):
        producer.transaction(client.consumer(name, group=name))
    for options, message in (
        ({}, "no transactional id"),
        ({"transactional_id": ""}, "0 characters"),
        ({"transactional_id": name, "transaction_timeout": "1h"}, "15 minutes"),
        ({"transactional_id": name, "transaction_timeout": 0}, "cannot be turned off"),
        ({"transactional_id": name, "transaction_timeout": None}, "cannot be turned off"),
    ):
        with pytest.raises(InvalidRequest, match=message), client.producer(**options) as other:
            other.transaction().begin()
    assert read(client, name, isolation="read_uncommitted") == [b"a"]


def test_a_refused_record_aborts_and_a_large_batch_is_split(client, producer):
    name = topic(client)
    write(producer, name, b"a")
    client.topics.alter(name, set={"max.message.bytes": "2000"})
    client.topics.describe(name)
    values = [b"%300d" % number for number in range(40)]
    write(producer, name, *values)
    with pytest.raises(DeliveryFailed, match="over the topic's limit"):
        write(producer, name, b"x", bytes(3000), b"y")
    write(producer, name, b"z")
    assert read(client, name) == [b"a", *values, b"z"]


def test_a_second_program_fences_the_first(client):
    name = topic(client)
    with client.producer(transactional_id=name) as old:
        (transaction := old.transaction()).begin()
        old.send(name, b"x").result()
        with client.producer(transactional_id=name) as new:
            write(new, name, b"a")
        old.send(name, b"y")
        for call in (transaction.commit, old.transaction().begin):
            with pytest.raises(Fenced, match="its own transactional id"):
                call()
    assert read(client, name) == [b"a"]


def test_a_producer_goes_on_after_a_transaction_has_timed_out(client):
    name = topic(client)
    with client.producer(transactional_id=name, transaction_timeout=2) as producer:
        (transaction := producer.transaction()).begin()
        producer.send(name, b"x").result()
        until(lambda: not client.transactions.list(), pause=0.2)
        with pytest.raises(TransactionAborted, match="timeout is 2 s"):
            transaction.commit()
        write(producer, name, b"a")
    assert read(client, name) == [b"a"]


def test_a_commit_that_succeeds_after_its_timeout_copies_nothing_twice(client, producer):
    source, sink = topic(client, b"a", b"b"), topic(client)
    write(producer, sink)

    def copy(through, **options):
        for record in consumer:
            with through.transaction(consumer, **options):
                through.send(sink, record.value)

    with client.consumer(source, group=source, commit="manual", stop="latest") as consumer:
        with pytest.raises(TimedOut) as raised:
            copy(producer, timeout=0)
        assert raised.value.outcome is quorumlog.Outcome.UNKNOWN
        with pytest.raises(quorumlog.Fatal, match="not known"), client.producer(transactional_id=sink) as other:
            copy(other)
        with pytest.raises(TransactionAborted, match="after its timeout"):
            copy(producer)
        copy(producer)
    assert read(client, sink) == [b"a", b"b"]


def test_records_of_a_partition_that_a_rebalance_took_are_not_committed(client, producer):
    source, sink = topic(client, partitions=2), topic(client)
    with producer.transaction():
        for partition in (0, 1):
            producer.send(source, b"v", partition=partition)
    options = {"group": source, "commit": "manual", "release_timeout": 0}
    with client.consumer(source, **options) as first, client.consumer(source, **options) as second:
        assert {next(first).partition for _ in range(2)} == {0, 1}
        taken = next(second).partition
        with pytest.raises(TransactionAborted, match="rebalance"), producer.transaction(first):
            producer.send_many(sink, [b"0", b"1"])
        assert next(first).partition == 1 - taken
        with producer.transaction(first):
            producer.send(sink, b"kept")
    assert read(client, sink) == [b"kept"]


def test_a_queue_delivers_committed_messages_only(client, producer):
    client.queues.create(name := uuid.uuid4().hex)
    write(producer, name, b"x", commit=False)
    with producer.transaction():
        producer.send(name, b"a").result()
        assert client.queues.peek(name) == []
    with client.worker(name) as worker:
        job = next(iter(worker))
        job.ack()
    assert job.value == b"a"
    assert client.queues.peek(name) == []


def test_a_conditional_append_conflicts_with_open_and_committed_records_only(client, producer):
    name = topic(client)
    with client.producer() as plain:
        with producer.transaction():
            producer.send(name, b"a").result()
            with pytest.raises(quorumlog.OffsetConflict):
                plain.send(name, b"x", expected_offset=0)
        write(producer, name, b"x", commit=False)
        for wrong in (0, 5):
            with pytest.raises(quorumlog.OffsetConflict):
                plain.send(name, b"x", expected_offset=wrong)
        assert plain.send(name, b"b", expected_offset=client.offsets(name)[0]).result().offset == 4
    assert read(client, name) == [b"a", b"b"]


def test_a_conditional_append_waits_for_its_topic(cluster):
    async def run(name):
        async with aio.connect(cluster.bootstrap) as own, own.producer(wait_for_topics=True) as producer:
            sending = asyncio.create_task(producer.send(name, b"a", expected_offset=0))
            await asyncio.wait([sending], timeout=0.5)
            await own.topics.create(name, partitions=1)
            return await (await sending)

    assert asyncio.run(run(uuid.uuid4().hex)).offset == 0


def test_the_command_line_lists_and_aborts(cluster, client, capfd):
    def run(*words, code=0):
        assert main([*words, "-b", cluster.bootstrap]) == code
        return "".join(capfd.readouterr())

    name, identity = topic(client), "billing\x1b[2J"
    with client.producer(transactional_id=identity) as producer:
        (transaction := producer.transaction()).begin()
        producer.send(name, b"x").result()
        (listed,) = json.loads(run("transaction", "list", "--output", "json"))
        assert (listed["state"], listed["partitions"]) == ("open", [{"topic": name, "partition": 0}])
        assert "x\n" in run("consume", name, "--until", "end", "--isolation", "read_uncommitted")
        printed = run("transaction", "list") + run("transaction", "abort", identity)
        assert f"{name}[0]" in printed
        assert "\x1b" not in printed
        assert "no open transaction" in run("transaction", "abort", identity, code=1)
        with pytest.raises(Fenced):
            transaction.commit()
    assert read(client, name) == []


def test_a_transaction_keeps_its_producer_open(cluster, client, name):
    async def main():
        async with quorumlog.aio.connect(cluster.bootstrap) as other:
            transaction = other.producer(transactional_id=name).transaction()
            async with transaction:
                await other.topics.list()
            return transaction._state

    with client.producer(transactional_id=name).transaction() as blocking:
        client.topics.list()
    assert blocking._wrapped._state == asyncio.run(main()) == "committed"
