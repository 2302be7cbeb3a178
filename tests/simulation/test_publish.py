"""`Publish` through any node: a repeat is stored once, keys keep their order, and bad input stores nothing."""

import random

import pytest

from quorumlog.chaos.sim.cluster.failures import SeededBug
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import Pace
from quorumlog.node.api.context import RequestContext
from quorumlog.node.api.messaging.publishing import publish
from quorumlog.node.api.queues import QueuesApi
from quorumlog.node.broker.core.cluster.producer_ids import ProducerIds
from quorumlog.node.broker.core.peers.leader_calls import LeaderCalls
from quorumlog.node.broker.produce import internal_producer, linger, receipt_expiry
from quorumlog.node.broker.produce.stages import WriteStages
from quorumlog.node.replica import receipts, snapshots
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.messaging_pb2 import Message, PublishRequest
from quorumlog.proto.murmur2 import partition_for_key
from tests.simulation.scenes import (
    CALM,
    answer,
    fetch,
    fetched,
    founded,
    isolate,
    leader,
    others,
    replica_of,
    restart,
    values_on,
    with_topic,
)

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def request_of(*values, request_id="id", topic="t", key=b""):
    return PublishRequest(topic=topic, request_id=request_id, messages=[Message(key=key, value=one) for one in values])


def begin(node, request, user=None, seconds=30.0, traceparent=""):
    """Start a `Publish`. Its error, or None for success, will be appended to the list returned."""
    errors = []
    publish(node.api, RequestContext("test", user), request, errors.append, seconds, traceparent)
    node.pump()
    return errors


def published(world, node, request, **options):
    """Publish, and return the error, or None for success."""
    return answer(world, begin(node, request, **options), seconds=40)


def stored(world, partition=0):
    return values_on(world, leader(world, partition), partition)


def remembered(world):
    """How many request ids each node remembers for partition 0 of `t`."""
    return [replica_of(node).partition.receipts.request_count for node in world.nodes.values()]


@pytest.mark.main_path
def test_a_repeat_has_the_same_user_id_and_messages():
    world, _ = with_topic()
    at_once = [begin(node, request_of(b"a", b"b")) for node in [*world.nodes.values()] * 2]
    assert [answer(world, errors) for errors in at_once] == [None] * 6
    assert stored(world) == [b"a", b"b"]
    one_repeat_and_three_new = [
        begin(world.nodes[1], request_of(b"a", b"b")),  # the repeat shares a batch with the new ones
        begin(world.nodes[1], request_of(b"a", b"c")),
        begin(world.nodes[1], request_of(b"a", b"b", request_id="other")),
        begin(world.nodes[1], request_of(b"a", b"b"), user="other"),
    ]
    assert [answer(world, errors) for errors in one_repeat_and_three_new] == [None] * 4
    for _ in range(2):
        assert published(world, world.nodes[2], request_of(b"d", request_id="")) is None
    assert b"".join(stored(world)) == b"ab" + b"ac" + b"ab" + b"ab" + b"dd"


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(2))
def test_repeats_through_crashes_are_stored_once_and_in_key_order(seed, monkeypatch):
    monkeypatch.setattr(snapshots, "SNAPSHOT_SIZE_BYTES_MIN", 300)
    monkeypatch.setattr(snapshots, "SNAPSHOT_AMPLIFICATION_MIN", 0)
    world, _ = with_topic(seed, partitions=2, configs={"max.message.bytes": "1024"})
    rng = random.Random(seed)
    keys = [b"a", b"b", b"c", b"d"]
    sent = []
    for number in range(15):
        # Twelve numbered values of 200 bytes, which need several batches.
        messages = [Message(key=rng.choice(keys), value=b"%0200d" % (len(sent) + one)) for one in range(12)]
        request = PublishRequest(topic="t", request_id=str(number), messages=messages)
        sent += messages
        begin(rng.choice([*world.nodes.values()]), request)
        world.run(rng.uniform(0, 0.03))
        restart(world, rng.choice([*world.nodes.values()]))
        errors = []
        while errors != [None]:  # repeat it until it succeeds
            errors = begin(rng.choice([*world.nodes.values()]), request, seconds=rng.choice([0.02, 5]))
            error = answer(world, errors)
            assert error is None or error.retriable
    for partition in range(2):
        assert stored(world, partition) == [one.value for one in sent if partition_for_key(one.key, 2) == partition]


def test_a_crowd_of_requests_shares_batches_in_order_and_a_lone_one_is_not_held(monkeypatch):
    monkeypatch.setattr(linger, "GAP_SECONDS", 0.2)  # several commits fit into it
    world, _ = with_topic()
    node = leader(world)
    values = [b"%d" % number for number in range(20)]
    applied_before = replica_of(node).applied
    answers = []
    for number, value in enumerate(values):
        answers.append(begin(node, request_of(value)))
        if number >= linger.CONCURRENT_MIN:
            world.run(0.1)
    cancel = publish(node.api, RequestContext("test"), request_of(b"given up"), done=pytest.fail)
    cancel()
    assert [answer(world, errors) for errors in answers] == [None] * len(values)
    assert stored(world) == values
    assert replica_of(node).applied - applied_before == 4  # two batches, each with its receipt
    published(world, node, request_of(b"might begin the next crowd"))
    lone = begin(node, request_of(b"lone"))
    world.run(0.1)
    assert lone == [None]


def test_a_repeat_after_added_partitions_loses_nothing():
    world, _ = with_topic(partitions=2)
    keys = [b"%d" % number for number in range(30)]
    request = PublishRequest(topic="t", request_id="id", messages=[Message(key=key, value=key) for key in keys])
    published(world, world.nodes[1], request)
    replies = []
    world.nodes[1].broker.parts.forwarder.add_partitions(pb.AddPartitionsRequest(name="t", total=3), replies.append)
    answer(world, replies)
    assert published(world, world.nodes[1], request) is None
    assert all(key in stored(world, partition_for_key(key, 3)) for key in keys)


def test_ids_expire_on_an_idle_partition(monkeypatch):
    monkeypatch.setattr(receipt_expiry, "ID_LIFETIME_SECONDS", 6)
    monkeypatch.setattr(receipt_expiry, "SAMPLE_SECONDS", 1)
    world, _ = with_topic(pace=CALM)
    published(world, world.nodes[1], request_of(b"a"))
    world.run(5)
    assert (published(world, world.nodes[2], request_of(b"a")), stored(world)) == (None, [b"a"])
    world.run(4)
    assert remembered(world) == [0] * 3
    assert (published(world, world.nodes[2], request_of(b"a")), stored(world)) == (None, [b"a", b"a"])


def test_forgetting_a_deleted_queue_keeps_the_ids_of_a_partition_that_was_set_back():
    world, _ = with_topic()
    published(world, world.nodes[1], request_of(b"a"))
    world.run(2)
    # What the leader has noted before an unsafe recovery: more ids than there are now, and a source that is gone.
    (ages,) = leader(world).broker.parts.receipt_expiry._ages.values()
    ages.expired_below = 100
    ages.sources._missing_since = {7: world.clock.now() - 2 * receipt_expiry.MISSING_QUEUE_SECONDS}
    world.run(2)
    assert (published(world, world.nodes[2], request_of(b"a")), stored(world)) == (None, [b"a"])


def test_the_window_is_bounded_by_count_and_by_memory_at_the_cost_of_the_largest(monkeypatch):
    """The window is the ids that a partition remembers. When memory is short, the partition with the most forgets."""
    monkeypatch.setattr(receipts, "REQUEST_IDS_MAX", 40)
    monkeypatch.setattr(receipt_expiry, "CHECK_SECONDS", 3)
    monkeypatch.setattr(receipt_expiry, "REQUEST_MEMORY_BYTES", 4 << 20)  # per id, so that a node has memory for 32
    world, _ = with_topic()
    create_topic(world, "quiet", 1, None)
    published(world, world.nodes[1], request_of(b"a", topic="quiet"))
    for errors in [begin(world.nodes[1], request_of(b"a", request_id=str(number))) for number in range(50)]:
        answer(world, errors)
    assert max(remembered(world)) == 40
    world.run(4)
    assert remembered(world) == [31] * 3  # `quiet` keeps its one id
    published(world, world.nodes[2], request_of(b"a", request_id="49"))
    published(world, world.nodes[2], request_of(b"a", topic="quiet"))
    assert (len(stored(world)), values_on(world, leader(world, topic="quiet"), topic="quiet")) == (50, [b"a"])


@pytest.mark.sweep(quick=0)
def test_doctor_warns_while_ids_last_under_a_minute(monkeypatch):
    monkeypatch.setattr(receipt_expiry, "REQUEST_MEMORY_BYTES", 16 << 20)  # per id, so that a node has memory for 8
    monkeypatch.setattr(receipt_expiry, "CLIENT_RETRY_SECONDS", 6)
    monkeypatch.setattr(receipt_expiry, "REPORT_SECONDS", 6)
    monkeypatch.setattr(receipt_expiry, "SAMPLE_SECONDS", 1)
    world, _ = with_topic(pace=CALM)
    node = leader(world)

    def publish_every(seconds, count):
        """Publish `count` times, `seconds` apart. Returns the codes of the findings about request ids."""
        for _ in range(count):
            published(world, node, request_of(b"a", request_id=str(world.clock.now())))
            world.run(seconds)
        return [one.code for one in node.broker.parts.reporting.status().findings if one.code.startswith("REQUEST")]

    assert publish_every(0.5, 20) == ["REQUEST_IDS_SHORT_LIVED"]
    assert node.broker.parts.receipt_expiry.id_lifetime_seconds == pytest.approx(4, abs=1)  # 8 ids, two a second
    assert publish_every(1, 10) == []


def test_the_trace_context_of_a_call_is_no_part_of_its_identity_and_never_makes_it_too_large():
    world, _ = with_topic(configs={"max.message.bytes": "1024"})
    node = leader(world)
    first, second = (f"00-{'a' * 32}-{digit * 16}-01" for digit in "12")  # two spans of one trace
    own = [Message(headers={name: b"own"}) for name in ("traceparent", "ql.traceparent")]
    messages = [Message(value=b"v"), *own, Message(value=bytes(1000))]
    for traceparent in (first, second, ""):
        request = PublishRequest(topic="t", request_id="id", messages=messages)
        assert published(world, node, request, traceparent=traceparent) is None
    assert published(world, node, request_of(b"v"), traceparent="no context") is None
    records = fetched(world, fetch(node, 0)).rows.records
    assert [[(one.name, one.value) for one in record.headers] for record in records] == [
        [("traceparent", first.encode())],
        [("traceparent", b"own")],
        [("ql.traceparent", b"own")],
        [],  # the header would have made it too large
        [],  # its call's context was malformed
    ]


def test_tombstones_headers_and_empty_fields_are_stored_as_our_producer_does():
    world, _ = with_topic()
    messages = [Message(), Message(key=b"k", tombstone=True, headers={"b": b"2", "a": b""})]
    assert published(world, world.nodes[1], PublishRequest(topic="t", messages=messages)) is None
    assert published(world, world.nodes[1], request_of()) is None
    empty, tombstone = fetched(world, fetch(leader(world), 0)).rows.records
    assert (empty.HasField("key"), empty.HasField("value"), tombstone.HasField("value")) == (False, True, False)
    assert [(one.name, one.value) for one in tombstone.headers] == [("a", b""), ("b", b"2")]


def test_bad_input_is_refused_before_anything_is_stored():
    world, _ = with_topic(configs={"cleanup.policy": "compact", "max.message.bytes": "2000"})
    good = Message(key=b"k")
    for fields, code in [
        ({"messages": [good, Message(key=b"k", value=bytes(2001))]}, pb.RECORD_TOO_LARGE),
        ({"messages": [good, Message(value=b"no key")]}, pb.INVALID_REQUEST),
        ({"messages": [good, Message(key=b"k", value=b"v", tombstone=True)]}, pb.INVALID_REQUEST),
        ({"messages": [good, Message(key=b"k", headers={"ql.x": b""})]}, pb.INVALID_REQUEST),  # a reserved prefix
        ({"request_id": "é" * 129}, pb.INVALID_REQUEST),  # too long in bytes, though not in characters
        ({"topic": ""}, pb.INVALID_REQUEST),
        ({"topic": "__groups"}, pb.INVALID_REQUEST),
        ({"topic": "none"}, pb.UNKNOWN_TOPIC),
    ]:
        error = published(world, world.nodes[1], PublishRequest(**{"topic": "t", "messages": [good]} | fields))
        assert (error.code, error.retriable) == (code, False)
    assert stored(world) == []


def test_a_full_queue_refuses_new_requests_but_confirms_a_repeat():
    world = founded()
    replies = []
    create = pb.CreateQueueRequest(name="t", policy=pb.QueuePolicy(max_length=2))
    QueuesApi(world.nodes[1].api).change_queue(RequestContext("test"), create, replies.append)
    answer(world, replies)
    answers = [begin(world.nodes[2], request_of(b"job", request_id=name)) for name in "abc"]
    assert [error and error.code for error in (answer(world, one) for one in answers)] == [None, None, pb.QUEUE_FULL]
    assert published(world, world.nodes[3], request_of(b"job", request_id="a")) is None


@pytest.mark.sweep(quick=0)
def test_an_election_is_waited_out_and_a_node_that_is_cut_off_sends_its_client_away():
    world, _ = with_topic(pace=CALM)
    lone = leader(world)
    isolate(world, lone)
    began = world.clock.now()
    waiting = begin(lone, request_of(b"a"))
    assert published(world, others(world, lone)[0], request_of(b"a")) is None
    assert answer(world, waiting, seconds=20).retriable
    assert world.clock.now() - began < 12  # long before its timeout of 30 seconds
    world.cut.clear()
    world.run(5)
    assert stored(world) == [b"a"]


def test_a_timeout_names_its_cause(monkeypatch):
    world, _ = with_topic()
    monkeypatch.setattr(WriteStages, "refuse_for_disk", lambda *_: make_error(pb.STORAGE_FULL, "the disk is full"))
    error = published(world, world.nodes[1], request_of(b"a"), seconds=1)
    assert error.retriable
    assert "the disk is full" in error.message


def test_a_request_that_has_ended_frees_what_it_has_not_sent():
    world, _ = with_topic()
    node = leader(world)
    isolate(world, node)
    begin(node, request_of(b"in flight"))
    world.run(0.01)
    assert published(world, node, request_of(b"waiting"), seconds=0.1).code == pb.TIMED_OUT
    assert [len(sender.waiting) for sender in node.broker.parts.internal_producer._senders.values()] == [0]


# The methods that a write passes through.
STEPS = "_run_due _seal _transmit _finish _run _has_producer_id _take _send_batch _call"
PLACES = [(internal_producer.InternalProducer, step) for step in STEPS.split()]
PLACES += [(LeaderCalls, "_attempt_after"), (LeaderCalls, "_finish"), (ProducerIds, "_allocate")]


@pytest.mark.sweep(quick=4)
@pytest.mark.parametrize(("place", "step"), PLACES)
def test_an_exception_in_the_internal_producer_strands_no_later_write(place, step, monkeypatch):
    def fail(*_):
        raise SeededBug(step)

    world, _ = with_topic(pace=Pace())
    node = leader(world)
    failures = node.broker.context.supervisor.failures
    with monkeypatch.context() as patch:
        patch.setattr(place, step, fail)
        first = begin(node, request_of(b"first", request_id=""))
        world.run(2)
        assert failures
    assert published(world, node, request_of(b"later", request_id="")) is None
    assert len(first) == 1  # it was answered, with or without an error
    assert stored(world)[-1] == b"later"
    assert stored(world).count(b"first") <= 1
    world.run_until(lambda: not failures, 30, "it is still reported")
