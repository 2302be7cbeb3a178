"""The owners of timers and the makers of routes last through elections, restarts and snapshots."""

import random
from functools import partial

import pytest

from quorumlog.common.amqp.bindings import Binding
from quorumlog.node.metadata.amqp_topology import Topology
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ChangeAmqp
from tests.simulation.helpers.scheduling import CANCELLED, HOUR_MS, call, send, store, visible
from tests.simulation.helpers.security import change_security
from tests.simulation.scenes import acked, answer, leader, restart, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

WRITE = {user: pb.Acl(principal=user, operation="write", resource_type="topic", name="t") for user in ("bank", "shop")}


def shared_topic():
    world, _ = with_topic()
    change_security(world, {"users": [pb.User(name=name) for name in WRITE], "acls": WRITE.values()})
    return world


def resolve(world, user, **action):
    handler = partial((node := leader(world)).broker.parts.scheduling.resolve, user=user)
    return answer(world, call(node, handler, pb.ResolveRequest(topic="t", **action)))


@pytest.mark.main_path
def test_owners_survive_restarts_and_timers_without_one_are_open_to_all():
    world = shared_topic()
    kinds = {"delay_ms": [HOUR_MS]}, {"checker": "c"}, {"schedule": pb.Schedule(name="s", cron="@yearly")}
    for when in kinds:
        assert resolve(world, "shop", cancel=store(world, b"v", **when)).resolution == CANCELLED
    timers = [store(world, b"v", sender="bank", **when) for when in kinds]
    store(world, b"soon", sender="bank", delay_ms=[1000])
    for node in world.nodes.values():
        restart(world, node)
    world.run(5)
    for timer_id in timers:
        assert resolve(world, "shop", cancel=timer_id).error.code == pb.NOT_AUTHORIZED
        assert resolve(world, "bank", cancel=timer_id).resolution == CANCELLED
    assert visible(world) == [b"soon"]


def test_a_schedule_is_owned_before_its_commit_and_pauses_without_write():
    world, schedule = shared_topic(), pb.Schedule(name="s", cron="* * * * * *")
    first, second = (send(leader(world), b"v", sender=user, schedule=schedule) for user in WRITE)
    assert resolve(world, "shop", delete_schedule="s").error.code == pb.NOT_AUTHORIZED
    assert answer(world, second).error.code == pb.NOT_AUTHORIZED
    acked(world, first)
    for change, runs in (
        ({"remove_acls": [WRITE["bank"]]}, False),
        ({"put": {"acls": [WRITE["bank"]]}}, True),
        ({"remove_acls": [WRITE["bank"]], "remove_users": ["bank"]}, False),
        ({"disowned": [pb.DeletedUser(name="bank", deleted_ms=1)]}, False),
        ({"put": {"users": [pb.User(name="bank")], "acls": [WRITE["bank"]]}}, False),
    ):
        change_security(world, **change)
        before = len(visible(world))
        world.run(3)
        assert (len(visible(world)) > before) == runs
    before = len(visible(world))
    store(world, b"v", sender="bank", schedule=schedule)
    world.run(3)
    assert len(visible(world)) > before


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("seed", range(8))
def test_a_binding_has_its_last_maker(seed):
    rng, topology, makers = random.Random(seed), Topology(), {}
    for _ in range(200):
        one = pb.AmqpBinding(
            vhost="/", source="amq.topic", destination=rng.choice("abc"), maker=rng.choice(["", *WRITE])
        )
        makers[Binding.of(one)], action = one.maker, rng.choice(["put", "put", "remove"])
        topology.apply(ChangeAmqp(**{action: pb.AmqpTopology(bindings=[one])}))
        if action == "remove":
            del makers[Binding.of(one)]
        if rng.random() < 0.3:
            topology = Topology(topology.stored())
        assert {key: topology.maker_of(key) for key in topology.exchanges["/", "amq.topic"].bindings.all} == makers
        assert topology.binding_count == len(makers)
