"""Consumer groups with kafka-python, aiokafka and confluent-kafka."""

import asyncio
import json
import subprocess
import sys
from contextlib import ExitStack, closing

import aiokafka
import confluent_kafka as ck
import kafka
import pytest

from quorumlog.node.groups.kafka.embedded import decode_assignment
from quorumlog.proto.murmur2 import partition_for_key
from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.cluster import KafkaCluster, fresh
from tests.node.listeners.kafka.members import PROTOCOLS, Group, result_of
from tests.node.listeners.kafka.wire import Wire

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture
def group(cluster):
    with closing(Group(cluster)) as made:
        yield made


def coordinator_of(cluster, name):
    with Wire(cluster.addresses[1]) as wire:
        return until(lambda: max(0, wire.call("FindCoordinator", 0, key=name)["node_id"]), "a coordinator")


def ask(group, api, version, **fields):
    with Wire(group.cluster.addresses[coordinator_of(group.cluster, group.name)]) as wire:
        return wire.call(api, version, **fields)


@pytest.mark.main_path
def test_each_client_resumes_where_the_one_before_has_committed(cluster, group):
    group.name += " with/any:näme"
    cluster.send(group.topic, [b"%d" % number for number in range(10)])
    settings = {
        "bootstrap_servers": cluster.kafka,
        "group_id": group.name,
        "auto_offset_reset": "earliest",
        "enable_auto_commit": False,
        "fetch_max_wait_ms": 20,
    }
    with closing(kafka.KafkaConsumer(group.topic, consumer_timeout_ms=WAIT * 1000, **settings)) as first:
        where = kafka.TopicPartition(group.topic, 0)
        assert (next(first).value, first.committed(where)) == (b"0", None)
        first.commit({where: kafka.OffsetAndMetadata(4, "note", -1)})
        assert first.committed(where, metadata=True)[:2] == (4, "note")

    async def resume():
        async with asyncio.timeout(WAIT), aiokafka.AIOKafkaConsumer(group.topic, **settings) as second:
            assert [(await second.getone()).value for _ in range(3)] == [b"4", b"5", b"6"]
            await second.commit()

    asyncio.run(resume())
    third = group.join("consumer")
    group.until(lambda: len(third.values) >= 3, "the rest")
    assert group.received() == [7, 8, 9]
    assert cluster.native.groups.describe(group.name).lag == 3


def test_aiokafka_and_librdkafka_rebalance_together(cluster, group):
    async def run():
        settings = {"bootstrap_servers": cluster.kafka, "group_id": group.name, "heartbeat_interval_ms": 100}
        async with aiokafka.AIOKafkaConsumer(group.topic, **settings) as first:
            assert len(first.assignment()) == 4
            second = group.join("eager", partition_assignment_strategy="range,roundrobin")
            await asyncio.to_thread(group.until, lambda: len(second.owned) == len(first.assignment()) == 2, "shares")
            assert second.owned.isdisjoint(one.partition for one in first.assignment())

    asyncio.run(run())
    group.settle()


@pytest.mark.parametrize(("protocol", "kind"), [("cooperative", "CLASSIC"), ("consumer", "CONSUMER")])
def test_only_the_partitions_that_move_are_revoked(group, protocol, kind):
    first = group.join(protocol)
    group.settle()
    second = group.join(protocol)
    group.settle()
    assert sorted(first.revoked) == sorted(second.owned)
    group.deliver(0, 1, 2, 3)
    second.client.commit(asynchronous=False)
    assert group.committed() == dict.fromkeys(second.owned, 1)
    described = group.describe()
    assert (described.type.name, [len(one.assignment.topic_partitions) for one in described.members]) == (kind, [2, 2])
    before = group.received()
    group.close(second)
    group.settle()
    group.deliver(4, 5, 6, 7)
    assert (before, group.received()[2:]) == ([0, 1, 2, 3], [4, 5, 6, 7])


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("protocol", ["eager", "consumer"])
def test_a_static_member_restarts_without_a_rebalance(group, protocol):
    first = group.join(protocol, group_instance_id="a")
    group.settle()
    second = group.join(protocol, group_instance_id="b")
    group.settle()
    before = first.owned, list(second.revoked)
    group.close(first)
    again = group.join(protocol, group_instance_id="a")
    group.settle()
    assert (again.owned, second.revoked) == before


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("library", ["librdkafka", "aiokafka"])
def test_a_consumer_finds_its_offset_although_the_coordinator_has_just_moved(cluster, group, library):
    cluster.send(group.topic, [b"done", b"next"])
    cluster.native.groups.reset(group.name, group.topic, to={0: 1})

    def move():
        partition = partition_for_key(group.name.encode(), len(cluster.leaders("__groups")))
        cluster.move_leader("__groups", partition, coordinator_of(cluster, group.name) % 3 + 1)

    async def committed():
        where = aiokafka.TopicPartition(group.topic, 0)
        async with (
            asyncio.timeout(WAIT),
            aiokafka.AIOKafkaConsumer(bootstrap_servers=cluster.kafka, group_id=group.name) as client,
        ):
            assert await client.committed(where) == 1
            await asyncio.to_thread(move)
            return await client.committed(where)

    if library == "aiokafka":
        assert asyncio.run(committed()) == 1
        return
    with closing(cluster.consumer(group.name)) as client:
        assert client.committed([ck.TopicPartition(group.topic, 0)], WAIT)[0].offset == 1
        move()
        client.assign([ck.TopicPartition(group.topic, 0)])
        assert client.poll(WAIT).value() == b"next"


def test_administration(cluster, group):
    def listed(state):
        return group.name in [
            one.group_id for one in cluster.admin.list_consumer_groups(states={state}).result(WAIT).valid
        ]

    def reset():
        wanted = ck.ConsumerGroupTopicPartitions(group.name, [ck.TopicPartition(group.topic, n, 7) for n in (0, 1)])
        if error := result_of(cluster.admin.alter_consumer_group_offsets([wanted])).topic_partitions[0].error:
            raise ck.KafkaException(error)

    def delete():
        result_of(cluster.admin.delete_consumer_groups([group.name]))

    def delete_offset():
        topics = [{"name": group.topic, "partitions": [{"partition_index": 1}]}]
        return ask(group, "OffsetDelete", 0, group_id=group.name, topics=topics)["topics"][0]["partitions"][0]

    group.join("eager", client_id="the-member")
    group.settle()
    assert [one.client_id for one in group.describe().members] == ["the-member"]
    assert (listed(ck.ConsumerGroupState.STABLE), listed(ck.ConsumerGroupState.EMPTY)) == (True, False)
    for action, error in ((delete, "NON_EMPTY_GROUP"), (reset, "UNKNOWN_MEMBER_ID")):
        with pytest.raises(ck.KafkaException, match=error):
            action()
    assert delete_offset()["error_code"] == ck.KafkaError.GROUP_SUBSCRIBED_TO_TOPIC
    group.close()
    until(lambda: listed(ck.ConsumerGroupState.EMPTY), "an empty group")
    reset()
    assert (delete_offset()["error_code"], group.committed()) == (0, {0: 7})
    delete()
    assert (listed(ck.ConsumerGroupState.EMPTY), group.committed()) == (False, {})
    with pytest.raises(ck.KafkaException, match="GROUP_ID_NOT_FOUND"):
        delete()


def test_a_request_for_many_groups_answers_each(cluster):
    names = [fresh("group") for _ in range(40)]
    with Wire(cluster.addresses[1]) as wire:
        found = wire.call("FindCoordinator", 4, coordinator_keys=names)["coordinators"]
        fetched = wire.call("OffsetFetch", 9, groups=[{"group_id": name} for name in names])["groups"]
        assert wire.call("DescribeGroups", 5, groups=[])["groups"] == []
    assert [one["key"] for one in found] == [one["group_id"] for one in fetched] == names
    assert {one["error_code"] for one in fetched} <= {0, ck.KafkaError.NOT_COORDINATOR}


@pytest.mark.sweep(quick=0)
def test_the_command_line_shows_a_classic_group(cluster, group):
    cluster.native.groups.reset(group.name, group.topic, to={0: 0})
    member = group.join("eager", client_id="the-member")
    group.deliver(0, 4, 8)
    member.client.commit(offsets=[ck.TopicPartition(group.topic, 0, 1)], asynchronous=False)
    command = [
        sys.executable,
        "-m",
        "quorumlog",
        "group",
        "describe",
        group.name,
        "-b",
        cluster.bootstrap,
        "--output",
        "json",
    ]
    shown = json.loads(subprocess.check_output(command))
    assert (shown["state"], shown["lag"]) == ("stable", 2)
    assert [(one["client_id"], one["topics"], len(one["owned"])) for one in shown["members"]] == [
        ("the-member", [group.topic], 4)
    ]


def test_a_native_consumer_shares_a_group_with_one_that_subscribes_by_pattern(cluster, group):
    member = group.join("consumer", f"^{group.topic[:-1]}.")
    group.settle()
    with cluster.native.consumer(group.topic, group=group.name) as native:

        def shares():
            native.poll(timeout=0.01)
            members = ask(group, "DescribeGroups", 0, groups=[group.name])["groups"][0]["members"]
            return [len(decode_assignment(one["member_assignment"]).get(group.topic, ())) for one in members]

        group.until(lambda: shares() == [2, 2], "even shares")
        assert len(member.owned) == 2
    group.settle()


@pytest.mark.sweep(quick=0)
def test_groups_survive_their_coordinator_without_a_rebalance():
    with KafkaCluster() as cluster, ExitStack() as stack:
        groups = [stack.enter_context(closing(Group(cluster))) for _ in PROTOCOLS]
        victim = coordinator_of(cluster, groups[0].name)
        for group, protocol in zip(groups, PROTOCOLS, strict=True):
            while coordinator_of(cluster, group.name) != victim:
                group.name = fresh("group")
            group.join(protocol)
        for group in groups:
            group.deliver(0, 1, 2, 3)
            group.members[0].client.commit(asynchronous=False)
        cluster.kill(victim)
        for group, protocol in zip(groups, PROTOCOLS, strict=True):
            group.deliver(4, 5, 6, 7)
            assert [one.offset for one in cluster.native.groups.describe(group.name).offsets] == [1] * 4
            (member,) = group.members
            member.client.commit(asynchronous=False)
            assert member.revoked == []
            group.join(protocol)
        for group in groups:
            group.settle()
            group.deliver(8, 9, 10, 11)
            assert group.received() == list(range(12))
        assert "Traceback" not in cluster.logs()


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("protocol", ["eager", "consumer"])
def test_a_service_that_starts_at_the_end_gets_what_came_during_its_restart(cluster, group, protocol):
    for partition in 0, 1:
        cluster.send(group.topic, [b"-1"] * 3, partition)
    defaults = {"auto_offset_reset": "latest", "enable_auto_commit": True}

    def starts():
        return [one.start for one in cluster.native.groups.describe(group.name).offsets]

    first = group.join(protocol, **defaults)
    group.settle()
    first.client.commit(offsets=[ck.TopicPartition(group.topic, 0, 3)], asynchronous=False)
    group.until(lambda: starts() == [None, 3, 0, 0], "the starts")
    group.close()
    cluster.send(group.topic, [{"value": b"%d" % number, "partition": number % 4} for number in range(8)])
    assert cluster.native.groups.describe(group.name).lag == 8
    assert group.committed() == {0: 3}
    group.join(protocol, **defaults)
    group.until(lambda: len(group.received()) >= 8, "the records")
    assert group.received() == list(range(8))
