"""Turns permissions on, and checks that a user without permission reads, writes, creates and deletes nothing."""

import hashlib
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, override

from quorumlog.chaos.sim.clients.amqp.client import AmqpClient, Closed
from quorumlog.chaos.sim.clients.kafka import client as kafka
from quorumlog.chaos.sim.clients.kafka import share_load
from quorumlog.chaos.sim.clients.workload import PASSWORD, USER, Workload
from quorumlog.chaos.sim.cluster.channel import Send
from quorumlog.chaos.sim.cluster.committed_metadata import CommittedMetadata
from quorumlog.chaos.sim.cluster.node import ADMIN, CALLER, SimNode
from quorumlog.chaos.sim.cluster.stage import WatchedNode
from quorumlog.chaos.sim.cluster.tcp import Disconnected
from quorumlog.chaos.sim.cluster.watching import Watcher
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.amqp.errors import ReplyCode
from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.context import RequestContext, RequestRejected
from quorumlog.node.api.security import SecurityApi
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.node.metadata.amqp_topology import TOPICS_EXCHANGE
from quorumlog.node.replica.replica import Replica
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.rows import rows_to_batch
from quorumlog.proto.scram import ITERATIONS_MIN, SALT_BYTES, from_salted_password
from quorumlog.raft import Entry

OUTSIDER: Final = "outsider"
"""It may describe topics and use groups, so that its requests get as far as the last check."""
FORBIDDEN: Final = "forbidden"
"""The value of its records, and the name of what it tries to create."""
TOPIC: Final = "orders"
VAULT: Final = "vault-"
"""The prefix of the queues that it may use until an ACL denies that; see `vaults.py`."""
GRANTS: Final = (
    *((ADMIN, "all", kind) for kind in ("cluster", "topic", "group", "transactional-id")),
    *((USER, "all", kind) for kind in ("topic", "group", "exchange")),
    (OUTSIDER, "describe", "topic"),
    (OUTSIDER, "all", "group"),
)


def security_request() -> pb.AlterSecurityRequest:
    """Creates the users and their ACLs, and turns permissions on."""
    salt = bytes(SALT_BYTES)
    salted = hashlib.pbkdf2_hmac("sha256", PASSWORD, salt, ITERATIONS_MIN)
    credential = from_salted_password("SCRAM-SHA-256", salted, salt, ITERATIONS_MIN)
    request = pb.AlterSecurityRequest(
        enabled=True,
        create_users=[pb.User(name=name, credentials=[credential]) for name in (ADMIN, USER, OUTSIDER)],
        add_acls=[pb.Acl(principal=user, operation=may, resource_type=kind, name="*") for user, may, kind in GRANTS],
    )
    request.add_acls.add(principal=OUTSIDER, operation="all", resource_type="topic", name=VAULT, prefixed=True)
    # Without any MQTT topic, it could not even connect.
    request.add_acls.add(principal=OUTSIDER, operation="read", resource_type="mqtt-topic", name=OUTSIDER)
    return request


def as_caller(principal: str | None, method: Callable[..., object], request: object) -> Send:
    """A gRPC call whose answer may be a RequestRejected."""

    def send(api: ClientApi, reply: Callable[[Any], None]) -> None:
        try:
            method(api, RequestContext(CALLER.listener, principal), request, reply)
        except RequestRejected as rejected:
            reply(rejected)

    return send


def enable_permissions(world: World, metadata: CommittedMetadata) -> None:
    """Create the users, and wait until every node enforces their ACLs."""
    admin = Workload(world, metadata)
    request = security_request()
    admin.spawn(
        admin.change(
            "enable permissions",
            lambda api, reply: SecurityApi(api).alter(CALLER, request, reply),
            lambda catalogue: catalogue.security.enabled,
        )
    )
    nodes = world.nodes.values()
    world.run_until(
        lambda: admin.settled and all(one.api.access.enabled for one in nodes), 20.0, "permissions stay off"
    )


class Outsider(Workload, Watcher):
    """Tries every protocol all the time, and also each node that has just started."""

    user = OUTSIDER

    def __init__(self, world: World, metadata: CommittedMetadata) -> None:
        super().__init__(world, metadata)
        world.watchers.append(self)
        for protocol in self._try_any_grpc, self._try_kafka, self._try_amqp:
            self.spawn_writer(protocol)

    @override
    def on_started(self, node: WatchedNode) -> None:
        if self.active:
            self._try_grpc(self.world.nodes[node.node_id])

    def on_committed(self, replica: Replica, entry: Entry) -> None:
        topic = replica.descriptor.topic
        self.require(FORBIDDEN.encode() not in entry.data, f"a user without permission has written to {topic}")
        self.require(FORBIDDEN not in self.metadata.catalogue.topics, "a user without permission has created a topic")

    async def _try_any_grpc(self) -> None:
        await self.pause(3.0)
        self._try_grpc(self.any_node())

    def _on_answer(self, what: object, *, served: object) -> None:
        self.require(not served, f"a user without permission is served: {what}")
        self.world.count("requests_denied")

    def _try_grpc(self, node: SimNode) -> None:
        batch = rows_to_batch(pb.Rows(records=[pb.Record(value=FORBIDDEN.encode())]), 1)
        fetch = pb.FetchRequest(any_replica=True, max_wait_ms=1000)
        fetch.partitions.add(topic=TOPIC)
        produce = pb.ProduceRequest(batches=[pb.PartitionBatch(topic=TOPIC, batch=batch)])
        self.spawn(self._call(node, ClientApi.fetch, fetch))
        self.spawn(self._call(node, ClientApi.produce, produce))
        self.spawn(self._call(node, ClientApi.create_topic, pb.CreateTopicRequest(name=FORBIDDEN, partitions=1)))
        self.spawn(self._call(node, ClientApi.delete_topic, pb.DeleteTopicRequest(name=TOPIC)))

    async def _call(self, node: SimNode, method: Callable[..., object], request: object) -> None:
        send = as_caller(self.rng.choice((OUTSIDER, None)), method, request)
        if (response := await self.ask(node, send)) is not None:
            results = response.partitions if isinstance(response, pb.FetchResponse) else [response]
            self._on_answer(
                f"{method.__name__} on node {node.node_id}", served=any(not one.error.code for one in results)
            )

    async def _try_kafka(self) -> None:
        await self.pause(4.0)
        client = kafka.KafkaClient(self)
        topics = self.metadata.catalogue.topics
        topic = topics.get(share_load.TOPIC, topics[TOPIC])
        produce = kafka.produce_request(topic.name, 0, kafka.encode_batch([FORBIDDEN.encode()], 1))
        reads = {
            "Fetch": kafka.fetch_request(topic.topic_id, 0, 0),
            "ShareFetch": share_load.share_request(topic.topic_id, OUTSIDER, 0, {}, 10),
        }
        with suppress(Disconnected):
            leader = await client.leader(topic.name, 0)
            for name, fields in reads.items():
                rows = kafka.partitions_of(await client.call(leader, name, **fields))
                self._on_answer(name, served=any(row["records"] or not row["error_code"] for row in rows))
            [result] = (await client.call(leader, "Produce", **produce))["responses"][0]["partition_responses"]
            self._on_answer("Produce", served=not result["error_code"])
        client.close()

    async def _try_amqp(self) -> None:
        await self.pause(1.5)
        queue = self.rng.choice(sorted(name for name in self.metadata.catalogue.queues if not name.startswith(VAULT)))
        commands: list[tuple[Any, ...]] = [
            (Method.BASIC_GET, queue, True),
            (Method.BASIC_CONSUME, queue, b"", False, True, False, False, b""),
            (Method.QUEUE_PURGE, queue, False),
            (Method.QUEUE_DECLARE, FORBIDDEN, False, True, False, False, False, b""),
        ]
        with AmqpClient(self) as client:
            await client.open()
            if self.rng.random() < 0.7:
                client.send(*self.rng.choice(commands))
            else:
                client.send(Method.CONFIRM_SELECT, True)
                key, exchange = self.rng.choice(((queue, ""), (queue, "amq.direct"), (TOPIC, TOPICS_EXCHANGE)))
                client.publish(FORBIDDEN.encode(), key, exchange)
            try:
                self._on_answer(await client.receive(), served=True)
            except Closed as closed:
                self.world.count("requests_denied", closed.code == ReplyCode.ACCESS_REFUSED)
