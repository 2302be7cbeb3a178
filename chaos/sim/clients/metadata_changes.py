"""Metadata changes through any node. Each must be committed before its answer, and answered once the faults end."""

from collections.abc import Callable
from itertools import count
from typing import Any, Final

from quorumlog.chaos.sim.clients.amqp.client import AmqpClient
from quorumlog.chaos.sim.clients.workload import Workload
from quorumlog.chaos.sim.cluster.committed_metadata import CommittedMetadata, Condition
from quorumlog.chaos.sim.cluster.node import CALLER
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.common.acls import acl_from_wire
from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.queues import QueuesApi
from quorumlog.node.api.security import SecurityApi
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.node.metadata.features import NEWEST
from quorumlog.proto import client_pb2 as pb

PAUSE_SECONDS: Final = 2.0
"""The longest pause after a change."""


class Upgrade(Workload):
    """Raises the feature level in the middle of a run of `seconds`, as soon as all nodes are up."""

    def __init__(self, world: World, metadata: CommittedMetadata, seconds: float) -> None:
        super().__init__(world, metadata)
        self.spawn(self._upgrade(seconds * self.rng.uniform(0.2, 0.6)))

    async def _upgrade(self, delay: float) -> None:
        await self.sleep(delay)
        await self.change(
            "upgrade",
            lambda api, reply: api.upgrade_cluster(CALLER, pb.UpgradeClusterRequest(), reply),
            lambda catalogue: catalogue.feature_level == NEWEST,
        )
        self.world.tell("the cluster is upgraded")
        self.world.count("upgrades_under_faults", self.active)


class Churn(Workload):
    """Creates, alters and deletes topics, queues, exchanges and ACLs, all at once. No name is used twice."""

    def __init__(self, world: World, metadata: CommittedMetadata) -> None:
        super().__init__(world, metadata)
        self._names = (f"churn-{number}" for number in count())
        for cycle in self._topic, self._queue, self._acl, self._exchange:
            self.spawn_writer(cycle)

    async def _step(self, method: Callable[..., None], request: object, effect: Condition) -> None:
        what = f"{type(request).__name__} {' '.join(str(request).split())}"
        await self.change(what, lambda api, reply: method(api, CALLER, request, reply), effect)
        await self.pause(PAUSE_SECONDS * self.active)

    async def _topic(self) -> None:
        name = next(self._names)
        create = pb.CreateTopicRequest(name=name, partitions=1)
        await self._step(ClientApi.create_topic, create, lambda state: name in state.topics)
        alter = pb.AlterTopicRequest(name=name, set={"retention.bytes": "9000000"})
        await self._step(ClientApi.alter_topic, alter, lambda state: "retention.bytes" in state.topics[name].configs)
        grow = pb.AddPartitionsRequest(name=name, total=2)
        await self._step(ClientApi.add_partitions, grow, lambda state: len(state.topics[name].partitions) == 2)
        await self._step(
            ClientApi.delete_topic, pb.DeleteTopicRequest(name=name), lambda state: name not in state.topics
        )

    async def _queue(self) -> None:
        name = next(self._names)

        def change(api: ClientApi, *rest: Any) -> None:
            QueuesApi(api).change_queue(*rest)

        create = pb.CreateQueueRequest(name=name, policy=pb.QueuePolicy(dead_letters=""))
        await self._step(change, create, lambda state: name in state.queues)
        alter = pb.AlterQueueRequest(name=name, policy=pb.QueuePolicy(lease_ms=7000), fields=["lease_ms"])
        await self._step(change, alter, lambda state: state.queues[name].policy.lease_ms == 7000)
        await self._step(change, pb.DeleteQueueRequest(name=name), lambda state: name not in state.queues)

    async def _acl(self) -> None:
        acl = pb.Acl(principal=next(self._names), operation="read", resource_type="topic", name="*")
        stored = acl_from_wire(acl)

        def change(api: ClientApi, *rest: Any) -> None:
            SecurityApi(api).alter(*rest)

        add = pb.AlterSecurityRequest(add_acls=[acl])
        remove = pb.AlterSecurityRequest(remove_acls=[acl])
        await self._step(change, add, lambda state: stored in state.security.policy.acls)
        await self._step(change, remove, lambda state: stored not in state.security.policy.acls)

    async def _exchange(self) -> None:
        name = next(self._names)
        declare = name, "fanout", False, True, False, False, False, b""
        await self._amqp_step(Method.EXCHANGE_DECLARE, declare, lambda state: ("/", name) in state.amqp.exchanges)
        delete = name, False, False
        await self._amqp_step(Method.EXCHANGE_DELETE, delete, lambda state: ("/", name) not in state.amqp.exchanges)

    async def _amqp_step(self, method: Method, arguments: tuple[object, ...], effect: Condition) -> None:
        with AmqpClient(self) as client:
            await client.open()
            self.metadata.expect(effect)
            await client.call(method, *arguments)
            self.on_changed(f"{method} {arguments[0]}", effect)
        await self.pause(PAUSE_SECONDS)
