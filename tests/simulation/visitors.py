"""Clients of every protocol that come once, under a name that was never used before.

Each uses the lasting topic `t` and things of its own. A tidy one says goodbye and deletes what it made. The others
vanish, and leave behind all that expires by itself.
"""

from quorumlog.chaos.sim.clients.kafka.client import encode_batch, produce_request
from quorumlog.chaos.sim.cluster.node import CALLER
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.node.api.context import RequestContext
from quorumlog.node.api.messaging.publishing import publish
from quorumlog.node.api.queues import QueuesApi
from quorumlog.node.groups.kafka import embedded
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.messaging_pb2 import PublishRequest
from tests.simulation import consumers
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.helpers import kafka, scheduling, transactions
from tests.simulation.helpers.amqp_methods import NORMAL_CLOSE, basic_ack, exchange_declare, queue_bind
from tests.simulation.helpers.topics import delete_topic
from tests.simulation.mqtt_client import MqttClient
from tests.simulation.scenes import acked, answer, batch, fetch, fetched, leader, produce, replica_of
from tests.simulation.share_client import ShareClient

LEAVE_EPOCH = -1
"""The member epoch of a Kafka heartbeat that leaves the group."""


class TransactionalProducer(transactions.Producer):
    """Looks its coordinator up, so it can have any name."""

    def start(self, name, request, node=None, **options):
        def coordinator():
            found = leader(self.world).broker.parts.transactions.find_coordinator(self.name)
            return found.coordinator.node_id

        self.world.run_until(coordinator, 10, "no coordinator")
        self.world.run(0.05)
        return super().start(name, request, self.world.nodes[coordinator()], **options)


class Visitor:
    """`visit` uses each feature once, with one method for each. Every second visitor is tidy."""

    def __init__(self, world, number):
        self.world = world
        self.name = f"visitor-{number:04}"
        self.host = f"10.0.{number // 256}.{number % 256}"
        self.node = world.nodes[number % len(world.nodes) + 1]
        self.is_tidy = number % 2 == 0

    def visit(self):
        self.topic()
        self.producer()
        self.group()
        self.queue()
        self.transaction()
        self.publish_and_consume()
        self.kafka_producer_and_fetcher()
        self.kafka_groups()
        self.kafka_share_group()
        self.amqp()
        self.mqtt()

    def _call(self, method, request, node=None):
        response = consumers.call(self.world, method, request, node or self.node)
        assert not response.error.code, response.error
        return response

    def _hang_up(self, client):
        client.close()
        client.node.pump()

    def _delete_group(self, client):
        (result,) = client.call("DeleteGroups", groups_names=[client.ids["group_id"]])["results"]
        assert not result["error_code"]

    def topic(self):
        create_topic(self.world, self.name, 1)
        node = leader(self.world, topic=self.name)
        acked(self.world, produce(node, batch([b"x"]), topic=self.name))
        assert fetched(self.world, fetch(node, 0, topic=self.name)).rows.records
        delete_topic(self.world, self.name)

    def producer(self):
        producer_id = self._call(lambda api: api.init_producer, pb.InitProducerRequest()).producer_id
        records = batch([b"x"], producer_id=producer_id, timestamp_ms=self.node.clock.wall_ms())
        acked(self.world, produce(leader(self.world), records))
        scheduling.store(self.world, b"later", delay_ms=[100])

    def group(self):
        group = f"group-{self.name}"
        finder = kafka.at_coordinator(self.world, group)
        node = finder.node
        responses = []
        session = node.api.group_session(RequestContext("test", self.name), responses.append, lambda: None)
        join = pb.GroupJoin(group=group, client_id=self.name, topics=["t"])
        node.enter(lambda: session.on_request(pb.GroupRequest(join=join)))
        answer(self.world, responses)
        if self.is_tidy:
            node.enter(lambda: session.on_request(pb.GroupRequest(leave=pb.GroupLeave())))
            self.world.run(0.1)
        node.enter(session.close)
        self._hang_up(finder)

    def queue(self):
        name = f"queue-{self.name}"
        consumers.change_queue(self.world, pb.CreateQueueRequest(name=name, partitions=1))
        consumers.store(self.world, b"x", key=self.name.encode(), topic=name)
        reader = consumers.Reader(self.world, self.node, name, group="")
        reader.send(ack=[reader.wait(1)[0].ack_id])
        reader.close()
        for made in (name, f"{name}.dead"):
            self._call(lambda api: QueuesApi(api).change_queue, pb.DeleteQueueRequest(name=made))

        consumers.store(self.world, b"x", key=self.name.encode(), topic="jobs")
        reader = consumers.Reader(self.world, self.node, "jobs", group="", user=self.name)
        reader.send(ack=[reader.wait(1)[0].ack_id])
        reader.finish()

    def transaction(self):
        producer = TransactionalProducer(self.world, self.name, timeout_ms=1000)
        producer.write(b"x")
        if self.is_tidy:
            assert producer.end() == pb.OK

    def publish_and_consume(self):
        reader = consumers.Reader(self.world, self.node, group=f"stream-{self.name}", temporary=True, user=self.name)
        errors = []
        request = PublishRequest(topic="t", request_id=self.name, messages=[{"key": self.name.encode(), "value": b"x"}])
        self.node.enter(lambda: publish(self.node.api, CALLER, request, errors.append, seconds=30.0))
        assert answer(self.world, errors) is None
        reader.wait(1)
        if self.is_tidy:
            reader.send(ack=[one.ack_id for one in reader.received], stop=True)
            self.world.run(0.1)
        reader.close()

    def kafka_producer_and_fetcher(self):
        node = leader(self.world)
        client = ShareClient(self.world, node, principal=self.name)
        client.call("ApiVersions", client_software_name=self.name, client_software_version="1")
        client.call("Metadata", topics=[{"name": f"missing-{self.name}"}], allow_auto_topic_creation=False)
        identity = client.call("InitProducerId", transactional_id=None, producer_id=-1, producer_epoch=-1)
        records = encode_batch([b"x"], node.clock.wall_ms(), identity["producer_id"])
        (topic,) = client.call("Produce", **produce_request("t", 0, records))["responses"]
        assert not topic["partition_responses"][0]["error_code"]
        wanted = {"partition": 0, "fetch_offset": replica_of(node).log_start_offset, "partition_max_bytes": 100}
        topics = [{"topic_id": client.topic.topic_id, "partitions": [wanted]}]
        assert not client.call("Fetch", session_epoch=0, max_bytes=100, topics=topics)["error_code"]
        self._hang_up(client)

    def kafka_groups(self):
        client = kafka.at_coordinator(self.world, f"classic-{self.name}", member="")
        protocols = [{"name": "range", "metadata": embedded.encode_subscription(["t"])}]
        join = {"session_timeout_ms": 6000, "rebalance_timeout_ms": 6000, "protocol_type": embedded.CONSUMER}
        # The first JoinGroup only hands out a member id.
        client.ids["member_id"] = client.call("JoinGroup", **client.ids, **join, protocols=protocols)["member_id"]
        generation = client.call("JoinGroup", **client.ids, **join, protocols=protocols)["generation_id"]
        assert not client.call("SyncGroup", **client.ids, generation_id=generation, assignments=[])["error_code"]
        self._commit(client, generation)
        if self.is_tidy:
            client.call("LeaveGroup", group_id=client.ids["group_id"], members=[{"member_id": client.ids["member_id"]}])
            self._delete_group(client)
        self._hang_up(client)

        client = kafka.at_coordinator(self.world, f"consumer-{self.name}", member=self.name)
        join = {"rebalance_timeout_ms": 6000, "subscribed_topic_names": ["t"], "topic_partitions": []}
        joined = client.call("ConsumerGroupHeartbeat", **client.ids, member_epoch=0, **join)
        assert not joined["error_code"]
        if self.is_tidy:
            client.call("ConsumerGroupHeartbeat", **client.ids, member_epoch=LEAVE_EPOCH)
        self._hang_up(client)

    def _commit(self, client, generation):
        partitions = [{"partition_index": 0, "committed_offset": 1}]
        topics = [{"name": "t", "partitions": partitions}]
        response = client.call("OffsetCommit", **client.ids, generation_id_or_member_epoch=generation, topics=topics)
        assert not response["topics"][0]["partitions"][0]["error_code"]

    def kafka_share_group(self):
        group = f"share-{self.name}"
        member = kafka.join(kafka.at_coordinator(self.world, group, member=self.name))
        fetcher = ShareClient(self.world, leader(self.world), self.name, group)
        assert fetcher.fetch()
        self._hang_up(fetcher)
        # As in Kafka, a group's configs outlast it. A value of None deletes them.
        assert not member.configure(dict.fromkeys(kafka.EARLIEST))
        if self.is_tidy:
            member.heartbeat(LEAVE_EPOCH)
            self._delete_group(member)
        self._hang_up(member)

    def amqp(self):
        client = AmqpClient(self.world, self.node).open()
        client.call(*exchange_declare(self.name, "topic", durable=False, auto_delete=True))
        queues = {
            f"exclusive-{self.name}": {"exclusive": True},
            f"auto-{self.name}": {"auto_delete": True},
            f"expiring-{self.name}": {"arguments": {"x-expires": 1000}},
        }
        for name, options in queues.items():
            assert client.declare(name, **options).name == "Queue.DeclareOk"
            client.call(*queue_bind(name, exchange=self.name, key=self.name.encode()))
            client.consume(name)
        client.publish(b"x", key=self.name.encode(), exchange=self.name.encode())
        client.publish(b"unroutable", key=self.name.encode(), exchange=b"amq.topic")
        client.bodies(len(queues))
        if self.is_tidy:
            client.send(*basic_ack(len(queues), multiple=True))
            client.call(Method.CONNECTION_CLOSE, *NORMAL_CLOSE)
        self._hang_up(client)

    def mqtt(self):
        client = MqttClient(self.node, user=self.name, host=self.host).resume(self.name)
        client.subscribe(f"{self.name}/#").subscribe(f"$share/{self.name}/shared/{self.name}")
        client.publish(f"{self.name}/state", b"x", retain=True, MessageExpiryInterval=3600)
        client.publish(f"shared/{self.name}", b"x", qos=2)
        self.world.run_until(lambda: len(client.messages) == 2, 10, "too few messages")
        if self.is_tidy:
            client.disconnect()
        client.drop()
