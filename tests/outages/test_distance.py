"""How many round trips a distant client needs. Connections are grpcio's, as with TLS, and open in two round trips."""

from contextlib import contextmanager

import pytest

from quorumlog.aio import connect
from quorumlog.chaos.outages.sites import CLIENTS
from quorumlog.errors import UnknownTopic
from quorumlog.node.api.client_api import ClientApi
from quorumlog.util.clock import monotonic
from tests.outages.scenes import play

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

ROUND_TRIP_SECONDS = 0.2


def move_away(scene, *hosts):
    for host in hosts:
        for machine in scene.site.machines:
            scene.site.network.delays[host, machine.host] = lambda: ROUND_TRIP_SECONDS / 2


@contextmanager
def at_most(round_trips):
    began = monotonic()
    yield
    assert round((monotonic() - began) / ROUND_TRIP_SECONDS) <= round_trips


async def send_one(machine):
    async with connect(machine.config.client_address) as client, client.producer() as producer:
        return await (await producer.send("t", b"a record", partition=0))


def test_a_first_record_needs_only_the_first_node_and_the_leader():
    async def act(scene):
        move_away(scene, CLIENTS)
        for machine in scene.site.machines:
            with at_most(5 if machine is scene.leader() else 8):
                await send_one(machine)

    play(act)


def test_a_first_record_reaches_nodes_whose_hello_says_less(monkeypatch):
    hello = ClientApi.hello

    def as_before(*arguments):
        response = hello(*arguments)
        response.ClearField("metadata")
        return response

    monkeypatch.setattr(ClientApi, "hello", as_before)

    async def act(scene):
        assert [(await send_one(machine)).offset for machine in scene.site.machines] == [0, 1, 2]

    play(act)


def test_a_first_send_sees_a_deletion_that_its_first_node_has_not_heard_of_yet():
    async def act(scene):
        behind = scene.site.others(scene.leader("__cluster"))[0]
        await send_one(behind)  # it now has producer ids
        for other in scene.site.others(behind):
            for hosts in (behind.host, other.host), (other.host, behind.host):
                scene.site.network.delays[hosts] = lambda: 0.4
        await scene.client.topics.delete("t")
        async with connect(behind.config.client_address) as client:
            with pytest.raises(UnknownTopic):
                await client.producer().send("t", b"a record")

    play(act)


@pytest.mark.sweep(quick=0)
def test_one_partition_moves_megabytes_per_round_trip():
    values = [number.to_bytes(10_000) for number in range(5000)]

    async def act(scene):
        await scene.send(1)
        move_away(scene, CLIENTS)
        async with scene.client.producer() as producer:
            sent = [await producer.send("t", value, partition=0) for value in values]
            await sent[999]  # batches are small until the backlog is large
            with at_most(40 // 4):
                await producer.flush()
        async with scene.client.consumer(partitions={"t": {0: 0}}) as consumer:
            assert [(await anext(consumer)).value for _ in range(1000)] == values[:1000]
            with at_most(40 // 4):
                assert [(await anext(consumer)).value for _ in range(4000)] == values[1000:]

    play(act, nodes=1)


@pytest.mark.sweep(quick=0)
def test_a_transaction_adds_its_partitions_together_and_commits_in_five_steps():
    async def act(scene):
        async def commit():
            async with producer.transaction():
                for partition in 0, 1:
                    await producer.send("t", b"a record", partition=partition)

        async with scene.client.producer(transactional_id="far") as producer:
            await commit()
            move_away(scene, CLIENTS, *(machine.host for machine in scene.site.machines))
            with at_most(3 + 7):
                await commit()

    play(act)


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("fault", ["alone", "stopped"])
def test_a_first_send_soon_gives_up_a_first_node_that_has_just_failed(fault):
    async def act(scene):
        first = next(one for one in scene.site.machines if one not in (scene.leader(), scene.leader("__cluster")))
        async with await scene.connect(first) as client, client.producer(delivery_timeout=2) as producer:
            with scene.fault(fault, first):
                assert (await (await producer.send("t", b"a record", partition=0))).offset == 0

    play(act)


@pytest.mark.sweep(quick=0)
def test_a_first_send_needs_only_an_election_when_the_metadata_leader_has_just_stopped():
    async def act(scene):
        stopped = scene.leader("__cluster")
        partition = next(one for one in (0, 1) if scene.leader("t", one) is not stopped)
        first = scene.site.others(stopped)[0]
        async with await scene.connect(first) as client, client.producer(delivery_timeout=4.5) as producer:
            with scene.fault("stopped", stopped):
                assert (await (await producer.send("t", b"a record", partition=partition))).offset == 0

    play(act)
