"""Following retention, altered tags and lease lengths, with real trims, compaction passes and backups."""

import random
from functools import partial

import pytest

from quorumlog.node.api.context import RequestContext
from quorumlog.node.api.queues import QueuesApi
from quorumlog.node.broker.cleanup import compaction
from quorumlog.node.queues import scanner
from quorumlog.proto import backup_pb2 as bp
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.names import group_queue_name
from quorumlog.proto.queue_headers import TAG
from quorumlog.raft import EntryKind
from quorumlog.tools.backup.replay import Replay
from tests.simulation.helpers import backup
from tests.simulation.helpers import compaction as by_key
from tests.simulation.helpers.held_messages import ack, ask, churn, copies, freed, holding, peek, put, receive, record  # noqa: F401
from tests.simulation.helpers.queues import SOURCE, Worker, call, small, with_queue, work  # noqa: F401
from tests.simulation.scenes import answer, founded, leader, restart, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def retag(world, name, *tags):
    queue = ask(world, "change_queue", pb.AlterQueueRequest(name=name, policy={"tags": tags}, fields=["tags"])).queue
    ask(world, "describe_queue", pb.QueuePartition(queue=name, tags_version=queue.tags_version))
    return queue


def counts(world, name="t"):
    world.run(0.5)
    stats = ask(world, "describe_queue", pb.QueuePartition(queue=name))
    return stats.ready, stats.leased, stats.totals["missed"]


def delete_records(world, offset):
    request = pb.DeleteRecordsRequest(topic="t", before_offset=offset)
    assert not answer(world, by_key.call(leader(world), "delete_records", request)).error.code


def restored(source, queue):
    point = backup.ask(source, "checkpoint", bp.CheckpointRequest())
    read = bp.ExportLogRequest(first_index=point.first_index, last_index=point.last.index, checkpoint=point.last)
    saved = bp.LogEntries.FromString(backup.ask(source, "export_log", read).entries).entries
    entries = list(Replay(point.state, point.last.index, point.state.timers, {}).entries(saved))
    topic = bp.ImportTopic(create={"name": "t"}, topic_id=queue.topic_id, queues=[queue])
    backup.import_cluster(world := founded(), topic=topic)
    backup.import_all(world, entries, random.Random(1))
    return world


@pytest.mark.sweep(quick=0)
def test_a_restore_ends_the_long_leases_of_the_old_clusters_workers():
    put(source := with_queue(with_topic()[0], topic="t"), record(b"job"))
    (worker := Worker(source, 1)).session.lease_ms = 3_600_000
    work(source, worker)
    assert counts(source) == (0, 1, 0)
    assert counts(restored(source, leader(source).broker.catalogue.queues["t"])) == (1, 0, 0)


@pytest.mark.main_path
def test_a_following_queue_keeps_its_counts_tags_and_leases_through_restarts_and_a_restore():
    source = with_queue(with_topic()[0], topic="t", follows_retention=True, tags=["a"])
    for number in range(20):
        put(source, record(b"x", {TAG: b"b" if number % 2 else b"a"}))
    queue = retag(source, "t", "b")
    assert counts(source) == (10, 0, 0)
    delete_records(source, 6)
    got = ask(source, "receive", pb.ReceiveRequest(source=SOURCE, lease_ms=3_600_000)).deliveries
    for node in source.nodes.values():
        restart(source, node)
    assert counts(source) == (6, 1, 3)

    world = restored(source, queue)
    assert counts(world) == (6, 1, 3)
    assert ask(world, "describe_queue", SOURCE).totals["skipped"] == 10
    delete_records(world, 15)
    ack = pb.Settlement(lease={"offset": 7, "leader_epoch": got.leader_epoch, "serial": got.first_serial}, strict=True)
    assert not ask(world, "settle", pb.SettleRequest(source=SOURCE, settlements=[ack])).refused
    assert counts(world) == (3, 0, 6)
    assert [receive(world, 1).records[0].offset for _ in range(3)] == [15, 17, 19]


def test_a_queues_own_topic_waits_for_a_following_queue():
    ask(
        world := holding(),
        "change_queue",
        pb.CreateQueueRequest(name="u", topic="t", policy={"follows_retention": True}),
    )
    churn(world)
    world.run(2)
    assert counts(world, "u") == (11, 0, 0)
    for _ in range(11):
        ack(world, [one.offset for one in receive(world, 1, "u").records], "u")
    assert counts(world, "u") == (0, 0, 0)
    freed(world)


def test_a_share_group_counts_what_compaction_removes_far_ahead_of_it(monkeypatch):
    monkeypatch.setattr(scanner, "SCAN_AHEAD", 2)
    world, name = with_topic()[0], group_queue_name("share", "g", "t")
    group = {"group": "g", "group_type": "share", "policy": {"follows_retention": True}}
    ask(world, "change_queue", pb.CreateQueueRequest(name=name, topic="t", **group))
    counts(world, name)
    by_key.put(world, "a", *"b" * 10)
    by_key.alter(world, {"cleanup.policy": "compact", "max.compaction.lag.ms": "2000"})
    by_key.wait_for_compaction(world)
    left = len(by_key.rows_on(world, leader(world)))
    assert counts(world, name) == (left, 0, 11 - left)


def test_a_pass_that_chose_by_earlier_tags_does_not_count(monkeypatch):
    def postpone(self, run, kind, *rest):
        step = partial(propose, self, run, kind, *rest)
        last.append(step) if kind is EntryKind.CONTROL else step()

    last, propose = [], compaction.Compactor._propose
    monkeypatch.setattr(compaction.Compactor, "_propose", postpone)
    ask(world := holding(), "change_queue", pb.CreateQueueRequest(name="u", topic="t", policy={"tags": ["a"]}))
    put(world, record(b"waits", {TAG: b"a"}))
    receive(world, 1)
    churn(world, headers={TAG: b"b"})
    world.run_until(lambda: bool(last), 5, "no pass")
    retag(world, "u", "a", "b")
    world.run(1.5)
    leader(world).enter(last.pop())
    world.run(0.2)
    assert len(peek(world, "u")) == 11


def test_a_job_that_was_renewed_for_long_outlasts_silence_and_a_leader():
    put(world := with_queue(founded(), lease_ms=1000), record(b"long"), record(b"usual"))
    work(world, worker := Worker(world, 1, 2))
    renewed = worker.jobs[0].renew("1h")
    work(world, worker)
    renewed.result(0)
    restart(world, leader(world))
    world.run(6)
    assert [one.value for one in receive(world, 2).records] == [b"usual"]
    late, acked = worker.jobs[1].renew(5), worker.jobs[0].ack()
    work(world, worker)
    assert (type(late.exception(0)).__name__, acked.exception(0)) == ("LeaseLost", None)


def test_refusals():
    def code(request, method="change_queue"):
        return call(world, leader(world), method, request).error.code

    world, follows = with_queue(founded()), {"follows_retention": True}
    ask(world, "change_queue", pb.CreateQueueRequest(name="u", topic="t"))
    tags = partial(pb.AlterQueueRequest, policy={"tags": ["a"]}, fields=["tags"])
    for request in (
        tags(name="t"),
        pb.AlterQueueRequest(name="u", policy=follows, fields=list(follows)),
        pb.CreateQueueRequest(name="v", policy=follows),
        pb.CreateQueueRequest(name="v", topic="t", policy=follows, group="g", group_type="share"),
    ):
        assert code(request) == pb.INVALID_CONFIG
    assert code(pb.ReceiveRequest(source=SOURCE, lease_ms=1 << 63), "receive") == pb.INVALID_REQUEST


def test_a_watch_follows_the_leader_and_ends_with_its_queue():
    def watch(nodes):
        replies, request = [], pb.WatchQueueRequest(queue="t", max_wait_ms=60_000)
        for node in nodes:
            QueuesApi(node.api).watch_queue(RequestContext("grpc"), request, replies.append)
        world.run(1)
        return replies

    world = with_queue(with_topic()[0], topic="t")
    replies = watch(world.nodes.values())
    assert replies == []
    put(world, record(b"job"))
    assert counts(world) == (1, 0, 0)
    assert [one.available for one in replies] == [{0: 1}]
    (old := leader(world)).crash()
    world.run(5)
    assert [one.available for one in replies] == [{0: 1}] * 2
    ask(world, "change_queue", pb.DeleteQueueRequest(name="t"))
    world.run(1)
    assert replies[2:] == [pb.WatchQueueResponse()]
    assert [one.error.code for one in watch(one for one in world.nodes.values() if one is not old)] == [
        pb.UNKNOWN_QUEUE
    ] * 2
