"""The transaction coordinator and its participants, with repeated requests, failovers and recoveries."""

from functools import partial

import pytest

from quorumlog.chaos.sim.cluster.logs import applied_entries
from quorumlog.chaos.sim.cluster.world import Pace, World
from quorumlog.node.broker.transactions import findings as old_transactions
from quorumlog.node.groups.state import GroupsState
from quorumlog.node.replica.partition import PartitionMachine
from quorumlog.node.storage.log.entry import decode_header
from quorumlog.node.transactions import decisions
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import GroupCommand, TransactionControl
from quorumlog.raft import EntryKind
from tests.simulation.helpers.recovering import recovered
from tests.simulation.helpers.transactions import COORDINATOR, Producer, start
from tests.simulation.scenes import (
    answer,
    fetch,
    fetched,
    isolate,
    leader,
    leaders,
    others,
    replica_of,
    restart,
    with_topic,
)

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def cluster(id_retention=3600, **configs):
    pace = Pace(retention_check_seconds=0.5, transactional_id_retention_seconds=id_retention)
    return with_topic(partitions=2, configs=configs, pace=pace, make=partial(World, groups_partitions=1))[0]


@pytest.fixture
def world():
    return cluster()


def visible(world, partition=0, node=None):
    part = fetched(world, fetch(node or leader(world, partition), 0, partition=partition, any_replica=True))
    assert not part.error.code
    return [row.value for row in part.rows.records]


def is_open(world):
    return any(any(one.parts.transactions.participants.open_transactions()) for one in world.brokers().values())


@pytest.mark.parametrize("new_epoch", [True, False])
def test_ending_twice_succeeds_only_with_the_same_outcome(world, new_epoch):
    producer = Producer(world, new_epoch=new_epoch)
    assert producer.end() == producer.send(b"outside") == pb.INVALID_TRANSACTION_STATE
    producer.write(b"a")
    first = producer.identity
    assert producer.end() == pb.OK
    restart(world, leader(world, 0, COORDINATOR))
    assert producer.end(identity=first) == pb.OK
    assert producer.end(commit=False, identity=first) == pb.INVALID_TRANSACTION_STATE
    assert producer.send(b"late", sequence=1) == pb.INVALID_TRANSACTION_STATE
    assert (visible(world), replica_of(leader(world)).high_watermark) == ([b"a"], 2)


def test_a_sequence_of_an_aborted_batch_is_not_acknowledged_again(world):
    producer = Producer(world, new_epoch=False)
    producer.write(b"x")
    assert producer.end(commit=False) == producer.add(0) == pb.OK
    assert producer.send(b"a") == pb.OUT_OF_ORDER_SEQUENCE
    assert producer.send(b"a", sequence=1) == producer.send(b"a", sequence=1) == producer.end() == pb.OK
    assert visible(world) == [b"a"]


def test_delayed_requests_do_not_reach_the_next_transaction(world):
    producer = Producer(world)
    producer.write(b"a")
    first = producer.identity
    producer.end()
    producer.write(b"x")
    assert producer.end(identity=first) == producer.send(b"late", sequence=1, identity=first) == pb.PRODUCER_FENCED
    assert producer.end(commit=False) == pb.OK
    assert visible(world) == [b"a"]


def test_open_and_aborted_transactions_survive_snapshots_and_restarts(world):
    producer, other = Producer(world), Producer(world, "other")
    other.write(b"x")
    producer.write(b"a")
    other.write(b"y", sequence=1)
    other.end(commit=False)
    for node in world.nodes.values():
        node.enter(node.broker.snapshot_all)
        node.stop()
    world.start_all()
    world.run(5)
    assert visible(world) == []
    producer.write(b"b", partition=1)
    assert producer.end() == pb.OK
    world.run(1)
    for node in world.nodes.values():
        assert (visible(world, 0, node), visible(world, 1, node)) == ([b"a"], [b"b"])
        assert replica_of(node).readable_end == 2
    without_begins = PartitionMachine()
    for entry in applied_entries(replica_of(node)):
        if entry.kind is EntryKind.RECORDS:
            without_begins.apply(decode_header(entry.data), entry.data)
    assert without_begins.transactions.aborted.bounds == replica_of(node).partition.transactions.aborted.bounds


@pytest.mark.main_path
def test_a_new_coordinator_finishes_a_commit_and_a_deposed_one_answers_nothing(world):
    producer = Producer(world, new_epoch=False)
    producer.write(b"a")
    old, commit = leader(world, 0, COORDINATOR), pb.EndTransactionRequest(producer=producer.identity, commit=True)
    producer.end()
    isolate(world, old)
    assert producer.call("end", commit, node=old, new_epoch=False).error.code == pb.NOT_COORDINATOR
    world.heal()
    world.run(5)

    producer.write(b"b", sequence=1)
    producer.write(b"c", partition=1)
    node = leader(world, 0, COORDINATOR)
    node.broker.parts.transactions._send = lambda *_: None
    answers = producer.start("end", commit, new_epoch=False)
    world.run(0.5)
    assert not answers
    node.crash()
    world.run(5)
    assert (visible(world), visible(world, 1)) == ([b"a", b"b"], [b"c"])


def test_an_old_transaction_is_reported_and_times_out_under_any_coordinator(world, monkeypatch):
    monkeypatch.setattr(old_transactions, "OLD_SECONDS", 2)
    producer = Producer(world, timeout_ms=12_000)
    producer.write(b"x")
    world.run(11)  # its participants have asked about it by now
    node = leader(world, 0, COORDINATOR)
    assert "transaction 'p'" in [finding.subject for finding in node.broker.parts.reporting.status().findings]
    assert is_open(world)
    node.crash()
    world.run(5)
    assert not is_open(world)
    assert producer.add(1) == producer.end() == pb.TRANSACTION_ABORTED
    assert producer.end(commit=False) == pb.OK
    producer.write(b"a")
    assert (producer.end(), visible(world)) == (pb.OK, [b"a"])


def test_used_up_epochs_and_an_expired_id_get_new_producer_ids(monkeypatch):
    world = cluster(id_retention=1)
    monkeypatch.setattr(decisions, "EPOCH_MAX", 1)
    producer, used = Producer(world), []
    for _ in range(4):
        used.append(producer.identity)
        producer.write(b"a")
        assert producer.end() == producer.end(identity=used[-1]) == pb.OK
    assert ([one.epoch for one in used], visible(world)) == ([0, 1, 0, 1], [b"a"] * 4)
    world.run(3)
    assert producer.add(0) == pb.UNKNOWN_PRODUCER
    assert Producer(world).identity.producer_id > producer.identity.producer_id


def test_open_transactions_outlive_the_expiry_and_do_not_delay_that_of_other_ids():
    world, running = cluster(id_retention=1), []
    for number in range(10):
        running.append(Producer(world, f"open-{number}"))
        running[-1].write(b"a")
    idle = Producer(world, "idle")
    restart(world, leader(world, 0, COORDINATOR))
    world.run(5)
    assert idle.add(0) == pb.UNKNOWN_PRODUCER
    assert [producer.end() for producer in running] == [pb.OK] * 10
    assert visible(world) == [b"a"] * 10


def test_a_delayed_batch_is_refused_in_a_transaction(world):
    producer, request = Producer(world), pb.ProduceRequest()
    producer.add(0)
    rows = pb.Rows(records=[pb.Record(value=b"x")], transaction=producer.identity)
    request.batches.add(topic="t", delayed=pb.DelayedBatch(rows=rows, delay_ms=[1]))
    error = answer(world, start(leader(world), lambda one: one.parts.producing.produce, request)).error
    assert (error.code, error.outcome) == (pb.INVALID_REQUEST, pb.NOT_APPENDED)


def test_a_deleted_topic_does_not_hold_a_transaction_up(world):
    producer = Producer(world)
    producer.write(b"a")
    answer(world, start(leader(world), lambda one: one.parts.forwarder.delete_topic, pb.DeleteTopicRequest(name="t")))
    assert producer.end() == pb.OK


def test_retention_keeps_an_open_transaction_and_the_last_marker():
    world = cluster(**{"retention.ms": "1"})
    producer = Producer(world)
    producer.write(b"a")
    world.run(2)
    assert replica_of(leader(world)).log_start_offset == 0
    producer.end()
    world.run(2)
    replica = replica_of(leader(world))
    applied = replica.applied
    world.run(2)
    assert (replica.log_start_offset, replica.high_watermark, replica.applied) == (1, 2, applied)


def test_a_transaction_that_a_recovered_coordinator_has_lost_is_aborted(world):
    producer = Producer(world)
    world.run(1)
    behind = others(world, leader(world, 0, COORDINATOR))[0]
    behind.stop()
    world.run(4)
    producer.write(b"x")
    for node in others(world, behind):
        node.stop()
    behind.start()
    world.run(3)
    recovered(world, behind, COORDINATOR)
    world.start_all()
    world.run_until(lambda: leaders(world) and not is_open(world), 30, "the transaction hangs")
    assert producer.end() == pb.UNKNOWN_PRODUCER
    producer = Producer(world)
    producer.write(b"a")
    assert (producer.end(), visible(world)) == (pb.OK, [b"a"])


@pytest.mark.parametrize(("action", "offset"), [(TransactionControl.COMMIT, 7), (TransactionControl.ABORT, 3)])
def test_pending_offsets_outlast_their_member_and_hold_the_partition_back(action, offset):
    state, partition = GroupsState(), {"topic_id": b"t"}

    def apply(**fields):
        result = state.apply(1, GroupCommand(group="g", **fields))
        state.restore(state.snapshot())
        state.check_invariants()
        return result

    def join(member_id):
        apply(add_member={"member_id": member_id, "topics": ["t"]})
        targets = [{"member_id": member_id, "partitions": [partition]}]
        return apply(set_target={"group_epoch": state.groups["g"].group_epoch, "targets": targets}).changed

    def commit(at, **fields):
        offsets = [{"partition": partition, "offset": at}]
        return apply(commit_offsets={"member_id": "old", "member_epoch": 1, "offsets": offsets}, **fields)

    control = {"transactional_id": "p", "producer_id": 5, "serial": 1}
    join("old")
    apply(transaction_control=control)
    commit(7, transaction={"producer_id": 5})
    commit(3)
    apply(remove_members={"member_ids": ["old"]})
    assert commit(9, transaction={"producer_id": 5}).code == pb.UNKNOWN_MEMBER
    apply(expire_groups={"retention_hours": 0})
    assert apply(delete_group={}).code == pb.GROUP_NOT_EMPTY
    assert join("new") == ()
    assert apply(transaction_control=control | {"action": action}).changed == ("new",)
    apply(transaction_control=control)  # delayed
    assert commit(9, transaction={"producer_id": 5}).code == pb.INVALID_TRANSACTION_STATE
    assert [one.offset for one in state.groups["g"].offsets.values()] == [offset]
