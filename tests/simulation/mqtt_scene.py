"""A simulated cluster whose MQTT topics exist, unless its first client has yet to come."""

from quorumlog.chaos.sim.checks.serving import ServingRules
from quorumlog.chaos.sim.clients.mqtt import packets as sent
from quorumlog.chaos.sim.cluster.node import ADMIN, CALLER
from quorumlog.node.broker.mqtt import hub
from quorumlog.node.mqtt.packets import SUBACK
from quorumlog.node.mqtt.retained import Retained
from quorumlog.node.mqtt.wire import sized
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.acls import Acl, acl_to_wire
from tests.simulation.helpers.security import change_security
from tests.simulation.mqtt_client import MqttClient
from tests.simulation.scenes import answer, founded, leader, replica_of


def permit(fleet, *acls):
    change_security(fleet.world, {"acls": [acl_to_wire(one) for one in (*Acl.for_role(ADMIN, "admin"), *acls)]})
    fleet.world.run(0.5)


class Fleet:
    def __init__(self, *, first_client=True):
        self.world = founded()
        ServingRules(self.world)
        self.nodes = list(self.world.nodes.values())
        if first_client:
            self.client(0).connect().disconnect()
            self.world.run(0.5)

    @property
    def keeper(self):
        return leader(self.world, topic="mqtt")

    @property
    def replica(self):
        return replica_of(self.keeper, topic="mqtt")

    def client(self, node, **options):
        return MqttClient(self.nodes[node], **options)

    def call(self, method, request):
        method(CALLER, request, (results := []).append)
        for node in self.nodes:
            node.pump()
        return answer(self.world, results)

    def produce(self, *records):
        request = pb.ProduceRequest(batches=[{"topic": "mqtt", "rows": {"records": records}}])
        assert not self.call(self.keeper.api.produce, request).error.code

    def set_retention(self, ms):
        request = pb.AlterTopicRequest(name="mqtt", set={"retention.ms": str(ms)})
        assert not self.call(self.keeper.api.alter_topic, request).error.code

    def findings(self):
        return {one.code for node in self.nodes for one in node.broker.context.services.all_findings()}


def retained(topic, payload):
    return pb.Record(key=topic, value=payload, headers=[{"name": "ql-mqtt-retain", "value": b"1"}])


def limit_memory(monkeypatch, size_bytes):
    """For the hubs that start from now on."""
    monkeypatch.setattr(hub, "Retained", lambda _: Retained(size_bytes))


def subscribe_all(client, names):
    """Returns the codes of SUBACK, for MQTT 3.1.1."""
    client.feed(sent.packet(0x82, b"\0\1" + b"".join(sized(name) + b"\1" for name in names)))
    return list(client.next(SUBACK)[2:])
