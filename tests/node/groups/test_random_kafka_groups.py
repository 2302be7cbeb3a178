"""Kafka groups under random joins, crashes, lost replies, refused writes and elections."""

import pytest

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from tests.node.groups.kafka_clients import GROUP, ClassicClient, ConsumerClient, CooperativeClient, numbers_of, run
from tests.node.groups.world import World

SEEDS = range(20)


def disturb(seed, kind, check):
    """Call `check` after each step. At the end the group must settle. Returns all clients there were."""
    world = World(seed, apply_at_once=False)
    world.directory.create("orders", 6)
    rng, live, everyone = world.rng, {}, []
    for _ in range(1500):
        slot, dice = rng.randrange(4), rng.random()
        if slot not in live:
            if dice < 0.03 or not live:
                live[slot] = kind(world, f"static-{slot}" if slot < 2 else "")
                everyone.append(live[slot])
        elif dice < 0.01 and len(live) > 1:
            gone = live.pop(slot)
            if rng.random() < 0.7:
                gone.leave()
        elif dice < 0.02:
            world.elect(committed=rng.randint(0, 2), from_snapshot=True)
        elif dice < 0.04:
            live[slot].reconnect()
        elif dice < 0.07:
            world.refusal = make_error(pb.THROTTLED, "busy") if rng.random() < 0.1 else None
        elif dice < 0.17:
            world.pass_time(rng.choice([0.1, 0.1, 0.6, 3]), 1)
        elif dice < 0.4:
            world.apply(rng.randint(1, 3))
        else:
            live[slot].step()
        check(world, list(live.values()))
    world.refusal = None
    for client in live.values():
        client.prompt = True
    run(world, *live.values(), seconds=55)
    assert world.state.groups[GROUP].describe_state() == "stable"
    assert world.state.groups[GROUP].size == len(live)
    owned = [partition for client in live.values() for partition in numbers_of(client.owned)]
    assert len(owned) == len(set(owned)) == 6
    world.elect()
    assert {len(replies) for client in everyone for replies in client.requests} == {1}
    assert not any("rebalance timeout" in world.state.decode(entry).remove_members.reason for entry in world.log)
    return everyone


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_classic_generation_has_one_assignment_and_fences_the_earlier_ones(seed):
    late = []

    def commit(world, live):
        client = world.rng.choice(live)
        if 0 < client.generation < max(one.generation for one in live):
            late.append(client.commit(0))

    owners = {}
    for client in disturb(seed, ClassicClient, commit):
        for generation, owned in client.assignments:
            for partition in owned:
                identity = client.instance_id or client
                assert owners.setdefault((generation, partition), identity) == identity
    assert late
    assert all(result.error for (result,) in late)


@pytest.mark.sweep(quick=4)
@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_members_of_the_consumer_protocol_work_only_on_what_they_own(seed):
    def check(world, live):
        members = world.state.groups[GROUP].members if GROUP in world.state.groups else {}
        for client in live:
            client.prompt = False
            if world.rng.random() < 0.05:
                client.reconcile()
            if client.member_id in members:
                assert client.owned <= members[client.member_id].owned.keys()

    disturb(seed, ConsumerClient, check)


@pytest.mark.sweep(quick=4)
@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_members_of_both_protocols_never_work_on_the_same_partition(seed):
    def any_kind(world, instance_id):
        return world.rng.choice([ConsumerClient, CooperativeClient if seed % 2 else ClassicClient])(world, instance_id)

    def check(world, live):
        if (group := world.state.groups.get(GROUP)) is not None:
            members = group.members if group.classic is None else group.classic.members
            working = [number for one in live if one.member_id in members for number in numbers_of(one.owned)]
            assert len(working) == len(set(working))

    disturb(seed, any_kind, check)
