"""Transactions through Kafka clients."""

import asyncio
from contextlib import closing

import aiokafka
import confluent_kafka as ck
import kafka
import pytest

from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.batches import batch_of, produce
from tests.node.listeners.kafka.cluster import fresh
from tests.node.listeners.kafka.wire import call

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def transactional(cluster, name=None, **more):
    producer = cluster.producer(transactional_id=name or fresh("txn"), **more)
    producer.init_transactions(WAIT)
    return producer


def begin(producer, topic, *values):
    producer.list_topics(topic, WAIT)
    producer.begin_transaction()
    for value in values:
        producer.produce(topic, value, partition=0)
    assert producer.flush(WAIT) == 0


def read(cluster, topic, **more):
    return [(message.offset(), message.value()) for message in cluster.read(topic, **more)]


@pytest.mark.main_path
def test_every_client_reads_committed_records_only(cluster):
    topic, producer = cluster.topic(), transactional(cluster)
    begin(producer, topic, b"a", b"b")
    producer.commit_transaction(WAIT)
    begin(producer, topic, b"x", b"y")
    producer.abort_transaction(WAIT)
    with cluster.native.producer(transactional_id=fresh()) as native, native.transaction():
        native.send(topic, b"c")

    committed = [(0, b"a"), (1, b"b"), (6, b"c")]
    assert read(cluster, topic) == committed
    assert read(cluster, topic, offset=4) == committed[2:]
    assert read(cluster, topic, isolation_level="read_uncommitted") == sorted([*committed, (3, b"x"), (4, b"y")])
    with cluster.native.consumer(topic, stop="latest") as consumer:
        assert [(record.offset, record.value) for record in consumer] == committed
    options = {"isolation_level": "read_committed", "auto_offset_reset": "earliest", "consumer_timeout_ms": 30_000}
    with closing(kafka.KafkaConsumer(topic, bootstrap_servers=cluster.kafka, **options)) as consumer:
        assert [next(consumer).offset for _ in committed] == [0, 1, 6]


def test_an_open_transaction_holds_readers_back_until_a_new_instance_fences_it(cluster):
    topic, name = cluster.topic(), fresh("txn")
    old = transactional(cluster, name)
    cluster.send(topic, [b"before"])
    begin(old, topic, b"zombie")
    cluster.send(topic, [b"behind"])
    assert read(cluster, topic) == [(0, b"before")]
    with closing(cluster.consumer(fetch_wait_max_ms=50_000)) as waiting:
        assert waiting.get_watermark_offsets(ck.TopicPartition(topic, 0), WAIT) == (0, 1)
        waiting.assign([ck.TopicPartition(topic, 0, 1)])
        assert waiting.poll(0.3) is None
        new = transactional(cluster, name)
        assert waiting.poll(WAIT).value() == b"behind"
    with pytest.raises(ck.KafkaException, match="_FENCED"):
        old.commit_transaction(WAIT)
    begin(new, topic, b"successor")
    new.commit_transaction(WAIT)
    assert read(cluster, topic, offset=3) == [(4, b"successor")]


def test_a_timeout_aborts(cluster):
    topic, producer = cluster.topic(), transactional(cluster, transaction_timeout_ms=3000)
    begin(producer, topic, b"forgotten")
    cluster.send(topic, [b"behind"])
    assert until(lambda: [value for _, value in read(cluster, topic)], pause=0.5) == [b"behind"]
    with pytest.raises(ck.KafkaException):
        producer.commit_transaction(WAIT)
    with pytest.raises(ck.KafkaException, match="INVALID_TRANSACTION_TIMEOUT"):
        transactional(cluster, transaction_timeout_ms=2_000_000_000)


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_offsets_take_effect_with_the_commit(cluster, protocol):
    topic, group, producer = cluster.topic(), fresh("group"), transactional(cluster)
    cluster.send(topic, [b"v"] * 4)
    with closing(cluster.consumer(group, group_protocol=protocol)) as member:
        member.subscribe([topic])
        assert len(member.consume(4, WAIT)) == 4
        identity = member.consumer_group_metadata()
        for offset, commit, before, after in ((2, True, None, 2), (4, False, 2, 2), (4, True, 2, 4)):
            producer.begin_transaction()
            producer.send_offsets_to_transaction([ck.TopicPartition(topic, 0, offset)], identity, WAIT)
            assert cluster.native.groups.describe(group).offsets[0].offset == before
            if not commit:
                with pytest.raises(ck.KafkaException):  # it asks for a stable offset, and retries
                    member.committed([ck.TopicPartition(topic, 0)], 0.3)
            (producer.commit_transaction if commit else producer.abort_transaction)(WAIT)
            assert member.committed([ck.TopicPartition(topic, 0)], WAIT)[0].offset == after
    producer.begin_transaction()
    with pytest.raises(ck.KafkaException, match="UNKNOWN_MEMBER_ID"):
        producer.send_offsets_to_transaction([ck.TopicPartition(topic, 0, 1)], identity, WAIT)
    producer.abort_transaction(WAIT)


def test_aiokafka(cluster):
    topic, group, servers = cluster.topic(), fresh("group"), {"bootstrap_servers": cluster.kafka}

    async def run():
        async with aiokafka.AIOKafkaProducer(transactional_id=fresh("txn"), **servers) as producer:
            await producer.begin_transaction()
            await producer.send_and_wait(topic, b"x")
            await producer.abort_transaction()
            async with producer.transaction():
                await producer.send_and_wait(topic, b"a")
                await producer.send_offsets_to_transaction({aiokafka.TopicPartition(topic, 0): 1}, group)
        options = {"isolation_level": "read_committed", "auto_offset_reset": "earliest"}
        async with aiokafka.AIOKafkaConsumer(topic, **options, **servers) as consumer:
            return (await consumer.getone()).value

    assert asyncio.run(run()) == b"a"
    assert cluster.native.groups.describe(group).offsets[0].offset == 1


def test_a_transactional_batch_outside_a_transaction_is_refused(cluster):
    topic = cluster.topic()
    with cluster.wire(topic) as wire:
        assert produce(wire, topic, batch_of(producer=(7, 0, 0), attributes=0x10)) == (48, -1)
        assert produce(wire, topic, batch_of()) == (0, 0)


def test_a_client_can_add_partitions_with_a_version_that_is_meant_for_brokers(cluster):
    def add(**more):
        return call(cluster, node_id, "AddPartitionsToTxn", 4, transactions=[transaction | more])

    topic, name = cluster.topic(), fresh("id")
    transactional(cluster, name)
    ((node_id, described),) = (
        (one, row)
        for one in cluster.addresses
        for row in call(cluster, one, "DescribeTransactions", 0, transactional_ids=[name])["transaction_states"]
        if not row["error_code"]
    )
    transaction = {key: described[key] for key in ("transactional_id", "producer_id", "producer_epoch")}
    transaction["topics"] = [{"name": topic, "partitions": [0]}]
    assert add(verify_only=True)["error_code"]
    (result,) = add()["results_by_transaction"]
    assert result["topic_results"][0]["results_by_partition"] == [{"partition_index": 0, "partition_error_code": 0}]
    (row,) = call(cluster, node_id, "DescribeTransactions", 0, transactional_ids=[name])["transaction_states"]
    assert row["topics"] == [{"topic": topic, "partitions": [0]}]


def test_admin_clients_see_a_transaction_and_its_producer(cluster):
    def ask_all(api, version, **fields):
        answers = (call(cluster, node_id, api, version, **fields) for node_id in cluster.addresses)
        return [row for answer in answers for row in answer["transaction_states"] if not row.get("error_code")]

    def listed(**filters):
        return ask_all("ListTransactions", 2, transactional_id_pattern=f"{name[:-1]}.", **filters)

    def producers(node_id):
        response = call(cluster, node_id, "DescribeProducers", 0, topics=[{"name": topic, "partition_indexes": [0]}])
        rows = response["topics"][0]["partitions"][0]["active_producers"]
        return [(one["producer_id"], one["last_sequence"], one["current_txn_start_offset"]) for one in rows]

    def all_replicas_show(first_open_offset):
        return all(producers(one) == [(described["producer_id"], 0, first_open_offset)] for one in cluster.addresses)

    topic, name = cluster.topic(), fresh("id")
    producer = cluster.producer(transactional_id=name)
    producer.init_transactions(WAIT)
    producer.begin_transaction()
    producer.produce(topic, b"v")
    producer.flush(WAIT)
    described = until(lambda: ask_all("DescribeTransactions", 0, transactional_ids=[name, "unknown"]))[0]
    assert (described["transaction_state"], described["topics"]) == ("Ongoing", [{"topic": topic, "partitions": [0]}])
    assert until(listed)[0]["producer_id"] == described["producer_id"]
    assert listed(duration_filter=10**7) == listed(producer_id_filters=[0]) == listed(state_filters=["Dead"]) == []
    until(lambda: all_replicas_show(0))
    producer.commit_transaction(WAIT)
    until(lambda: listed(state_filters=["CompleteCommit"]))
    until(lambda: all_replicas_show(-1))
