"""Kafka's admin APIs for topics, configs and the cluster."""

import asyncio
from contextlib import closing

import confluent_kafka as ck
import kafka
import pytest
from aiokafka import admin as aio_admin
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, NewPartitions, NewTopic, OffsetSpec

from quorumlog.node.listeners.kafka.errors import Code
from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.cluster import fresh
from tests.node.listeners.kafka.wire import Wire, call

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def one(futures):
    (future,) = futures.values()
    return future.result(WAIT)


def error_of(futures):
    with pytest.raises(ck.KafkaException) as raised:
        one(futures)
    return raised.value.args[0]


def replicas_of(cluster, name):
    return [list(partition.replicas) for partition in cluster.native.topics.describe(name).partitions]


def exists(cluster, name):
    return name in [topic.name for topic in cluster.native.topics.list()]


@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        ({"topic": "no spaces"}, Code.INVALID_TOPIC_EXCEPTION, "no spaces"),
        ({"num_partitions": 5000}, Code.INVALID_PARTITIONS, "1024"),
        ({"replication_factor": 99}, Code.INVALID_REPLICATION_FACTOR, "3 nodes"),
        ({"replica_assignment": [[1, 9]]}, Code.INVALID_REPLICA_ASSIGNMENT, "[1, 9]"),
        ({"replica_assignment": [[1, 1]]}, Code.INVALID_REPLICA_ASSIGNMENT, "[1, 1]"),
        ({"config": {"no.such.config": "1"}}, Code.INVALID_CONFIG, "no.such.config"),
        ({"config": {"cleanup.policy": "shrink"}}, Code.INVALID_CONFIG, "use one of"),
        ({"config": {"min.insync.replicas": "3"}}, Code.INVALID_CONFIG, "at most 2"),
        ({"config": {"min.cleanable.dirty.ratio": "nan"}}, Code.INVALID_CONFIG, "from 0 to 1"),
        ({"config": {"unclean.leader.election.enable": "maybe"}}, Code.INVALID_CONFIG, "false"),
    ],
)
def test_a_bad_topic_is_refused_with_its_cause(cluster, arguments, code, text):
    error = error_of(cluster.admin.create_topics([NewTopic(**{"topic": fresh(), "num_partitions": 1} | arguments)]))
    assert error.code() == code
    assert text in error.str()


def test_a_topic_with_looser_limits_than_ours_keeps_its_other_configs(cluster):
    kept = {"cleanup.policy": "compact", "unclean.leader.election.enable": "true"}
    one(cluster.admin.create_topics([NewTopic(name := fresh(), 1, config=kept | {"max.message.bytes": "2147483647"})]))
    described = one(cluster.admin.describe_configs([ConfigResource("topic", name)]))
    own = {key: entry.value for key, entry in described.items() if not entry.is_default}
    assert own == kept | {"max.message.bytes": str(16 << 20)}


@pytest.mark.main_path
def test_a_topic_is_created_deleted_and_created_again_empty(cluster):
    name = fresh()
    one(cluster.admin.create_topics([NewTopic(name, 3)], validate_only=True))
    assert not exists(cluster, name)
    one(cluster.admin.create_topics([NewTopic(name, 3)]))
    assert error_of(cluster.admin.create_topics([NewTopic(name, 3)])).code() == Code.TOPIC_ALREADY_EXISTS
    cluster.send(name, [b"old"])
    with closing(kafka.KafkaAdminClient(bootstrap_servers=cluster.kafka)) as other:
        other.delete_topics([name])
        assert error_of(cluster.admin.delete_topics([name])).code() == Code.UNKNOWN_TOPIC_OR_PARTITION
        other.create_topics({name: {"num_partitions": 1}})
    assert cluster.native.offsets(name) == {0: 0}


def test_every_node_takes_a_batch_and_answers_each_item(cluster):
    for address in cluster.addresses.values():
        name, twice = fresh(), fresh()
        with Wire(address) as wire:
            topics = [{"name": each, "num_partitions": -1, "replication_factor": -1} for each in (twice, name, twice)]
            bad = [{"name": fresh(), "num_partitions": -2} for _ in range(40)]
            duplicate, created, *rest = wire.call("CreateTopics", 7, topics=topics + bad)["topics"]
            assert (duplicate["name"], duplicate["error_code"]) == (twice, Code.INVALID_REQUEST)
            assert (created["error_code"], created["num_partitions"], created["replication_factor"]) == (0, 1, 3)
            assert [each["error_code"] for each in rest] == [Code.INVALID_PARTITIONS] * 40
            assert name in [topic["name"] for topic in wire.call("Metadata", 1, topics=None)["topics"]]
            for expected in ((name, 0), (None, Code.UNKNOWN_TOPIC_ID)):
                (deleted,) = wire.call("DeleteTopics", 6, topics=[{"topic_id": created["topic_id"]}])["responses"]
                assert (deleted["name"], deleted["error_code"]) == expected
            assert wire.call("DeleteTopics", 1, topic_names=[])["responses"] == []


def test_replicas_go_where_they_are_assigned(cluster):
    name = fresh()
    one(cluster.admin.create_topics([NewTopic(name, 2, replica_assignment=[[3, 1], [2, 3]])]))
    uneven = NewPartitions(name, 3, replica_assignment=[[1]])
    assert error_of(cluster.admin.create_partitions([uneven])).code() == Code.INVALID_REPLICA_ASSIGNMENT
    one(cluster.admin.create_partitions([NewPartitions(name, 3, replica_assignment=[[1, 2]])]))
    assert replicas_of(cluster, name) == [[3, 1], [2, 3], [1, 2]]


def test_a_group_reads_added_partitions(cluster):
    name = cluster.topic()
    cluster.send(name, [b"before"])
    with closing(cluster.consumer(topic_metadata_refresh_interval_ms=300)) as member:
        member.subscribe([name])
        assert member.poll(WAIT).value() == b"before"
        member.commit(asynchronous=False)
        one(cluster.admin.create_partitions([NewPartitions(name, 3)]))
        for total in (2, 3, 5000):
            error = error_of(cluster.admin.create_partitions([NewPartitions(name, total)]))
            assert error.code() == Code.INVALID_PARTITIONS
        until(lambda: sum(leader > 0 for leader in cluster.leaders(name)) == 3, "leaders")
        cluster.await_metadata()  # a new producer asks any node, and refuses a partition that it was not told of
        assert cluster.send(name, [b"after"], partition=2)[0].offset() == 0
        assert member.poll(WAIT).value() == b"after"


def test_records_are_deleted_from_the_middle_of_a_batch(cluster):
    name = cluster.topic()
    cluster.send(name, [b"%d" % number for number in range(10)], linger_ms=100)

    def delete(offset):
        return cluster.admin.delete_records([ck.TopicPartition(name, 0, offset)])

    assert one(delete(4)).low_watermark == one(delete(2)).low_watermark == 4
    for spec, offset in ((OffsetSpec.earliest(), 4), (OffsetSpec.for_timestamp(1), 4), (OffsetSpec.latest(), 10)):
        assert one(cluster.admin.list_offsets({ck.TopicPartition(name, 0): spec})).offset == offset
    assert [message.offset() for message in cluster.read(name, offset=2)] == [4, 5, 6, 7, 8, 9]
    assert error_of(delete(11)).code() == Code.OFFSET_OUT_OF_RANGE
    assert one(delete(ck.OFFSET_END)).low_watermark == 10
    assert cluster.read(name) == []
    assert cluster.send(name, [b"next"])[0].offset() == 10


def test_records_are_not_deleted_from_a_topic_that_is_only_compacted(cluster):
    def delete(policy):
        return cluster.admin.delete_records([ck.TopicPartition(cluster.topic(cleanup_policy=policy), 0, ck.OFFSET_END)])

    assert error_of(delete("compact")).code() == Code.POLICY_VIOLATION
    assert one(delete("compact,delete")).low_watermark == 0


def test_min_insync_replicas_is_the_majority_unless_it_is_set(cluster):
    def described(kind, name):
        return one(cluster.admin.describe_configs([ConfigResource(kind, name)]))["min.insync.replicas"].value

    for replicas, configs, expected in (1, {}, "1"), (2, {}, "2"), (3, {}, "2"), (3, {"min.insync.replicas": "1"}, "1"):
        one(cluster.admin.create_topics([NewTopic(name := fresh(), 1, replicas, config=configs)]))
        assert described("topic", name) == expected
    assert described("broker", "1") == "2"


@pytest.mark.main_path
def test_configs_are_described_updated_and_replaced(cluster):
    name = cluster.topic(retention_ms=0, min_insync_replicas=2)

    def described():
        return one(cluster.admin.describe_configs([ConfigResource("topic", name)]))

    def overrides():
        return {key: entry.value for key, entry in described().items() if not entry.is_default}

    def update(*changes):
        entries = [ConfigEntry(key, value, incremental_operation=AlterConfigOpType[how]) for how, key, value in changes]
        return cluster.admin.incremental_alter_configs([ConfigResource("topic", name, incremental_configs=entries)])

    assert described()["cleanup.policy"].value == "delete"
    assert overrides() == {"retention.ms": "0", "min.insync.replicas": "2"}
    one(update(("SET", "segment.ms", "600000"), ("DELETE", "retention.ms", None)))
    for change in (("APPEND", "cleanup.policy", "shrink"), ("APPEND", "retention.ms", "1")):
        assert error_of(update(("SET", "flush.ms", "1"), change)).code() == Code.INVALID_CONFIG
    assert overrides() == {"segment.ms": "600000", "min.insync.replicas": "2"}

    async def replace():
        client = aio_admin.AIOKafkaAdminClient(bootstrap_servers=cluster.kafka.split(","))
        await client.start()
        try:
            await client.alter_configs(
                [aio_admin.config_resource.ConfigResource("topic", name, {"retention.ms": "-1"})]
            )
        finally:
            await client.close()

    asyncio.run(replace())
    assert overrides() == cluster.native.topics.describe(name).configs == {"retention.ms": "-1"}
    missing = cluster.admin.describe_configs([ConfigResource("topic", fresh())])
    assert error_of(missing).code() == Code.UNKNOWN_TOPIC_OR_PARTITION


def test_the_cluster_and_its_brokers_are_described(cluster):
    configs = one(cluster.admin.describe_configs([ConfigResource("broker", "2")]))
    assert [configs[key].value for key in ("node.id", "num.partitions", "default.replication.factor")] == [
        "2",
        "1",
        "3",
    ]
    with Wire(cluster.addresses[1]) as wire:
        described = wire.call("DescribeCluster", 1)
        assert wire.call("DescribeCluster", 1, endpoint_type=2)["error_code"] == Code.UNSUPPORTED_ENDPOINT_TYPE
    assert described["cluster_id"] == cluster.admin.describe_cluster().result(WAIT).cluster_id
    assert {each["broker_id"]: f"{each['host']}:{each['port']}" for each in described["brokers"]} == cluster.addresses
    assert described["controller_id"] in cluster.addresses


def test_new_partitions_have_leaders_and_come_in_pages(cluster):
    names, cursor, seen = sorted([fresh("__a"), fresh("b")]), None, []
    call(
        cluster,
        1,
        "CreateTopics",
        7,
        topics=[{"name": one, "num_partitions": 2, "replication_factor": 3} for one in names],
    )
    call(cluster, 1, "CreatePartitions", 3, topics=[{"name": names[1], "count": 3}])
    for _ in range(3):
        page = call(
            cluster,
            1,
            "DescribeTopicPartitions",
            0,
            topics=[{"name": one} for one in names],
            response_partition_limit=2,
            cursor=cursor,
        )
        seen += [(each["partition_index"], each["error_code"]) for one in page["topics"] for each in one["partitions"]]
        cursor = page["next_cursor"]
    assert (seen, cursor) == ([(number, 0) for number in (0, 1, 0, 1, 2)], None)


def test_any_node_moves_replicas_and_leaders(cluster):
    def reassign(node_id, replicas, **more):
        topics = [{"name": name, "partitions": [{"replicas": replicas}]}]
        response = call(cluster, node_id, "AlterPartitionReassignments", 1, topics=topics, **more)
        return response["responses"][0]["partitions"][0]["error_code"]

    def elect():
        response = call(cluster, 3, "ElectLeaders", 2, topic_partitions=wanted)
        return response["replica_election_results"][0]["partition_result"][0]["error_code"]

    def takes_the_lead_back():
        cluster.native.cluster.transfer(name, 0, 1, temporary=True)
        return any(elect() == Code.NONE for _ in range(20))  # node 3 hears of it later, and the balancer may be faster

    def stored_on(node_id):
        topics = call(cluster, node_id, "DescribeLogDirs", 4, topics=wanted)["results"][0]["topics"]
        return sum(each["partition_size"] for topic in topics for each in topic["partitions"])

    wanted = [{"topic": (name := fresh()), "partitions": [0]}]
    one(cluster.admin.create_topics([NewTopic(name, 1, replica_assignment=[[1]])]))
    cluster.send(name, [bytes(5000)])
    assert reassign(1, [9]) == reassign(2, [1, 1]) == Code.INVALID_REPLICA_ASSIGNMENT
    assert reassign(2, None) == Code.NO_REASSIGNMENT_IN_PROGRESS
    assert reassign(3, [2, 1], allow_replication_factor_change=False) == Code.INVALID_REPLICATION_FACTOR
    assert reassign(3, [2, 1]) == 0
    until(lambda: not call(cluster, 2, "ListPartitionReassignments", 0)["topics"])
    until(takes_the_lead_back)
    until(lambda: elect() == Code.ELECTION_NOT_NEEDED)
    until(lambda: cluster.leaders(name) == [2])
    assert (stored_on(2) > 5000, stored_on(3)) == (True, 0)


def test_any_node_describes_the_quorum(cluster):
    for node_id in cluster.addresses:
        response = call(
            cluster, node_id, "DescribeQuorum", 1, topics=[{"topic_name": "__cluster_metadata", "partitions": [{}]}]
        )
        (quorum,) = response["topics"][0]["partitions"]
        ends = {voter["replica_id"]: voter["log_end_offset"] for voter in quorum["current_voters"]}
        assert ends.keys() == cluster.addresses.keys()
        assert ends[quorum["leader_id"]] >= quorum["high_watermark"] > 0
