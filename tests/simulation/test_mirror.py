"""A mirrored partition is filled through failovers and repeated requests, and promoted."""

import random
from functools import partial

import pytest

from quorumlog.chaos.sim.cluster.node import CALLER
from quorumlog.common.mirrors import health
from quorumlog.common.mirrors.problems import add_problem, problems_of
from quorumlog.node.groups.state import GroupsState
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.replica.partition import PartitionMachine
from quorumlog.node.telemetry.metrics import Metric, Sample
from quorumlog.node.telemetry.mirrors import survey_mirrors
from quorumlog.proto import backup_pb2 as bp
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mirror_pb2 as mp
from quorumlog.proto.internal_pb2 import UpdateMirror
from quorumlog.tools.backup.replay import Replay
from tests.simulation.helpers import backup, unread
from tests.simulation.helpers.compaction import EAGER, alter, keyed, offsets_on_all_replicas, rows_on
from tests.simulation.helpers.mirror import FOREVER, append, call, change, mirrored, send, sparse
from tests.simulation.helpers.topics import controller
from tests.simulation.helpers.transactions import Producer, start
from tests.simulation.helpers.unread import log_start, pass_days
from tests.simulation.scenes import acked, answer, leader, others, produce, replica_of, restart

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.main_path
@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(1, 9))
def test_records_keep_offsets_and_timestamps_through_failovers_and_compaction(seed):
    world, rng, batches, expected, end = mirrored(seed), random.Random(seed), [], [], 0
    for _ in range(8):
        base, deltas = end + rng.choice((0, 3, 5 << 30)), sorted(rng.sample(range(5), rng.randint(1, 5)))
        batches.append(sparse(base, deltas, 5, stamp=(stamp := rng.choice((0, 0, 500, 900, 1 << 50)))))
        expected += [(base + delta, b"%d" % (base + delta), stamp or 100 + delta) for delta in deltas]
        end = base + 5
    for count in range(1, 9):
        source = mp.SourceRange(batches=batches[:count], end_offset=batches[count - 1].base_offset + 5, epoch=count)
        if rng.random() < 0.4:
            send(world, append=source)
            world.run(rng.random() * 0.005)
            restart(world, leader(world))
        send(world, append=source)
        while (response := answer(world, send(world, append=source))).error.code:
            assert response.error.retriable, response.error
            world.run(0.1)
        assert (response.end_offset, response.progress.source_epoch) == (source.end_offset, count)
    assert append(world, end_offset=end + 12).end_offset == end + 12
    assert replica_of(leader(world)).readable_end == expected[-1][0] + 1  # a gap is no lag

    def check():
        for offset in (0, *(rng.choice(expected)[0] + rng.choice((0, 1, 2)) for _ in range(4))):
            rows = [(row.offset, row.key, row.timestamp_ms) for row in rows_on(world, leader(world), offset)]
            assert rows == [row for row in expected if row[0] >= offset]

    check()
    change(world, alter=pb.AlterTopicRequest(name="t", set=EAGER))
    world.run_until(lambda: replica_of(leader(world)).partition.compaction.offset > expected[-1][0], 20, "compaction")
    check()


def test_an_overlap_is_cut_and_deleted_records_are_counted_once():
    world, native = mirrored(), keyed("abcd")
    assert append(world, end_offset=2, log_start_offset=2).progress.missed == 0
    assert append(world, native, end_offset=4).end_offset == 4
    assert append(world, sparse(0, [1, 5, 6]), end_offset=7).end_offset == 7
    assert [(row.offset, row.key) for row in rows_on(world, leader(world), 2)] == [
        (2, b"c"),
        (3, b"d"),
        (5, b"5"),
        (6, b"6"),
    ]
    assert append(world, sparse(9, [0]), from_offset=9, end_offset=10).end_offset == 7
    for bad in (sparse(7, [3, 1], 5), sparse(7, [0], headers=(("ql.x", b""),)), sparse(7, [0, 9], 5), sparse(20, [0])):
        assert append(world, bad, end_offset=12).error.code == pb.BATCH_INVALID
    for _ in range(2):
        assert append(world, end_offset=10, log_start_offset=10).progress.missed == 3
    assert replica_of(leader(world)).log_start_offset == 10


def test_only_the_mirror_writes_before_promotion_and_only_clients_after_it():
    world = mirrored()
    refusal = answer(world, produce(leader(world), keyed("a"))).error
    assert ("promote" in refusal.hint, refusal.retriable) == (True, False)
    producer = Producer(world)
    assert (producer.add(0), producer.send(b"v"), producer.end(commit=False)) == (pb.OK, refusal.code, pb.OK)
    world.run(1)
    append(world, sparse(0, [0]), end_offset=1)
    send(world, promote=True)
    assert append(world, sparse(1, [0]), end_offset=2).progress.promoted_at == 1
    assert acked(world, produce(leader(world), keyed("a"))).base_offset == 1
    restart(world, leader(world))
    world.run(2)
    assert append(world, sparse(2, [0]), end_offset=3).end_offset == 1
    assert offsets_on_all_replicas(world) == [0, 1]
    (partition := PartitionMachine()).restore(replica_of(leader(world)).partition.snapshot())
    assert partition.mirror.promoted_at == 1

    topic_id, catalogue = replica_of(leader(world)).descriptor.topic_id, Catalogue()
    for partitions in (2, 1):
        change(world, update=UpdateMirror(topics=[{"topic_id": topic_id, "promoted_partitions": partitions}]))
        catalogue.restore(leader(world).broker.catalogue.snapshot())
        assert catalogue.topics["t"].mirrored == (partitions != 1)


def test_a_copied_commit_never_replaces_one_that_was_made_here():
    world = mirrored()
    node, topic_id = leader(world, 0, "__groups"), replica_of(leader(world)).descriptor.topic_id

    def copy(request, reply):
        node.broker.answer(pb.CommitOffsetsResponse, node.broker.parts.mirror.offsets(request), reply)

    def commit(offset, copied):
        row = pb.OffsetAndEpoch(partition=pb.TopicPartition(topic_id=topic_id), offset=offset, leader_epoch=9)
        method = copy if copied else node.broker.parts.groups.commit_offsets
        answer(world, start(node, lambda _: method, pb.CommitOffsetsRequest(group="g", offsets=[row])))
        (state := GroupsState()).restore(node.broker.parts.groups.coordinator_of("g").state.snapshot())
        (stored,) = state.groups["g"].offsets.values()
        return stored.offset, stored.leader_epoch, stored.mirrored

    assert [commit(5, True), commit(3, True)] == [(5, None, True), (3, None, True)]
    assert commit(4, False) == commit(8, True) == (4, 9, False)


@pytest.mark.sweep(quick=0)
def test_a_backup_taken_while_gaps_are_filled_is_restored_as_an_ordinary_topic():
    world = mirrored()
    append(world, sparse(5, [0, 2]), end_offset=20)
    first = backup.ask(world, "checkpoint", bp.CheckpointRequest())
    append(world, sparse(30, [1]), end_offset=40)
    last = backup.ask(world, "checkpoint", bp.CheckpointRequest()).last
    read = bp.ExportLogRequest(first_index=first.first_index, last_index=last.index, checkpoint=last)
    saved = bp.LogEntries.FromString(backup.ask(world, "export_log", read).entries).entries
    restored, replay = backup.restoring(1, FOREVER), Replay(first.state, first.last.index, first.state.timers, {})
    backup.import_all(restored, list(replay.entries(saved)), random.Random(1))
    assert backup.content(restored) == backup.content(world)
    assert acked(restored, produce(leader(restored), keyed("a"))).base_offset == 40


def update(world, **fields):
    change(world, update=UpdateMirror(topics=[{"topic_id": replica_of(leader(world)).descriptor.topic_id, **fields}]))


def test_an_operators_change_lasts_or_is_refused():
    world = mirrored(report={"details": {}})

    def refused(method, request):
        return bool(answer(world, start(controller(world), lambda _: method, request)).error.code)

    def retention_after_copying():
        change(world, alter=pb.AlterTopicRequest(name="t", set={"retention.ms": "5000"}))
        (catalogue := Catalogue()).restore(leader(world).broker.catalogue.snapshot())
        return catalogue.topics["t"].configs["retention.ms"], list(catalogue.topics["t"].mirror.own_configs)

    admin, reset = controller(world).broker.parts.admin, pb.AlterTopicRequest(name="t", reset=["retention.ms"])
    assert refused(admin.alter_topic, reset)
    assert refused(admin.alter_topic, pb.AlterTopicRequest(name="t", set={"cleanup.policy": "compact"}))
    assert refused(admin.add_partitions, pb.AddPartitionsRequest(name="t", total=2))
    alter(world, FOREVER)
    assert retention_after_copying() == ("-1", ["retention.ms"])
    assert not refused(admin.alter_topic, reset)
    assert retention_after_copying() == ("5000", [])
    change(world, add_partitions=pb.AddPartitionsRequest(name="t", total=2))
    update(world, promoted_partitions=2)
    assert not refused(admin.add_partitions, pb.AddPartitionsRequest(name="t", total=3))


@pytest.mark.parametrize("ended_by", ["promotion", "operator"])
def test_a_copy_follows_the_log_start_until_it_has_its_own_retention(ended_by):
    world = mirrored(configs={"retention.ms": "100"}, report={"details": {}})
    append(world, sparse(0, [0, 1, 2]), end_offset=3, log_start_offset=1)
    world.run(2 * leader(world).broker.context.config.retention_check_seconds + 1)
    assert replica_of(leader(world)).log_start_offset == 1
    if ended_by == "promotion":
        update(world, promoted_partitions=1)
    else:
        alter(world, FOREVER)
        append(world, end_offset=3, log_start_offset=2)
        assert replica_of(leader(world)).log_start_offset == 1
        alter(world, {"retention.ms": "100"})
    world.run_until(lambda: replica_of(leader(world)).log_start_offset == 3, 20, "retention")


def test_a_mirror_run_with_endless_retention_still_follows_the_log_start():
    world = mirrored(report={"details": {"overrides": ["retention.ms"]}})
    append(world, sparse(0, [0, 1, 2]), end_offset=3)
    append(world, end_offset=3, log_start_offset=2)
    assert replica_of(leader(world)).log_start_offset == 2


def test_a_copy_follows_the_log_start_only_as_far_as_its_own_groups_have_read():
    world = mirrored(report={"details": {}})
    append(world, sparse(0, [0, 1, 2, 3]), end_offset=4)
    unread.commit(world, "analytics", 1)
    copied = pb.CommitOffsetsRequest(group="billing")
    copied.offsets.add(partition={"topic_id": replica_of(leader(world)).descriptor.topic_id}, offset=0)
    replies = [call(node, "offsets", copied) for node in world.nodes.values()]
    assert any(not answer(world, one).error.code for one in replies)
    append(world, end_offset=4, log_start_offset=3)
    world.run(1)
    assert log_start(world) == 1
    unread.commit(world, "analytics", 4)
    world.run(2)
    assert log_start(world) == 3


@pytest.mark.sweep(quick=0)
def test_a_held_copy_on_a_filling_disk_still_refuses_under_a_new_leader(monkeypatch):
    def copy_next():
        end = replica_of(leader(world)).high_watermark
        return append(world, sparse(end, [0]), from_offset=end, end_offset=end + 1, log_start_offset=3).error.code

    unread.set_margin(monkeypatch, 500)
    world = mirrored(report={"details": {}})
    append(world, *(sparse(offset, [0]) for offset in range(4)), end_offset=4)
    unread.commit(world, "analytics", 0)
    assert copy_next() == pb.OK
    for node in world.nodes.values():
        unread.set_space(node, is_low=True)
    world.run(1)
    for _ in range(3):
        assert copy_next() == pb.STORAGE_FULL
        old = leader(world)
        request = pb.TransferLeadershipRequest(topic="t", to_node_id=others(world, old)[0].node_id)
        old.enter(partial(old.api.transfer_leadership, CALLER, request, lambda _: None))
        for _ in range(50):
            assert copy_next() != pb.OK
            world.run(0.02)
        assert leader(world) is not old


def test_records_count_their_age_from_the_promotion():
    world = mirrored(configs={"retention.ms": "86400000"}, report={"details": {}})
    append(world, sparse(0, [0, 1, 2]), end_offset=3)
    pass_days(world, 30)
    assert not answer(world, send(world, preview_retention=True)).kept_from
    update(world, promoted_partitions=1)
    world.run(3)
    assert log_start(world) == 0
    pass_days(world, 32)
    assert log_start(world) == 3


def test_the_sources_size_limit_waits_for_the_promotion_and_then_cuts_as_previewed():
    world = mirrored(configs={"retention.bytes": "1000"}, report={"details": {}})
    alter(world, FOREVER)
    append(world, *(sparse(n, [0]) for n in range(200)), end_offset=200)
    world.run(2 * leader(world).broker.context.config.retention_check_seconds + 1)
    replica = replica_of(leader(world))
    [(limit, offset)] = answer(world, send(world, preview_retention=True)).kept_from.items()
    assert (limit, replica.log_start_offset) == ("retention.bytes", 0)
    update(world, promoted_partitions=1)
    world.run_until(lambda: replica.log_start_offset > 0, 20, "retention")
    assert replica.log_start_offset == offset


def test_findings_and_metrics_show_a_mirror_that_lags_dies_or_diverges(monkeypatch):
    monkeypatch.setattr(health, "STALE_SECONDS", 2)
    monkeypatch.setattr(health, "SILENT_SECONDS", 3)
    world = mirrored()

    def seen():
        sample, brokers = Sample(), [node.broker for node in world.nodes.values()]
        for broker in brokers:
            survey_mirrors(broker, sample)
        states = [state for (_, state), count in sample.numbers[Metric.MIRROR_TOPICS].items() for _ in range(count)]
        return states + [one.severity for broker in brokers for one in broker.parts.mirror.findings()]

    update(world, contact=True)
    assert seen() == ["following"]
    world.run(1.5)
    assert seen() == ["unknown", pb.WARNING]
    update(world, contact=True, report={"details": {"behind_since_ms": 1}})
    assert seen() == ["lagging", pb.WARNING]
    world.run(3)
    assert seen() == ["stalled", pb.PROBLEM]
    update(world, promoting=True)
    for node in world.nodes.values():
        restart(world, node)
    world.run(3)
    update(world, contact=True, report={})
    assert seen() == ["stalled", pb.PROBLEM]
    update(world, promoted_partitions=1)
    assert seen() == ["promoted", pb.WARNING]
    update(world, diverged="it grows")
    assert seen() == ["diverged", pb.WARNING]
    update(world, forget=True)
    assert seen() == []


def test_a_mirror_of_release_0_3_is_refused_where_it_would_pass_for_the_operator():
    world = mirrored()  # its report has no details
    node = leader(world)
    responses = []
    node.enter(lambda: node.api.alter_topic(CALLER, pb.AlterTopicRequest(name="t", set=FOREVER), responses.append))
    assert answer(world, responses).error.code == pb.UNSUPPORTED_VERSION
    assert not node.broker.catalogue.topics["t"].mirror.own_configs


@pytest.mark.sweep(quick=0)
def test_the_code_of_a_problem_is_stored():
    world = mirrored()
    node = leader(world)
    update = UpdateMirror(topics=[{"topic_id": node.broker.catalogue.topics["t"].topic_id}])
    add_problem(update.topics[0].report, "SOURCE_NO_LEADER", "any wording")
    change(world, update=update)
    restart(world, node)
    world.run(3)
    catalogue = node.broker.catalogue
    assert [one.code for one in problems_of(catalogue.topics["t"].mirror.report)] == ["SOURCE_NO_LEADER"]
