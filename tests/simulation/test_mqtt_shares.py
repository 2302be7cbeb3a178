"""Many shared subscriptions, which one scan of the log serves, under virtual time."""

from random import Random

import pytest

from quorumlog.node.api.queues import QueuesApi
from quorumlog.node.metadata import mqtt_topics
from quorumlog.node.mqtt.wire import Reason
from quorumlog.node.queues import key_scan
from quorumlog.node.queues.backlog import OptionReader
from quorumlog.node.queues.dispatcher import Dispatcher
from quorumlog.proto import client_pb2 as pb
from tests.simulation.scenes import restart

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def stats(fleet):
    """The statistics of each queue. Every shared subscription is a work queue on the topic `mqtt`."""
    return [one for _, one in fleet.keeper.broker.parts.queues.stats()]


def counted(monkeypatch, owner, name):
    """Patch the method `name` of `owner`, and return a list that grows by one with each call."""
    calls = []
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *given: calls.append(name) or original(*given))
    return calls


@pytest.mark.sweep(quick=0)
def test_shared_subscriptions_that_a_message_does_not_match_do_no_work(fleet, monkeypatch):
    service = fleet.client(1).connect()
    for number in range(70):
        service.subscribe(f"$share/g/kind/{number}")
    fleet.world.run(3)
    reads = counted(monkeypatch, OptionReader, "read")
    runs = counted(monkeypatch, Dispatcher, "_run")
    for _ in range(20):
        fleet.produce(*[pb.Record(key=b"other", value=b"x")] * 10)
    fleet.produce(pb.Record(key=b"kind/69", value=b"wanted"))
    assert service.take_payloads() == [b"wanted"]
    assert len(reads) < 5
    assert len(runs) < 100
    assert sum(one.ready for one in stats(fleet)) == 0


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(2))
def test_each_gets_its_messages_through_absence_and_a_change_of_leader(fleet, monkeypatch, seed):
    monkeypatch.setattr(key_scan, "OFFSETS_MAX", 4)
    monkeypatch.setattr(key_scan, "STEP_RECORDS", 16)
    rng = Random(seed)
    # Each filter with the keys that it matches. It is also the client id of its only member.
    filters = {"a/0": ["a/0"], "a/+": ["a/0", "a/1"], "#": ["a/0", "a/1", "b", "c"], "b": ["b"], "none": []}
    for name in filters:
        fleet.client(0).resume(name).subscribe(f"$share/g/{name}").disconnect()
    sent = []  # the keys; a message's payload is its index here
    got = {name: set() for name in filters}
    for turn in range(8):
        keys = rng.choices(["a/0", "a/1", "b", "c"], [1, 2, 1, 20], k=rng.randint(1, 150))
        fleet.produce(*(pb.Record(key=key.encode(), value=b"%d" % at) for at, key in enumerate(keys, len(sent))))
        sent += keys
        if turn % 3 == 1:
            old = fleet.keeper
            old.crash()
            restart(fleet.world, old)
            fleet.world.run(2)
        is_last_turn = turn == 7
        returning = filters if is_last_turn else rng.sample(sorted(filters), 2)
        for name in returning:
            member = fleet.client(rng.randrange(3)).resume(name)
            while payloads := member.take_payloads(1.5 if is_last_turn else 0.3):
                got[name].update(map(int, payloads))
            member.disconnect()
    assert got == {name: {at for at, key in enumerate(sent) if key in keys} for name, keys in filters.items()}


def test_retention_counts_as_missed_only_what_a_subscription_matched(fleet):
    fleet.client(0).resume("away").subscribe("$share/g/a").subscribe("$share/g/b").disconnect()
    fleet.world.run(3)
    fleet.produce(pb.Record(key=b"a", value=b"x"), *[pb.Record(key=b"other", value=b"x")] * 50)
    fleet.set_retention(1)
    fleet.world.run_until(lambda: fleet.replica.log_start_offset == 51, 30, "no trim")
    fleet.world.run(3)
    assert sorted(one.totals.get("missed", 0) for one in stats(fleet)) == [0, 1]


def test_a_queue_whose_key_filter_is_altered_gets_the_new_keys(fleet):
    change = QueuesApi(fleet.keeper.api).change_queue
    policy = pb.QueuePolicy(tags=["ql-key:a"], follows_retention=True, dead_letters="")
    assert not fleet.call(change, pb.CreateQueueRequest(name="q", topic="mqtt", policy=policy)).error.code
    fleet.world.run(1)
    fleet.produce(pb.Record(key=b"b", value=b"x"))
    altered = pb.AlterQueueRequest(name="q", fields=["tags"], policy={"tags": ["ql-key:b"]})
    assert not fleet.call(change, altered).error.code
    fleet.world.run(1)
    fleet.produce(pb.Record(key=b"b", value=b"x"), pb.Record(key=b"a", value=b"x"))
    fleet.world.run(1)
    assert [one.ready for one in stats(fleet)] == [2]  # both with the key b, also the one from before the change


def test_the_queue_of_a_shared_subscription_cannot_be_deleted(fleet):
    fleet.client(0).connect().subscribe("$share/g/a")
    (name,) = fleet.keeper.broker.catalogue.queues
    refused = fleet.call(QueuesApi(fleet.keeper.api).change_queue, pb.DeleteQueueRequest(name=name))
    assert refused.error.code == pb.INVALID_REQUEST
    assert name in fleet.keeper.broker.catalogue.queues


def test_a_subscription_is_granted_although_the_cluster_is_busy_at_first(fleet, monkeypatch):
    admin = fleet.nodes[0].broker.parts.queue_admin
    change = admin.change

    def refuse_once(request, reply):
        monkeypatch.setattr(admin, "change", change)
        reply(pb.QueueResponse(error={"code": pb.THROTTLED, "retriable": True}))

    monkeypatch.setattr(admin, "change", refuse_once)
    assert fleet.client(0).connect().try_subscribe("$share/g/a") == 1  # the granted QoS


@pytest.mark.sweep(quick=0)
def test_a_shared_filter_may_be_as_long_as_mqtt_allows(fleet, monkeypatch):
    monkeypatch.setattr(mqtt_topics, "LONG_FILTERS_BYTES_MAX", 100_000)
    member = fleet.client(0).connect()
    for topic in "é" * 243, "a" * (65_535 - len("$share/g/")):
        member.subscribe(f"$share/g/{topic}")
        fleet.produce(pb.Record(key=topic.encode(), value=b"wanted"), pb.Record(key=topic[:-1].encode(), value=b"x"))
        assert member.take_payloads() == [b"wanted"]
    assert member.try_subscribe("$share/g/" + "b" * 50_000) == Reason.QUOTA_EXCEEDED
    member.subscribe("$share/g/short")
