"""A queue's limits and busy keys on a simulated cluster, for each protocol."""

import pytest

from quorumlog.chaos.sim.clients.kafka.share_load import ACCEPT
from quorumlog.chaos.sim.cluster.admission import Admission
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.node.queues.replicated import packing
from tests.simulation.helpers import amqp
from tests.simulation.helpers import kafka as shares
from tests.simulation.helpers.amqp import change, set_policy
from tests.simulation.helpers.held_messages import ack, churn, copies, freed, peek, put, queue, receive, record  # noqa: F401
from tests.simulation.helpers.queues import Worker, call, small, stats, work  # noqa: F401
from tests.simulation.scenes import founded, leader, others, restart

pytestmark = pytest.mark.simulated


def test_limits_and_a_delay_outlast_a_failover_and_a_restart():
    put(world := queue(max_running=2, rate="2/s"), *[record(b"x")] * 9)
    work(world, busy := Worker(world, 1, 5), seconds=1)
    (crashed := leader(world)).crash()
    busy.jobs[0].release(delay="1h")
    leader(world)
    work(world, idle := Worker(world, 2, 5), busy, seconds=2)
    assert sorted(job.offset for job in busy.jobs + idle.jobs) == [0, 1, 2]
    crashed.start()
    for node in world.nodes.values():
        restart(world, node)
    leader(world)
    work(world, idle, busy, seconds=2)
    found = stats(world)
    assert (len(busy.jobs + idle.jobs), found.leased, found.delayed, found.limited_by) == (3, 2, 1, "max_running")


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("rebuilt", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_packed_messages_outlast_a_compaction_and_a_failover(monkeypatch, rebuilt):
    monkeypatch.setattr(packing, "PACKED_MAX", 3)
    put(world := queue(ordered_by_key=True), record(b"runs", key=b"k"))
    offsets = [receive(world, 1).records[0].offset]
    for _ in range(10):
        offsets.append(put(world, record(b"waits", key=b"k")))
        churn(world, 1)
    freed(world)
    Admission(world)
    old = leader(world)
    for node in others(world, old) if rebuilt else ():  # the next leader then has them only from a snapshot
        node.crash()
        node.lose_disk()
        node.start()
        world.run(8)
    old.crash()
    assert [one.offset for one in peek(world)] == offsets
    for offset in offsets:
        assert [one.offset for one in receive(world, 5).records] == [offset]
        ack(world, [offset])


@pytest.mark.parametrize("exclusive", [False, True])
def test_a_policy_limits_amqp_consumers_and_gets(exclusive):
    world = founded()
    client = amqp.AmqpClient(world, world.nodes[1]).open()
    client.declare(exclusive=exclusive, arguments={"x-rate": 7, "x-max-running": "not ours"})
    for wrong in ({"rate": 5}, {"rate": "0/s"}, {"max-running": -1}):
        assert set_policy(client, wrong)
    assert not set_policy(client, {"max-running": 2})
    client.publish(*[b"x"] * 20)
    client.consume()
    world.run(1)
    assert (len(client.deliveries), client.call(Method.BASIC_GET, "t", False).name) == (2, "Basic.GetEmpty")
    assert not set_policy(client, {"rate": "1/s"})
    world.run(2.5)
    assert len(client.deliveries) == 5
    assert not change(client, delete_policy="p")
    assert len(client.bodies(20)) == 20


def test_the_members_of_a_share_group_have_one_limit():
    _, member, first, second = shares.started(records=20)
    shares.alter_queue(member, max_running=3)
    assert (first.fetch(), second.fetch()) == ([(0, 2, 1)], [])
    assert not first.ack((0, 1, ACCEPT))
    assert second.fetch() == [(3, 4, 1)]
    shares.alter_queue(member, max_running=None, rate="30/m")
    assert (first.fetch(), second.fetch(), second.fetch(max_wait_ms=3000)) == ([(5, 5, 1)], [], [(6, 6, 1)])
