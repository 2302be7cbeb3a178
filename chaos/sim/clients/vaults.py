"""A client that is already waiting on a queue when a restore or a new ACL protects it."""

from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from functools import partial
from itertools import count
from typing import Any, Final

from quorumlog.chaos.sim.clients.amqp.client import AmqpClient
from quorumlog.chaos.sim.clients.kafka import client as kafka
from quorumlog.chaos.sim.clients.permissions import FORBIDDEN, OUTSIDER, VAULT, as_caller, security_request
from quorumlog.chaos.sim.clients.workload import Workload
from quorumlog.chaos.sim.cluster.committed_metadata import CommittedMetadata, Condition
from quorumlog.chaos.sim.cluster.node import CALLER
from quorumlog.chaos.sim.cluster.tcp import Disconnected
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.common.acls import acl_from_wire
from quorumlog.node.api.backup import BackupApi
from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.queues import QueuesApi
from quorumlog.node.api.security import SecurityApi
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.node.replica.replica import Replica
from quorumlog.proto import backup_pb2 as bp
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import RestoreControl, TimersSnapshot
from quorumlog.proto.rows import rows_to_batch
from quorumlog.raft import Entry

SECRET: Final = b"protected"


def _batch(value: bytes) -> pb.RecordBatch:
    return rows_to_batch(pb.Rows(records=[pb.Record(value=value)]), 1)


def _produce(name: str, value: bytes) -> pb.ProduceRequest:
    return pb.ProduceRequest(batches=[pb.PartitionBatch(topic=name, batch=_batch(value))])


class Vaults(Workload):
    """Restores one queue after another, while the outsider, who may use any vault until it is denied, tries all ports.

    The restore's last step denies writes, and turns permissions on if they are off. Either it denies reads too, or a
    later ACL does, and a secret is sent after that.
    """

    user = OUTSIDER

    def __init__(self, world: World, metadata: CommittedMetadata) -> None:
        super().__init__(world, metadata)
        self._numbers = count()
        self._name = ""
        for session in self._cycle, self._read_amqp, self._read_amqp, self._write_amqp, self._try_kafka, self._try_grpc:
            self.spawn_writer(session)

    async def _cycle(self) -> None:
        number = next(self._numbers)
        name = f"{VAULT}{number}"
        self._name = name
        deny = partial(pb.Acl, principal=OUTSIDER, resource_type="topic", name=name, deny=True)
        if number % 2 == 0:
            await self._restore(name, SECRET, deny(operation="all"))
        else:
            await self._restore(name, b"public", deny(operation="write"))
            await self.pause(2.0)
            await self._deny_and_send(name, deny(operation="read"))
        await self.sleep(1.0)
        request = pb.DeleteQueueRequest(name=name)
        await self.change(
            f"delete {name}",
            lambda api, reply: QueuesApi(api).change_queue(CALLER, request, reply),
            lambda catalogue: name not in catalogue.queues,
        )
        self.world.count("queues_protected")

    async def _restore(self, name: str, value: bytes, deny: pb.Acl) -> None:
        async def step(effect: Condition, **fields: Any) -> None:
            request = bp.ImportClusterRequest(backup_id=name.encode(), **fields)
            await self.change(name, lambda api, reply: BackupApi(api).import_cluster(CALLER, request, reply), effect)

        queue = pb.Queue(name=name, owns_topic=True, policy=pb.QueuePolicy(dead_letters=""))
        create = pb.CreateTopicRequest(name=name, partitions=1)
        topic = bp.ImportTopic(create=create, topic_id=self.rng.randbytes(16), queues=[queue])
        await step(lambda catalogue: name in catalogue.topics, topic=topic)
        (batch := _batch(value)).append_time_ms = self.world.clock.wall_ms()
        entries = [
            bp.LogEntry(control=RestoreControl(begin=True)),
            bp.LogEntry(batch=batch),
            bp.LogEntry(control=RestoreControl(finish=TimersSnapshot())),
        ]
        while (created := self.metadata.catalogue.topics.get(name)) is None:  # its node is replaying the log
            await self.pause(0.4)
        progress = bp.ImportLogResponse()
        while not progress.finished:
            request = bp.ImportLogRequest(backup_id=name.encode(), group_id=created.partitions[0].group_id)
            request.imported = progress.imported
            request.entries.append(entries[progress.imported].SerializeToString())
            progress = await self._ask_leader(lambda api, *rest: BackupApi(api).import_log(*rest), request)
        await self.sleep(1.0)
        (security := security_request()).add_acls.append(deny)
        await step(_has(deny), finish=bp.ImportSettings(security=security))

    async def _deny_and_send(self, name: str, deny: pb.Acl) -> None:
        request = pb.AlterSecurityRequest(add_acls=[deny])
        applied = _has(deny)
        await self.change(f"deny {name}", lambda api, reply: SecurityApi(api).alter(CALLER, request, reply), applied)
        if all(applied(broker.catalogue) for broker in self.world.brokers().values()):  # each decides by its own copy
            await self._ask_leader(ClientApi.produce, _produce(name, SECRET))

    async def _ask_leader(self, method: Callable[..., object], request: object) -> Any:
        node = self.any_node()
        while True:
            response = await self.ask(node, lambda api, reply: method(api, CALLER, deepcopy(request), reply))
            error = pb.Error(code=pb.TIMED_OUT) if response is None else response.error
            if not error.code:
                return response
            node = self.world.nodes.get(error.leader.node_id) or self.any_node()
            await self.pause(0.1)

    def on_committed(self, replica: Replica, entry: Entry) -> None:
        self.require(FORBIDDEN.encode() not in entry.data, f"a denied write has reached {replica.descriptor.topic}")

    def _on_answer(self, answer: object) -> None:
        self.require(SECRET.decode() not in str(answer), f"a user without permission is served: {answer}")

    async def _read_amqp(self) -> None:
        with AmqpClient(self) as client:
            await client.open()
            if self.rng.random() < 0.7:
                client.send(Method.BASIC_CONSUME, self._name, b"", False, True, False, False, b"")
            else:
                client.send(Method.BASIC_GET, self._name, True)
            while await client.poll(3.0):
                self._on_answer(await client.receive())

    async def _write_amqp(self) -> None:
        with AmqpClient(self) as client:
            await client.open()
            client.publish(FORBIDDEN.encode(), self._name)
            await client.poll(0.5)

    async def _try_kafka(self) -> None:
        client = kafka.KafkaClient(self)
        node_id = self.any_node().node_id
        if (topic := self.metadata.catalogue.topics.get(self._name)) is not None:
            with suppress(Disconnected):
                batch = kafka.encode_batch([FORBIDDEN.encode()], 1)
                await client.call(node_id, "Produce", **kafka.produce_request(topic.name, 0, batch))
                fetched = await client.call(node_id, "Fetch", **kafka.fetch_request(topic.topic_id, 0, 0))
                self._on_answer([bytes(row["records"] or b"") for row in kafka.partitions_of(fetched)])
            client.close()

    async def _try_grpc(self) -> None:
        receive = pb.ReceiveRequest(source=pb.QueuePartition(queue=self._name), max_wait_ms=1000)
        self.spawn(self._call(lambda api, *rest: QueuesApi(api).receive(*rest), receive))
        fetch = pb.FetchRequest(format=pb.ROWS, max_wait_ms=1000, partitions=[pb.FetchPartition(topic=self._name)])
        self.spawn(self._call(ClientApi.fetch, fetch))
        self.spawn(self._call(ClientApi.produce, _produce(self._name, FORBIDDEN.encode())))

    async def _call(self, method: Callable[..., object], request: object) -> None:
        self._on_answer(await self.ask(self.any_node(), as_caller(OUTSIDER if self.login else None, method, request)))


def _has(acl: pb.Acl) -> Condition:
    return lambda catalogue: acl_from_wire(acl) in catalogue.security.policy.acls
