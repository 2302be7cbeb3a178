"""Where a Kafka group goes on in partitions without a commit, and when that must stay unknown."""

from functools import partial

import pytest

from quorumlog.chaos.sim.clients.kafka.client import fetch_request
from quorumlog.chaos.sim.cluster.node import CALLER
from quorumlog.chaos.sim.cluster.world import Pace
from quorumlog.common.acls import Acl, acl_to_wire
from quorumlog.node.broker.starts.watches import StartWatches
from quorumlog.node.groups.group import Group
from quorumlog.node.groups.kafka import embedded
from quorumlog.node.groups.topics import TopicPartition
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.proto import client_pb2 as pb
from tests.simulation.helpers.kafka import at_coordinator, send, with_kafka
from tests.simulation.helpers.security import change_security
from tests.simulation.scenes import answer, leader, others, restart, with_topic
from tests.simulation.share_client import ShareClient

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

LATEST, EARLIEST, NONE = -1, -2, -1


class Reader:
    """A Kafka consumer, request by request. All have the same user, host and client id."""

    def __init__(self, world, group="g", user=None):
        self.world = world
        self.user = user
        self.group = group
        self.connections = {}

    def call(self, name, **fields):
        node = at_coordinator(self.world, self.group).node
        return self.connection(node, "coordinator").call(name, **fields)

    def connection(self, node, use):
        return self.connections.setdefault((node.broker, use), ShareClient(self.world, node, principal=self.user))

    def join(self, partitions):
        protocols = [{"name": "range", "metadata": embedded.encode_subscription(["t"])}]
        join = {"group_id": self.group, "session_timeout_ms": 60_000, "protocol_type": "consumer"}
        self.id = self.call("JoinGroup", **join, protocols=protocols)["member_id"]
        self.generation = self.call("JoinGroup", **join, protocols=protocols, member_id=self.id)["generation_id"]
        mine = [{"member_id": self.id, "assignment": embedded.encode_assignment({"t": range(partitions)})}]
        self.call("SyncGroup", group_id=self.group, member_id=self.id, generation_id=self.generation, assignments=mine)
        return self.offsets(partitions)

    def join_by_heartbeats(self):
        self.id = "m"
        self.generation = 0
        answer = self.heartbeat(rebalance_timeout_ms=3000, subscribed_topic_names=["t"], topic_partitions=[])
        while not (answer["assignment"] and answer["assignment"]["topic_partitions"]):
            self.world.run(0.1)
            answer = self.heartbeat()

    def heartbeat(self, **fields):
        sender = {"group_id": self.group, "member_id": self.id, "member_epoch": self.generation}
        answer = self.call("ConsumerGroupHeartbeat", **sender, **fields)
        self.generation = answer["member_epoch"]
        return answer

    def keep_alive(self, seconds):
        for _ in range(seconds):
            self.world.run(1)
            self.heartbeat()

    def offsets(self, partitions):
        topics = partitions and [{"name": "t", "partition_indexes": range(partitions)}]
        [group] = self.call("OffsetFetch", groups=[{"group_id": self.group, "topics": topics}])["groups"]
        assert not group["error_code"]
        return [row["committed_offset"] for topic in group["topics"] for row in topic["partitions"]]

    def give_up_on_offsets(self, partitions):
        asked = {"group_id": self.group, "topics": [{"name": "t", "partition_indexes": range(partitions)}]}
        self.connection(at_coordinator(self.world, self.group).node, "coordinator").send("OffsetFetch", groups=[asked])
        self.world.run(1)
        self.die()

    def begin(self, partition, where, fetch=True):
        """`where` is a reset policy, or an offset."""
        client = self.connection(leader(self.world, partition), "fetch")
        if where < 0:
            topics = [{"name": "t", "partitions": [{"partition_index": partition, "timestamp": where}]}]
            where = client.call("ListOffsets", topics=topics)["topics"][0]["partitions"][0]["offset"]
        if fetch:
            client.call("Fetch", **fetch_request(client.topic.topic_id, partition, where) | {"max_wait_ms": 0})

    def commit(self, partition, offset):
        topics = [{"name": "t", "partitions": [{"partition_index": partition, "committed_offset": offset}]}]
        sender = {"group_id": self.group, "member_id": self.id, "generation_id_or_member_epoch": self.generation}
        assert not self.call("OffsetCommit", topics=topics, **sender)["topics"][0]["partitions"][0]["error_code"]

    def commit_in_transaction(self, partition, offset, committed):
        producer = {"transactional_id": "pipeline"}
        self.call("FindCoordinator", key_type=1, coordinator_keys=["pipeline"])  # creates the internal topic
        self.world.run(3)
        [found] = self.call("FindCoordinator", key_type=1, coordinator_keys=["pipeline"])["coordinators"]
        client = self.connection(self.world.nodes[found["node_id"]], "transactions")
        begun = client.call("InitProducerId", **producer, transaction_timeout_ms=60_000, producer_id=-1)
        producer |= {"producer_id": begun["producer_id"], "producer_epoch": begun["producer_epoch"]}
        assert not client.call("AddOffsetsToTxn", **producer, group_id=self.group)["error_code"]
        topics = [{"name": "t", "partitions": [{"partition_index": partition, "committed_offset": offset}]}]
        sender = {"group_id": self.group, "member_id": self.id, "generation_id_or_member_epoch": self.generation}
        [topic] = self.call("TxnOffsetCommit", topics=topics, **sender, **producer)["topics"]
        assert not topic["partitions"][0]["error_code"]
        assert not client.call("EndTxn", **producer, committed=committed)["error_code"]

    def leave(self):
        self.call("LeaveGroup", group_id=self.group, members=[{"member_id": self.id}])

    def die(self):
        for client in self.connections.values():
            client.close()
        self.connections.clear()


def ask(world, node, operation, request):
    results = []
    getattr(node.api, operation)(CALLER, request, results.append)
    node.pump()
    assert not answer(world, results).error.code, results
    world.run(0.5)
    return results[0]


def ask_coordinator(world, operation, request):
    return ask(world, at_coordinator(world, "g").node, operation, request)


def grow(world, total):
    ask(world, world.nodes[1], "add_partitions", pb.AddPartitionsRequest(name="t", total=total))


def trim(world, partition, offset):
    request = pb.DeleteRecordsRequest(topic="t", partition=partition, before_offset=offset)
    ask(world, leader(world, partition), "delete_records", request)


def change_coordinator(world):
    restart(world, at_coordinator(world, "g").node)
    world.run(5)


def answer_late(monkeypatch, seconds):
    """Make the partitions' leaders slow to answer a coordinator. Call it before the nodes start."""
    serve = StartWatches._serve

    def serve_late(watches, query, reply):
        timers = watches._context.timers
        timers.at(watches._context.clock.now() + seconds, partial(serve, watches, query, reply))

    monkeypatch.setattr(StartWatches, "_serve", serve_late)


def stored(world):
    return at_coordinator(world, "g").node.broker.parts.groups.coordinator_of("g").state.groups["g"]


def with_history(*counts, make=with_kafka):
    world, topic_id = with_topic(partitions=len(counts), make=make, pace=Pace())
    for partition, count in enumerate(counts):
        if count:
            send(world, count, partition)
    return world, topic_id


@pytest.mark.main_path
def test_starts_count_from_the_first_commit_and_outlast_coordinators_until_they_are_deleted():
    world, topic_id = with_history(0, 0, 4, 5)
    trim(world, 2, 4)
    member = Reader(world)
    assert member.join(4) == [NONE] * 4
    for partition in range(4):
        member.begin(partition, LATEST)
        send(world, 3, partition)
    world.run(3)
    change_coordinator(world)
    assert member.offsets(4) == [NONE] * 4, "a group that never commits is not sent back"
    member.commit(0, 1)
    member.leave()
    grow(world, 6)
    change_coordinator(world)
    assert member.offsets(6) == [1, 0, 4, 5, 0, 0]
    assert member.offsets(None) == [1], "a start is no commit"
    described = ask_coordinator(world, "describe_group", pb.DescribeGroupRequest(group="g"))
    assert [one.offset for one in described.starts] == [0, 4, 5, 0, 0]

    trim(world, 3, 7)
    assert member.offsets(4)[3] == 7, "out of range, a client would jump to the end"
    assert stored(world).missed[TopicPartition(topic_id, 3)].records == 2
    assert Group.of(stored(world).stored()) == stored(world)

    member.call("OffsetDelete", group_id="g", topics=[{"name": "t", "partitions": [{"partition_index": 5}]}])
    assert member.offsets(6)[4:] == [0, NONE]
    ask_coordinator(world, "delete_offsets", pb.DeleteOffsetsRequest(group="g", topic="t"))
    change_coordinator(world)
    assert member.offsets(6) == [NONE] * 6
    assert not stored(world).topic_ids()


def begins(*policies, fetch=True):
    return lambda reader: [reader.begin(number, where, fetch) for number, where in enumerate(policies)]


def seeks_back(member):
    begins(LATEST, LATEST)(member)
    begins(EARLIEST, EARLIEST)(member)


def joins_and_begins_at_the_end(twin):
    twin.join(2)
    begins(LATEST, LATEST)(twin)


@pytest.mark.parametrize(
    ("member_does", "twin_does", "expected"),
    [
        pytest.param(begins(EARLIEST, EARLIEST), begins(), 0, id="earliest"),
        pytest.param(begins(LATEST, LATEST), joins_and_begins_at_the_end, 5, id="two groups agree"),
        pytest.param(begins(EARLIEST, EARLIEST), begins(LATEST, LATEST), NONE, id="two clients differ"),
        pytest.param(begins(EARLIEST, EARLIEST, fetch=False), begins(LATEST, LATEST), NONE, id="paused"),
        pytest.param(begins(0, 0), begins(LATEST, LATEST), NONE, id="seeks by itself"),
        pytest.param(seeks_back, begins(), NONE, id="seeks back"),
        pytest.param(begins(EARLIEST), lambda twin: twin.begin(1, LATEST), NONE, id="reaches only one leader"),
        pytest.param(begins(), joins_and_begins_at_the_end, NONE, id="slow, beside another group"),
        pytest.param(begins(), begins(LATEST, LATEST, fetch=False), NONE, id="slow, beside a lag monitor"),
        pytest.param(Reader.die, begins(LATEST, LATEST), NONE, id="dies"),
    ],
)
def test_a_start_among_records_is_stored_only_if_it_is_surely_the_members(member_does, twin_does, expected):
    world, _ = with_history(5, 5)
    member = Reader(world)
    member.join(2)
    twin_does(Reader(world, "twin"))
    member_does(member)
    world.run(10)
    member.commit(0, 1)
    assert member.offsets(2) == [1, expected]


def test_a_member_that_has_read_on_does_not_get_its_progress_as_a_start():
    world, _ = with_history(5, 5)
    member = Reader(world)
    member.join(2)
    begins(EARLIEST, EARLIEST)(member)
    change_coordinator(world)
    member.begin(1, 5)
    member.commit(0, 5)
    member.offsets(2)  # as a program does that works out its lag
    member.begin(1, LATEST)
    world.run(10)
    assert member.offsets(2) == [5, NONE]


def test_a_run_that_never_committed_leaves_no_start_for_one_that_reads_from_the_beginning():
    world, _ = with_history(5, 5)
    first = Reader(world)
    first.join(2)
    begins(LATEST, LATEST)(first)
    world.run(3)
    change_coordinator(world)
    assert Group.of(stored(world).stored()) == stored(world)
    first.leave()
    first.die()
    second = Reader(world)
    assert second.join(2) == [NONE, NONE]
    begins(EARLIEST, EARLIEST)(second)
    second.commit(0, 1)
    assert not any(one.chosen for one in stored(world).starts.values())
    assert second.offsets(2) == [1, 0]


def test_a_member_whose_connection_breaks_gets_its_starts_if_its_heartbeats_go_on():
    world, _ = with_history(5, 5)
    member = Reader(world)
    member.join_by_heartbeats()
    member.offsets(2)
    member.die()  # as librdkafka does when a heartbeat has waited for a second behind that request
    begins(LATEST, LATEST)(member)
    member.keep_alive(seconds=8)
    member.commit(0, 5)
    assert member.offsets(2) == [5, 5]


@pytest.mark.sweep(quick=0)
def test_of_a_request_for_offsets_that_was_given_up_and_its_retry_only_the_retry_is_watched(monkeypatch):
    answer_late(monkeypatch, seconds=1.5)
    world, _ = with_history(5, 5)
    member = Reader(world)
    member.join_by_heartbeats()
    member.give_up_on_offsets(2)
    world.run(1)
    asked_at = world.clock.now()
    assert member.offsets(2) == [NONE, NONE]
    assert world.clock.now() < asked_at + 1  # or librdkafka would give this one up too
    begins(LATEST, LATEST)(member)
    member.keep_alive(seconds=8)
    member.commit(0, 5)
    assert member.offsets(2) == [5, 5]


@pytest.mark.sweep(quick=0)
def test_a_retry_does_not_wait_again_for_a_leader_that_has_not_answered(monkeypatch):
    serve = StartWatches._serve

    def serve_all_but_one(watches, query, reply):
        if query.partition.partition != 2:
            serve(watches, query, reply)

    monkeypatch.setattr(StartWatches, "_serve", serve_all_but_one)
    world, _ = with_history(5, 5, 5)
    member = Reader(world)
    member.join_by_heartbeats()
    member.give_up_on_offsets(3)
    member.keep_alive(seconds=5)
    asked_at = world.clock.now()
    assert member.offsets(3) == [NONE] * 3
    assert world.clock.now() < asked_at + 1
    begins(LATEST, LATEST, LATEST)(member)
    member.keep_alive(seconds=8)
    member.commit(0, 5)
    assert member.offsets(3) == [5, 5, NONE]


def test_a_quick_restart_waits_for_the_start_of_the_run_before():
    world, _ = with_history(5, 5)
    first = Reader(world)
    first.join(2)
    begins(LATEST, LATEST)(first)
    first.commit(0, 5)
    first.leave()
    first.die()
    send(world, 3, 1)
    assert Reader(world).join(2) == [5, 5]


@pytest.mark.sweep(quick=0)
def test_a_repeated_request_for_offsets_waits_for_a_start_too():
    world, _ = with_history(5, 5)
    member = Reader(world)
    member.join(2)
    begins(LATEST, LATEST)(member)
    member.commit(0, 5)
    assert member.offsets(2) == [5, 5]


@pytest.mark.parametrize(("committed", "expected"), [(True, [6, 5, 0]), (False, [NONE] * 3)])
def test_a_transaction_makes_starts_count_only_if_it_commits(committed, expected):
    world, _ = with_history(5, 5, 0)
    first = Reader(world)
    first.join(3)
    begins(LATEST, LATEST, LATEST)(first)
    send(world, 1, 0)
    first.commit_in_transaction(0, 6, committed)
    first.leave()
    first.die()
    for partition in range(3):
        send(world, 3, partition)
    change_coordinator(world)
    assert Reader(world).join(3) == expected


@pytest.mark.parametrize("operation", ["describe", "read"])
def test_only_a_member_that_may_read_a_topic_makes_its_group_hold_it(operation):
    world, topic_id = with_history(0)
    acls = [Acl("ann", "read", "group", "g"), Acl("ann", operation, "topic", "t")]
    change_security(world, {"acls": map(acl_to_wire, acls)})
    member = Reader(world, user="ann")
    member.join(1)
    world.run(3)
    change_coordinator(world)
    member.leave()
    starts = {known: dict(one.empty) for known, one in stored(world).starts.items()}
    assert starts == ({topic_id: {0: 0}} if operation == "read" else {})


@pytest.mark.sweep(quick=0)
def test_a_busy_leader_still_gives_starts(monkeypatch):
    answer_late(monkeypatch, seconds=2.5)
    world, _ = with_history(5, 5)
    member = Reader(world)
    member.join(2)
    begins(LATEST, LATEST)(member)
    world.run(10)
    member.commit(0, 5)
    assert member.offsets(2) == [5, 5]


@pytest.mark.sweep(quick=0)
def test_a_leader_that_moves_during_the_watch_costs_only_its_own_partitions_start():
    world, _ = with_history(5, 5, 5)
    member = Reader(world)
    member.join(3)
    begins(LATEST, LATEST, LATEST)(member)
    old = leader(world, 2)
    request = pb.TransferLeadershipRequest(topic="t", partition=2, to_node_id=others(world, old)[0].node_id)
    ask(world, old, "transfer_leadership", request)
    world.run(10)
    member.commit(0, 5)
    assert member.offsets(3) == [5, 5, NONE]


def test_a_group_from_before_the_level_gets_the_partitions_that_are_added_after_it():
    def at_level_14(*arguments, **options):
        world = with_kafka(*arguments, **options)
        world.founding.feature_level = FeatureLevel.RELEASE_0_8
        return world

    world, _ = with_history(5, 5, make=at_level_14)
    member = Reader(world)
    member.join(2)
    member.commit(0, 5)
    member.leave()
    world.run(3)
    assert not stored(world).starts
    ask(world, world.nodes[1], "upgrade_cluster", pb.UpgradeClusterRequest())
    grow(world, 3)
    assert member.offsets(3) == [5, NONE, 0]


def test_a_group_without_commits_reads_its_topics_until_they_are_deleted():
    world, topic_id = with_history(5)
    member = Reader(world)
    member.join(1)
    member.leave()
    change_coordinator(world)
    assert stored(world).topic_ids() == {topic_id}
    assert stored(world).position(TopicPartition(topic_id, 0)) is None
    group = stored(world)
    ask(world, world.nodes[1], "delete_topic", pb.DeleteTopicRequest(name="t"))
    world.run(2)
    assert not group.topic_ids()
