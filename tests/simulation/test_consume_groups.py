"""What the cluster does for a `Consume` group unasked: it adds a dead-letter queue, and deletes a temporary group."""

import pytest

from quorumlog.chaos.sim.cluster.node import ADMIN
from quorumlog.common.acls import Acl, acl_to_wire
from quorumlog.node.broker.share_groups import temporary_groups
from quorumlog.node.metadata import queues
from quorumlog.node.queues.dispatcher import Dispatcher
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import messaging_pb2 as mp
from tests.simulation.consumers import QUEUE, Reader, call, change_queue, coordinator, describe, store, with_topic
from tests.simulation.helpers.security import change_security

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def dead_letters(world, count, **options):
    """Wait for `count` messages of the queue `g.dead`, and return their values."""
    return [one.message.value for one in Reader(world, world.nodes[3], "g.dead", group="", **options).wait(count)]


@pytest.mark.main_path
@pytest.mark.parametrize("ending", ["stop", "close"])
def test_a_group_gets_a_dead_letter_queue_when_it_first_rejects(ending):
    world = with_topic()
    store(world, b"1", b"2", b"3")
    readers = [Reader(world, world.nodes[1], max_unacked=2)]
    readers[0].wait(2)
    readers.append(Reader(world, world.nodes[2]))
    readers[1].wait(1)
    for reader in readers:
        for delivery in reader.received:
            reader.send(reject=[delivery.ack_id])
        if ending == "stop":
            reader.send(stop=True)
        else:
            reader.node.enter(reader.stream.finish)
    assert [reader.error() for reader in readers] == [None, None]
    assert sorted(dead_letters(world, 3)) == [b"1", b"2", b"3"]


def test_a_leader_keeps_a_rejected_message_until_it_knows_the_new_dead_letter_queue(monkeypatch):
    world = with_topic()
    store(world, b"bad")
    reader = Reader(world, world.nodes[1])
    reader.wait(1)
    postponed = []
    with monkeypatch.context() as patch:
        patch.setattr(Dispatcher, "configure", postponing(postponed))
        reader.send(reject=[reader.received[0].ack_id])
        again = reader.wait(2)[1]
    for arguments in postponed:
        Dispatcher.configure(*arguments)
    reader.send(reject=[again.ack_id])
    assert dead_letters(world, 1) == [b"bad"]


def postponing(calls):
    """A `Dispatcher.configure` that, once the dispatcher is ready, only appends its arguments to `calls`."""
    configure = Dispatcher.configure

    def postpone(dispatcher, *arguments):
        if dispatcher.ready:
            calls.append((dispatcher, *arguments))
        else:
            configure(dispatcher, *arguments)

    return postpone


def test_a_dead_letter_queue_is_added_only_within_the_rights_of_the_user():
    world = with_topic()
    store(world, b"bad")
    acls = [*Acl.for_role(ADMIN, "admin", name="*"), Acl("bob", "create", "topic", "g.dead")]
    acls += [Acl(user, "read", *resource) for user in ("ann", "bob") for resource in (("topic", "t"), ("group", "g"))]
    change_security(world, {"acls": map(acl_to_wire, acls)})
    ann = Reader(world, world.nodes[1], user="ann")
    ann.send(reject=[ann.wait(1)[0].ack_id])
    error = ann.error()
    assert error.code == pb.INVALID_REQUEST
    assert f"queue alter {QUEUE}" in error.hint
    assert "g.dead" not in world.nodes[1].broker.catalogue.queues
    bob = Reader(world, world.nodes[2], user="bob")
    world.run(0.5)
    assert not bob.received, "it waits for the backoff"
    bob.send(reject=[bob.wait(1)[0].ack_id])
    world.run(2)
    assert dead_letters(world, 1, user=ADMIN) == [b"bad"]


def test_without_a_dead_letter_queue_a_rejected_message_is_kept():
    world = with_topic()
    store(world, b"bad")
    reader = Reader(world, world.nodes[1])
    reader.wait(1)
    policy = pb.QueuePolicy(max_attempts=1, dead_letters="")
    change_queue(world, pb.AlterQueueRequest(name=QUEUE, policy=policy, fields=["max_attempts", "dead_letters"]))
    reader.send(reject=[reader.received[0].ack_id])
    assert reader.error().code == pb.INVALID_REQUEST
    assert Reader(world, world.nodes[2]).wait(1)[0].message.value == b"bad"


def test_temporary_groups_end_with_their_last_stream_and_leave_nothing(monkeypatch):
    monkeypatch.setattr(queues, "QUEUES_PER_TOPIC_MAX", 6)
    world = with_topic()
    store(world, b"v")
    for number in range(queues.QUEUES_PER_TOPIC_MAX + 1):  # more than could exist at once
        reader = Reader(world, world.nodes[1 + number % 3], group=f"process-{number}", temporary=True)
        reader.send(reject=[reader.wait(1)[0].ack_id], stop=True)
        assert reader.error() is None
    first, last = (Reader(world, world.nodes[node_id], temporary=True).opened() for node_id in (1, 2))
    first.send(stop=True)
    world.run(2)
    assert list(coordinator(world).broker.catalogue.queues) == [QUEUE]
    last.send(stop=True, ack=[one.ack_id for one in last.received])
    first.send(ack=[one.ack_id for one in first.received])
    world.run(2)
    assert not coordinator(world).broker.catalogue.queues
    assert describe(world).error.code == pb.UNKNOWN_GROUP


def test_a_temporary_group_waits_for_a_broken_stream_and_a_lasting_one_stays(monkeypatch):
    monkeypatch.setattr(temporary_groups, "REOPEN_SECONDS", 4)
    world = with_topic()
    for temporary in (False, True):
        assert Reader(world, world.nodes[1], group="lasting", temporary=temporary, stop=True).error() is None
    options = {"temporary": True, "start": mp.START_LATEST}
    Reader(world, world.nodes[1], **options).opened().close()
    store(world, b"meanwhile")
    world.run(3)
    again = Reader(world, world.nodes[2], **options)
    assert again.wait(1)[0].message.value == b"meanwhile"
    world.run(3)
    again.close()
    crashed = coordinator(world)
    crashed.crash()
    crashed.start()
    other_node = world.nodes[1 + crashed.node_id % 3]
    catalogue = other_node.broker.catalogue
    world.run_until(lambda: QUEUE not in catalogue.queues, 30, "the group stays")
    assert [one.group for one in catalogue.queues.values()] == ["lasting"]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("cause", ["limit", "deleted topic"])
def test_a_temporary_group_without_a_queue_ends_too(monkeypatch, cause):
    monkeypatch.setattr(temporary_groups, "REOPEN_SECONDS", 2)
    world = with_topic()
    if cause == "limit":
        monkeypatch.setattr(queues, "QUEUES_PER_TOPIC_MAX", 0)
    reader = Reader(world, world.nodes[1], temporary=True)
    if cause == "deleted topic":
        reader.opened()
        assert not call(world, lambda api: api.delete_topic, pb.DeleteTopicRequest(name="t")).error.code
    assert reader.error() is not None
    world.run(4)
    assert describe(world).error.code == pb.UNKNOWN_GROUP


@pytest.mark.sweep(quick=0)
def test_a_stream_that_expects_a_lasting_group_cannot_join_a_temporary_one(monkeypatch):
    monkeypatch.setattr(temporary_groups, "REOPEN_SECONDS", 4)
    world = with_topic()
    store(world, b"v")
    temporary = Reader(world, world.nodes[1], temporary=True).opened()
    lasting = Reader(world, world.nodes[2])
    assert lasting.error().code == pb.INVALID_REQUEST
    assert not lasting.received
    assert not temporary.stream.ended

    temporary.close()
    for _ in range(8):  # its attempts must not keep the group alive
        lasting = Reader(world, world.nodes[2])
        world.run(2)
        if lasting.received:
            break
    assert lasting.received
