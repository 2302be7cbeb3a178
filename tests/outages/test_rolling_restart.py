"""Nodes are stopped in turn, each as soon as the one before has caught up, and clients hardly notice."""

import asyncio

import pytest

from quorumlog.aio.rpc.channels import no_answer
from quorumlog.chaos.outages.machine import Machine
from quorumlog.cli.bench.stalls import longest_gaps
from quorumlog.core.consumer.fetcher import IDLE_POLLS_MAX
from quorumlog.util.clock import monotonic
from tests.outages.scenes import SOON_SECONDS, Scene, broker_of, play

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

STALL_SECONDS_MAX = 0.2


async def restart(machine: Machine) -> None:
    before = machine.broker
    machine.terminate()
    while True:
        await asyncio.sleep(0.01)
        if (broker := machine.broker) is not None and broker is not before and broker.parts.catch_up.waits_for is None:
            return


@pytest.mark.timeout(300)
@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("rounds", [1, 2])
def test_no_partition_is_away_for_long(rounds: int) -> None:
    async def act(scene: Scene) -> None:
        acked_at: list[list[float]] = [[], []]
        read_at: list[list[float]] = [[], []]
        stopped_at = []
        for machine in scene.site.machines:
            machine.disk.slowness = 5.0  # up to 25 ms for a sync: clients come back while a hand-over lasts
        reader = await scene.connect(scene.site.machines[0])  # else the producer would learn of leaders from it
        async with scene.client.producer() as producer, reader.consumer("t", group="g") as consumer:

            async def send(partition: int) -> None:
                while True:
                    future = await producer.send("t", b"x", partition=partition)
                    future.add_done_callback(lambda _: acked_at[partition].append(monotonic()))
                    await asyncio.sleep(0.006)

            async def read() -> None:
                async for record in consumer:
                    read_at[record.partition].append(monotonic())

            tasks = [asyncio.create_task(work) for work in (send(0), send(1), read())]
            await asyncio.sleep(1.0)
            for machine in rounds * scene.site.machines:
                stopped_at.append(monotonic())
                await restart(machine)
            assert all(task.cancel() for task in tasks), "a client has met an error"
            series = [[stopped_at[0], *moments, monotonic()] for moments in (*acked_at, *read_at)]
        stalls = longest_gaps(map(sorted, series), stopped_at)
        *usual, longest = sorted(stalls)  # about one restart in fifty takes twice the usual 0.1 s
        assert max(usual) < STALL_SECONDS_MAX, stalls
        assert longest < 1.5 * STALL_SECONDS_MAX, stalls

    play(act)


@pytest.mark.sweep(quick=0)
def test_a_client_does_not_stay_with_a_node_that_has_met_nobody_because_the_others_once_had_not() -> None:
    async def act(scene: Scene) -> None:
        lonely = scene.site.machines[-1]
        await scene.client.topics.create("other", partitions=1)
        await scene.send()
        with scene.fault("alone", lonely):
            with scene.fault("alone", scene.site.others(lonely)[0]):
                await asyncio.sleep(SOON_SECONDS)
                for _ in scene.site.machines:
                    await scene.client._cluster.refresh(["other"], None)
            await asyncio.sleep(SOON_SECONDS)
            async with scene.client.consumer("t") as consumer:
                assert await consumer.poll(timeout=STALL_SECONDS_MAX)

    play(act)


@pytest.mark.sweep(quick=0)
def test_a_node_that_answers_fetches_is_no_longer_taken_for_silent() -> None:
    async def act(scene: Scene) -> None:
        await scene.send()
        async with scene.client.consumer("t") as consumer:
            assert await consumer.poll()
            cluster = scene.client._cluster
            for address in cluster.cache.addresses():
                cluster.note(address, no_answer(address))
            assert cluster.out_of_reach
            await consumer.poll()
            assert not scene.client._cluster.out_of_reach

    play(act)


@pytest.mark.sweep(quick=0)
def test_a_consumer_is_not_left_with_a_long_poll_for_each_partition_that_has_moved() -> None:
    async def act(scene: Scene) -> None:
        await scene.client.topics.create("wide", partitions=36)
        async with scene.client.consumer("wide") as consumer:
            await consumer.poll()
            for machine in scene.site.machines:
                await restart(machine)
            await consumer.poll(timeout=2.0)
            for machine in scene.site.machines:
                waiting = broker_of(machine).parts.fetching._watchers._waiting
                polls = {one.owner for some in waiting.values() for one in some if one.owner.wake}
                assert len(polls) <= 2 * IDLE_POLLS_MAX + 1

    play(act)
