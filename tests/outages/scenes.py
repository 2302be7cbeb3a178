"""Scenes on whole servers under virtual time: the seconds in them are the same on every machine."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager
from functools import partial
from unittest.mock import patch

from quorumlog.aio import Client, Consumer, connect
from quorumlog.chaos.outages.faults import FAULTS
from quorumlog.chaos.outages.machine import Machine
from quorumlog.chaos.outages.operators import Operator
from quorumlog.chaos.outages.outage import Outage
from quorumlog.node.broker.broker import Broker
from quorumlog.node.broker.leadership.balancer import BALANCE_SECONDS
from quorumlog.node.config.settings import NodeConfig
from quorumlog.proto import client_pb2 as pb

SOON_SECONDS = 6.0
"""An election, and finding its winner; far less than any timeout that would end the wait as well."""

LONE_AND_IDLE = {"nodes": 1, "tick_seconds": 0.5, "coordination": False}
"""Arguments of `play` for a scene in which minutes pass. Most of the cost of idle time is in ticks and heartbeats."""


class Scene:
    """A healthy cluster with a topic `t` of two partitions, and a client that has used it."""

    def __init__(self, outage: Outage, operator: Operator, client: Client) -> None:
        self.site, self.operator, self.client = outage.site, operator, client

    def fault(self, name: str, victim: Machine) -> AbstractContextManager[None]:
        return FAULTS[name](self.site, victim, random.Random(1))

    async def connect(self, first: Machine) -> Client:
        return await connect([one.config.client_address for one in (first, *self.site.others(first))])

    def leader(self, topic: str = "t", partition: int = 0) -> Machine:
        (found,) = (
            machine
            for machine in self.site.machines
            for replica in broker_of(machine).multi.replicas.values()
            if replica.leads and (replica.descriptor.topic, replica.descriptor.partition) == (topic, partition)
        )
        return found

    def coordinator(self, group: str) -> Machine:
        found = broker_of(self.site.machines[0]).parts.groups.find_coordinator(pb.FindCoordinatorRequest(group=group))
        return self.site.machines[found.coordinator.node_id - 1]

    async def send(self, partition: int = 0, value: bytes = b"a record") -> None:
        async with self.client.producer() as producer:
            await (await producer.send("t", value, partition=partition))


def broker_of(machine: Machine) -> Broker:
    assert machine.broker is not None
    return machine.broker


async def assigned(consumer: Consumer, partitions: int) -> None:
    """Poll until a member has so many."""
    while len(consumer.assignment()) != partitions:
        await consumer.poll(timeout=0.1)


def play(act: Callable[[Scene], Coroutine[None, None, None]], nodes: int = 3, **settings: object) -> None:
    """Set the scene, and act in it; where that fails the story is shown. `settings` are those of every node."""
    outage = Outage(1)

    async def whole() -> None:
        operator = await outage.found(nodes)
        client = await outage.programs.connect()
        await client.topics.create("t", partitions=2)
        await asyncio.sleep(BALANCE_SECONDS + 1.0)  # until the preferred leaders lead
        await act(Scene(outage, operator, client))

    try:
        with patch("quorumlog.chaos.outages.machine.NodeConfig", partial(NodeConfig, **settings)):
            outage.run(whole)
    finally:
        print(*(one.line() for one in outage.site.told), sep="\n")
