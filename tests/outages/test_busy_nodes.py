"""A node whose loop takes long for each turn is slow, does not get slower and slower, and lets others lead."""

import asyncio
from unittest.mock import patch

import pytest

from quorumlog.chaos.outages.machine import Machine
from quorumlog.node.broker.core.peers.outbox import Packet
from quorumlog.node.broker.leadership.balancer import BALANCE_SECONDS, OFFER_AGAIN_SECONDS
from quorumlog.node.broker.leadership.slowness import REMEMBERED_ROUNDS
from quorumlog.raft import NodeId, RawNode
from tests.outages.scenes import Scene, broker_of, play

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

HANDED_OVER_SECONDS = 30.0
LATELY_SECONDS = REMEMBERED_ROUNDS * BALANCE_SECONDS


def set_turn(machine: Machine, seconds: float) -> None:
    assert machine.process is not None
    machine.process.turn_seconds = seconds


def led_by(machine: Machine) -> set[int]:
    return {group_id for group_id, replica in broker_of(machine).multi.replicas.items() if replica.leads}


def terms(machine: Machine) -> dict[int, int]:
    return {group_id: one.raft.term for group_id, one in broker_of(machine).multi.replicas.items()}


async def keep_sending(scene: Scene, seconds: float) -> None:
    until = scene.site.clock.now() + seconds
    async with scene.client.producer() as producer:
        while scene.site.clock.now() < until:
            await asyncio.gather(*[await producer.send("t", b"keeps it awake", partition=one) for one in (0, 1)])
            await asyncio.sleep(0.2)


@pytest.mark.parametrize(("turn_seconds", "late_ms_max"), [(0.03, 1000), (0.06, 2000)])
@pytest.mark.sweep(quick=0)
def test_it_does_not_fall_behind_peers_that_say_more_than_it_can_read(turn_seconds: float, late_ms_max: int) -> None:
    async def act(scene: Scene) -> None:
        busy = scene.leader()
        set_turn(busy, turn_seconds)
        on_packet = broker_of(busy).on_packet
        late_ms = []

        def on_timed_packet(sender: int, session_id: int, packet: Packet) -> None:
            late_ms.append(scene.site.clock.wall_ms() - packet.wall_ms)
            on_packet(sender, session_id, packet)

        with patch.object(broker_of(busy), "on_packet", on_timed_packet):
            async with scene.client.producer() as producer:
                for number in range(200):
                    await producer.send("t", b"keeps the others talking", partition=number % 2)
                    await asyncio.sleep(0.05)
        # At first a wide window is on its way, from the time when it kept up.
        assert 0 < max(late_ms[-len(late_ms) // 4 :]) < late_ms_max

    play(act)


@pytest.mark.parametrize("turn_seconds", [0.1, 0.4])
@pytest.mark.sweep(quick=1)
def test_others_lead_in_its_place_and_records_are_acknowledged_as_soon_as_ever(turn_seconds: float) -> None:
    async def act(scene: Scene) -> None:
        busy = scene.leader()
        set_turn(busy, turn_seconds)
        await keep_sending(scene, HANDED_OVER_SECONDS)
        # The others are asked: the busy node itself may hear many seconds later that they have taken over.
        assert set().union(*map(led_by, scene.site.others(busy))) == terms(busy).keys()
        async with scene.client.producer() as producer:
            await (await producer.send("t", b"finds the leader", partition=0))
            async with asyncio.timeout(turn_seconds / 2):
                await (await producer.send("t", b"does not wait for the busy node", partition=0))

    play(act)


@pytest.mark.sweep(quick=0)
def test_the_doctor_names_it_and_it_leads_again_once_it_has_been_quick_for_long(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    remembered_rounds = 8
    lately_seconds = remembered_rounds * BALANCE_SECONDS
    monkeypatch.setattr("quorumlog.node.broker.leadership.slowness.REMEMBERED_ROUNDS", remembered_rounds)

    async def act(scene: Scene) -> None:
        busy = scene.leader()
        set_turn(busy, 0.2)
        await asyncio.sleep(HANDED_OVER_SECONDS)
        (trouble,) = await scene.operator.diagnoses()  # and not its clock, although it hears the others late
        assert f"node {busy.node_id}: event loop lag is" in trouble
        assert any("a full CPU core" in told.fix for told in broker_of(busy).parts.findings.look())
        set_turn(busy, 0.0)
        await asyncio.sleep(lately_seconds / 2)
        assert not led_by(busy)
        assert not await scene.operator.diagnoses()
        await asyncio.sleep(lately_seconds)
        assert scene.leader() is busy

    play(act)


@pytest.mark.parametrize("turn_seconds", [0.11, 0.15])
@pytest.mark.sweep(quick=0)
def test_where_all_are_busy_leaders_wait_for_their_followers_and_lead_on(turn_seconds: float) -> None:
    async def act(scene: Scene) -> None:
        before = terms(scene.site.machines[0])
        for number, machine in enumerate(scene.site.machines):
            set_turn(machine, turn_seconds + 0.01 * number)
        await keep_sending(scene, 60.0)
        assert terms(scene.site.machines[0]) == before

    play(act)


@pytest.mark.sweep(quick=0)
def test_it_hands_over_a_partition_whose_last_records_it_always_hears_acknowledged_late() -> None:
    async def act(scene: Scene) -> None:
        busy = scene.leader()
        async with scene.client.producer() as producer:
            for number in range(int(HANDED_OVER_SECONDS / 0.2)):
                if number == 5:  # by now it is awake, and hears its followers all the time
                    set_turn(busy, 0.13)
                await producer.send("t", b"is not waited for", partition=0)
                await asyncio.sleep(0.2)
            assert not led_by(busy)

    play(act)


async def comes_to_lead_all_and_leads_on(scene: Scene, quick: Machine) -> None:
    async with asyncio.timeout(60.0 + OFFER_AGAIN_SECONDS):  # a busy node wins some elections at first
        while led_by(quick) != terms(quick).keys():
            await keep_sending(scene, 1.0)
    before = terms(quick)
    await keep_sending(scene, 30.0)
    assert terms(quick) == before


@pytest.mark.sweep(quick=0)
def test_a_majority_that_is_busy_comes_to_be_led_by_the_quick_node_for_good() -> None:
    async def act(scene: Scene) -> None:
        for machine, seconds in zip(scene.site.machines, (0.0, 0.1, 0.11), strict=True):
            set_turn(machine, seconds)
        await comes_to_lead_all_and_leads_on(scene, scene.site.machines[0])

    play(act)


@pytest.mark.sweep(quick=0)
def test_a_leader_waits_for_a_busy_follower_once_the_other_one_is_dead() -> None:
    async def act(scene: Scene) -> None:
        quick = scene.leader()
        busy, dead = scene.site.others(quick)
        set_turn(busy, 0.12)
        await keep_sending(scene, HANDED_OVER_SECONDS)
        dead.kill()
        await comes_to_lead_all_and_leads_on(scene, quick)

    play(act)


@pytest.mark.sweep(quick=0)
def test_one_that_is_not_slow_enough_to_hand_over_is_heard_in_time_by_its_followers() -> None:
    async def act(scene: Scene) -> None:
        busy = scene.leader()
        before = terms(busy)
        set_turn(busy, 0.045)
        await keep_sending(scene, HANDED_OVER_SECONDS)
        assert terms(busy) == before

    play(act, heartbeat_ticks=5)


@pytest.mark.sweep(quick=0)
def test_it_soon_leads_again_after_a_restart_that_has_cured_it() -> None:
    async def act(scene: Scene) -> None:
        busy = scene.leader()
        set_turn(busy, 0.2)
        await asyncio.sleep(HANDED_OVER_SECONDS)
        with scene.fault("dead", busy):
            await asyncio.sleep(2.0)
        await asyncio.sleep(4 * BALANCE_SECONDS)
        assert scene.leader() is busy

    play(act)


@pytest.mark.sweep(quick=0)
def test_a_partition_that_makes_whoever_leads_it_slow_is_offered_to_no_other_node_twice() -> None:
    async def act(scene: Scene) -> None:
        preferred = scene.leader()
        group_id = broker_of(preferred).catalogue.topics["t"].partitions[0].group_id
        transfer, offers = RawNode.transfer_leadership, []

        def offer(raft: RawNode, node_id: NodeId) -> None:
            if any(broker_of(one).multi.replicas[group_id].raft is raft for one in scene.site.machines):
                offers.append(node_id)
            transfer(raft, node_id)

        with patch.object(RawNode, "transfer_leadership", offer):
            for _ in range(int(LATELY_SECONDS)):
                for machine in scene.site.machines:
                    set_turn(machine, 0.2 * (group_id in led_by(machine)))
                await asyncio.sleep(1.0)
        # Followers still depose each slow leader, and the preferred one gets it back from one that is no quicker.
        assert max(offers.count(NodeId(one.node_id)) for one in scene.site.others(preferred)) == 1, offers

    play(act)
