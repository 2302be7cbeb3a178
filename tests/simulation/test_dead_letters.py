"""A dead letter arrives once in each target and blocks nothing, whatever happens to its queue or its targets."""

import random

import pytest

from quorumlog.node.broker.produce import exemptions, internal_producer
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.node.queues import dead_letters
from quorumlog.node.util.drops import Drops
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import encode_table
from quorumlog.proto.batch import encode_columns, header_for, seal
from quorumlog.proto.compression import deflate
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.helpers.amqp import CLOSE
from tests.simulation.helpers.dead_letters import dead, delete_topic, kill, redrive
from tests.simulation.helpers.findings import find
from tests.simulation.helpers.queues import SOURCE, Worker, call, send, stats, with_queue, work
from tests.simulation.scenes import acked, founded, leader, produce, replica_of, values_on, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

BODIES = [b"%02d" % number for number in range(20)]
FAN_OUT = {"x-dead-letter-exchange": "amq.fanout"}
AT_LEAST_ONCE = {"x-dead-letter-strategy": "at-least-once"}
BOUNDED = {"x-max-length": 5, "x-overflow": "reject-publish"}


@pytest.fixture(autouse=True)
def one_at_a_time(monkeypatch):
    monkeypatch.setattr(dead_letters, "IN_FLIGHT_BYTES_MAX", 1)


def drops(world):
    return sum((node.broker.context.drops for node in world.nodes.values()), Drops())


def add_target(client, name, **options):
    client.declare(name, **options)
    client.call(Method.QUEUE_BIND, name, "amq.fanout", b"", False, encode_table({}))


def ready(client, name):
    return client.declare(name, passive=True).message_count


def reject_all(client):
    client.publish(*BODIES)
    client.consume()
    client.bodies(len(BODIES))
    client.send(Method.BASIC_NACK, len(BODIES), True, False)


def delete_queue(world):
    return call(world, leader(world), "change_queue", pb.DeleteQueueRequest(name="t"))


def purge(world):
    return call(world, leader(world), "purge_queue", SOURCE).purged


def test_dead_letters_arrive_however_their_queue_ends():
    world = founded()
    add_target(watcher := AmqpClient(world, world.nodes[1]).open(), "parked")
    delete = Method.QUEUE_DELETE, "t", False, False, False
    endings = [
        ({"auto_delete": True}, lambda client: client.call(*CLOSE)),
        ({"arguments": {**FAN_OUT, "x-expires": 500}}, lambda client: client.call(*CLOSE)),
        ({"exclusive": True}, AmqpClient.close),
        ({"exclusive": True}, lambda client: client.call(*delete)),
        ({}, lambda client: client.call(*delete)),
        ({}, lambda client: (client.call(Method.QUEUE_PURGE, "t", False), client.call(*delete))),
        ({}, lambda client: (ready(client, "t"), delete_queue(world))),
        ({}, lambda client: (ready(client, "t"), delete_topic(world))),
    ]
    for number, (options, end) in enumerate(endings, 1):
        client = AmqpClient(world, world.nodes[number % 3 + 1]).open()
        client.declare(**{"arguments": FAN_OUT, **options})
        reject_all(client)
        end(client)
        world.run_until(lambda: ("/", "t") not in watcher.broker.catalogue.amqp.queues, 15, "the queue stays")
        world.run(0.7)
        assert ready(watcher, "parked") == number * len(BODIES)
    assert (drops(world), [node.broker.parts.amqp._transient.size_bytes for node in world.nodes.values()]) == (
        {},
        [0] * 3,
    )


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(3))
def test_a_crash_during_a_deletion_loses_no_dead_letter(seed):
    world, rng = founded(seed), random.Random(seed)
    add_target(client := AmqpClient(world, world.nodes[1]).open(), "parked")
    client.declare(arguments=FAN_OUT)
    controller = next(node for node in world.nodes.values() if node.broker.cluster.takes_requests)
    victim = (leader(world), leader(world, topic="parked"), controller)[seed]
    reject_all(client := AmqpClient(world, world.nodes[victim.node_id % 3 + 1]).open())
    client.send(Method.QUEUE_DELETE, "t", False, False, False)
    world.run(rng.uniform(0.02, 0.08))
    assert "t" in client.broker.catalogue.queues
    victim.crash()
    world.run_until(lambda: "t" not in client.broker.catalogue.queues, 20, "the queue stays")
    assert sorted(set(values_on(world, leader(world, topic="parked"), topic="parked"))) == BODIES


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("exclusive", [False, True])
def test_at_least_once_waits_for_a_route_and_for_room_without_copying(exclusive):
    world = founded()
    client, reader = (AmqpClient(world, world.nodes[node_id]).open() for node_id in (1, 2))
    client.declare(exclusive=exclusive, arguments={**AT_LEAST_ONCE, "x-dead-letter-exchange": "later"})
    add_target(reader, "bounded", exclusive=exclusive, arguments=BOUNDED)
    add_target(reader, "parked")
    reject_all(client)
    world.run(1)
    reader.call(Method.EXCHANGE_DECLARE, "later", "fanout", *[False] * 5, b"")
    reader.call(Method.EXCHANGE_BIND, "amq.fanout", "later", b"", False, b"")
    world.run(2.5)
    assert (ready(reader, "bounded"), ready(reader, "parked")) == (5, 20)
    reader.consume("bounded")
    assert (sorted(reader.bodies(20)), ready(reader, "parked"), drops(world)) == (BODIES, 20, {})


def test_auto_delete_waits_for_at_least_once_letters_that_were_not_tried_yet():
    world = founded()
    client, watcher = (AmqpClient(world, world.nodes[node_id]).open() for node_id in (1, 2))
    client.declare(auto_delete=True, arguments={**AT_LEAST_ONCE, **FAN_OUT})
    reject_all(client)
    client.send(*CLOSE)
    for _ in range(100):  # the periodic check may come at any moment
        leader(world).broker.parts.amqp.server.sweep()
        world.run(0.001)
    world.run(1)
    add_target(watcher, "parked")
    world.run_until(lambda: "t" not in watcher.broker.catalogue.queues, 15, "the queue stays")
    assert (ready(watcher, "parked"), drops(world)) == (20, {})


@pytest.mark.main_path
def test_a_letter_whose_target_answers_late_is_stored_once(monkeypatch):
    monkeypatch.setattr(internal_producer, "TIMEOUT_SECONDS", 0.5)
    world = with_queue(founded())
    producer = leader(world).broker.parts.internal_producer
    producer._on_result = lambda _: None
    kill(world, b"a")
    world.run(2)
    del producer._on_result
    world.run(2)
    assert (dead(world), stats(world).dying) == (1, 0)


def test_a_letter_that_its_target_keeps_putting_off_is_reported_and_stays_purged(monkeypatch):
    monkeypatch.setattr(internal_producer, "TIMEOUT_SECONDS", 0.52)
    world = founded()
    add_target(client := AmqpClient(world, world.nodes[1]).open(), "parked")
    client.declare(arguments={**FAN_OUT, "x-message-ttl": 0})
    busy = pb.Error(code=pb.THROTTLED, retriable=True, outcome=pb.NOT_APPENDED, message="busy", retry_after_ms=200)
    checks = leader(world, topic="parked").broker.context.registry.produce_checks
    checks.append(lambda found, _: busy if found.topic.name == "parked" else None)
    client.publish(b"x")
    world.run(1)
    assert ("busy" in stats(world).problem, purge(world)) == (True, 1)
    world.run(1)
    checks.pop()
    world.run(1)
    assert ready(client, "parked") == 0


def test_a_large_letter_gets_time_to_arrive_before_it_is_sent_again():
    world = with_queue(founded())
    broker, answers = leader(world).broker, []
    broker.parts.internal_producer._on_result = answers.append
    broker.parts.internal_producer.send(
        broker.catalogue.topics["t.dead"].topic_id, 0, pb.Record(value=bytes(6 << 20)), id
    )
    leader(world).pump()
    world.run(1.8)
    assert len(answers) == 1


def test_each_drop_is_counted_by_its_reason():
    world = founded()
    client = AmqpClient(world, world.nodes[1]).open()
    add_target(client, "bounded", arguments=BOUNDED)
    add_target(client, "parked")
    add_target(client, "t", arguments={**FAN_OUT, "x-message-ttl": 0})
    client.declare("astray", exclusive=True, arguments={"x-dead-letter-exchange": "none", "x-message-ttl": 0})
    client.declare("brief", exclusive=True, arguments={"x-message-ttl": 0})
    client.publish(*BODIES[:7])
    world.run(0.5)
    for key in b"nowhere", b"bounded", b"astray", b"brief":
        client.publish(b"", key=key)
    client.call(Method.QUEUE_PURGE, "bounded", False)
    client.call(Method.QUEUE_DELETE, "parked", False, False, False)
    world.run(0.2)
    once = dict.fromkeys(("unroutable", "queue_full", "dead_letter_unroutable", "expired"), 1)
    assert drops(world) == {**once, "dead_letter_refused": 2, "dead_letter_cycle": 7, "purged": 5, "queue_deleted": 7}


def test_deleting_a_queue_moves_its_dead_letters_into_a_full_target():
    world = with_queue(founded())
    bounded = pb.AlterQueueRequest(name="t.dead", policy=pb.QueuePolicy(max_length=1), fields=["max_length"])
    call(world, leader(world), "change_queue", bounded)
    kill(world, b"a", b"b", b"c")
    assert stats(world).dying == 2
    assert (delete_queue(world).HasField("error"), dead(world), drops(world)) == (False, 3, {})


@pytest.mark.sweep(quick=0)
def test_dead_letters_use_a_bounded_part_of_a_full_disk_and_purge_frees_the_rest(monkeypatch):
    monkeypatch.setattr(exemptions, "ENTRY_OVERHEAD_BYTES", 1 << 30)
    world = with_queue(founded())
    client = AmqpClient(world, world.nodes[1]).open()
    client.publish(*BODIES[:4])
    client.consume()
    client.bodies(4)
    for node in world.nodes.values():
        find(world, node, full=True)
    client.send(Method.BASIC_NACK, 4, True, False)
    world.run(1)
    assert (dead(world), replica_of(leader(world)).log_start_offset) == (1, 1)
    call(world, leader(world, topic="t.dead"), "purge_queue", pb.QueuePartition(queue="t.dead"))
    world.run(2)
    assert (dead(world), stats(world).dying) == (1, 2)
    assert delete_queue(world).error.code == pb.INVALID_REQUEST
    assert purge(world) == 2
    world.run(1)
    assert (replica_of(leader(world)).log_start_offset, stats(world).problem) == (4, "")


@pytest.mark.sweep(quick=0)
def test_a_target_without_a_leader_holds_up_no_other_and_can_be_deleted():
    world = founded()
    call(world, world.nodes[1], "change_queue", pb.CreateQueueRequest(name="lone", replicas=1))
    victim = leader(world, topic="lone")
    client = AmqpClient(world, world.nodes[victim.node_id % 3 + 1]).open()
    for name in "lone", "parked":
        add_target(client, name)
    client.declare(arguments=FAN_OUT)
    victim.crash()
    world.run(3)
    reject_all(client)
    world.run(2)
    assert (ready(client, "parked"), stats(world).dying) == (20, 20)
    assert not call(world, client.node, "change_queue", pb.DeleteQueueRequest(name="lone")).HasField("error")
    world.run(2)
    assert (ready(client, "parked"), stats(world).dying) == (20, 0)


def test_a_redriven_message_keeps_its_timestamp_and_gets_a_new_time_to_live():
    world = with_queue(founded(), ttl_ms=1000)
    acked(world, produce(leader(world), seal(header_for(1, first_timestamp_ms=77), encode_columns([b"a"]))))
    world.run(2)
    assert redrive(world).moved == 1
    work(world, worker := Worker(world, 1))
    assert [(job.value, job.timestamp) for job in worker.jobs] == [(b"a", 0.077)]


def test_retention_counts_as_a_drop_once():
    world, _ = with_topic(configs={"retention.ms": "1"})
    send(world, b"a", b"b")
    world.run_until(lambda: replica_of(leader(world)).log_start_offset == 2, 10, "nothing expires")
    assert drops(world) == {"retention": 2}


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("unit_bytes", "size_bytes", "codec", "limit"),
    [
        (16, 17 << 20, pb.LZ4, 1 << 20),
        (1 << 16, 17 << 20, pb.ZSTD, 1 << 20),
        (None, (16 << 20) - 20, pb.NONE, 16 << 20),
    ],
)
def test_the_largest_jobs_are_dead_lettered_and_redriven(unit_bytes, size_bytes, codec, limit):
    world, unit = founded(), random.Random(1).randbytes(unit_bytes or size_bytes)
    value, configs = unit * (size_bytes // len(unit)), {"max.message.bytes": str(limit)}
    call(world, world.nodes[1], "change_queue", pb.CreateQueueRequest(name="t", configs=configs))
    sent = seal(header_for(1, first_timestamp_ms=1, compression=codec), deflate(codec, encode_columns([value])))
    acked(world, produce(leader(world), sent))
    work(world, worker := Worker(world, 1))
    worker.jobs[0].reject("too large")
    work(world, worker, seconds=1)
    assert (dead(world), redrive(world).moved) == (1, 1)
    back = call(world, leader(world), "peek_queue", pb.PeekQueueRequest(source=SOURCE)).deliveries.records
    assert [(record.offset, record.value == value) for record in back] == [(1, True)]
