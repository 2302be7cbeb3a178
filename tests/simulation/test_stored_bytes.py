"""A team's stored bytes are counted over all nodes, through elections and restarts."""

import random

import pytest

from quorumlog.common.acls import Acl, acl_to_wire
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.metadata.quotas import Team
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ClusterCommand
from tests.simulation.helpers.scheduling import HOUR_MS, resolve, send, store, visible
from tests.simulation.helpers.stored_bytes import set_limit, totals, write
from tests.simulation.scenes import IDLE, acked, answer, leader, restart, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(2))
def test_all_nodes_agree_when_a_team_is_full(seed):
    rng, (world, _) = random.Random(seed), with_topic(seed, partitions=3, pace=IDLE)
    assert not write(world, 0)
    assert totals(world) == {0}
    settings = set_limit(world, 60_000)
    for written in range(2, 7):
        assert not write(world, rng.randrange(3))
        if rng.random() < 0.5:
            restart(world, leader(world, rng.randrange(3)))
            world.run(8)
        world.run(0.5)
        assert {total // 10_000 for total in totals(world)} == {written}
    assert [write(world, partition) for partition in range(3)] == [pb.LIMIT_EXCEEDED] * 3

    (restored := Catalogue()).restore(leader(world).broker.catalogue.snapshot())
    assert restored.quotas.stored().teams == settings.teams
    set_limit(world, 0)
    assert not write(world, 0)
    assert totals(world) == {0}


def test_a_batch_counts_when_sizes_are_measured_between_its_proposal_and_its_write(monkeypatch):
    world, _ = with_topic(1)
    set_limit(world, 1000)
    world.run(0.3)
    broker = leader(world).broker
    pump = broker.multi.pump

    def measure_and_pump(*arguments):
        broker.context.stored_bytes.tick(broker.clock.now())
        return pump(*arguments)

    monkeypatch.setattr(broker.multi, "pump", measure_and_pump)
    assert [write(world, 0), write(world, 0)] == [0, pb.LIMIT_EXCEEDED]


@pytest.mark.main_path
def test_timers_count_and_schedules_pause():
    world, _ = with_topic(pace=IDLE)
    set_limit(world, 10_000)
    acked(world, send(leader(world), b"run", schedule={"name": "often", "cron": "*/5 * * * * *"}))
    store(world, b"accepted", delay_ms=[3000])
    large = store(world, bytes(10_000), delay_ms=[HOUR_MS])
    world.run(10)
    assert (visible(world), write(world, 0)) == ([b"accepted"], pb.LIMIT_EXCEEDED)
    resolve(world, cancel=large)
    world.run(2)
    assert b"run" in visible(world)


@pytest.mark.sweep(quick=0)
def test_an_idle_server_named_queue_counts_towards_its_makers_current_team():
    world, _ = with_topic(1, pace=IDLE)
    broker, team = leader(world).broker, Team("prefix", "shop.")

    def apply(**command):
        outcomes = []
        (cluster,) = (node.broker.cluster for node in world.nodes.values() if node.broker.cluster.decides)
        cluster.propose(ClusterCommand(**command), outcomes.append)
        assert not isinstance(answer(world, outcomes), pb.Error)
        world.run(3)

    queue = pb.AmqpQueue(vhost="/", name="amq.gen-1", stored_as="t", stream=True, maker="ann")
    apply(change_amqp={"version": broker.catalogue.amqp.version, "put": {"queues": [queue]}})
    apply(alter_quotas={"teams": [{"scope": "prefix", "name": "shop.", "limits": {"stored_bytes": 10**6}}]})
    assert not write(world, 0)
    acls = [acl_to_wire(Acl("ann", "create", "topic", "shop.", prefixed=True))]
    for change, batches in [({"put": {"acls": acls}}, 1), ({"remove_acls": acls}, 0)] * 2:
        apply(change_security={"version": broker.catalogue.security.version + 1, **change})
        assert {node.broker.context.stored_bytes.totals[team] // 10_000 for node in world.nodes.values()} == {batches}
