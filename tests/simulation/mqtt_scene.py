"""A simulated cluster for the tests of MQTT, which get it as the fixture `fleet`.

All MQTT messages are in one log, the topic `mqtt`. Its leader is the *keeper*, which looks after the sessions, and
copies retained messages to the topic `mqtt.retained`. Each node with clients has a *hub*, which serves them from that
log. A session's key is its user, a zero byte and its client id. See docs/contributors/mqtt.md.
"""

from functools import partial

from quorumlog.chaos.sim.checks.serving import ServingRules
from quorumlog.chaos.sim.clients.mqtt import packets as client_packets
from quorumlog.chaos.sim.cluster.node import ADMIN, CALLER
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.common.acls import Acl, acl_to_wire
from quorumlog.node.broker.mqtt import hub
from quorumlog.node.mqtt.packets import SUBACK, SUBSCRIBE
from quorumlog.node.mqtt.retained import Retained
from quorumlog.node.mqtt.wire import sized
from quorumlog.proto import client_pb2 as pb
from tests.simulation.helpers.security import change_security
from tests.simulation.mqtt_client import MqttClient
from tests.simulation.scenes import CALM, answer, founded, leader, replica_of


def permit(fleet, *acls):
    """Add these ACLs, and those of an admin. From then on, permissions are checked."""
    change_security(
        fleet.world, {"acls": [acl_to_wire(one) for one in (*Acl.for_role(ADMIN, "admin", name="*"), *acls)]}
    )
    fleet.world.run(0.5)


class Fleet:
    """Three nodes. The first client makes them create the MQTT topics; with `first_client`, it has come and gone."""

    def __init__(self, *, first_client=True, pace=CALM):
        self.world = founded(pace=pace, make=partial(World, groups_partitions=1))  # idle partitions cost time
        ServingRules(self.world)
        self.nodes = list(self.world.nodes.values())
        if first_client:
            self.client(0).connect().disconnect()
            self.world.run(0.5)

    @property
    def keeper(self):
        """The node that leads the topic `mqtt` now."""
        return leader(self.world, topic="mqtt")

    @property
    def replica(self):
        """The keeper's replica of the topic `mqtt`."""
        return replica_of(self.keeper, topic="mqtt")

    def client(self, node, **options):
        """A client that has not sent CONNECT yet. `node` is an index into `nodes`."""
        return MqttClient(self.nodes[node], **options)

    def call(self, method, request):
        """Call a method of a node's API, and run until it answers."""
        results = []
        method(CALLER, request, results.append)
        for node in self.nodes:
            node.pump()
        return answer(self.world, results)

    def produce(self, *records):
        """Append to the topic `mqtt` as a client of another protocol. A record's key is its MQTT topic."""
        request = pb.ProduceRequest(batches=[{"topic": "mqtt", "rows": {"records": records}}])
        assert not self.call(self.keeper.api.produce, request).error.code

    def set_retention(self, ms):
        request = pb.AlterTopicRequest(name="mqtt", set={"retention.ms": str(ms)})
        assert not self.call(self.keeper.api.alter_topic, request).error.code

    def findings(self):
        """The codes of what `doctor` would report."""
        return {one.code for node in self.nodes for one in node.broker.context.services.all_findings()}


def retained_record(topic, payload):
    return pb.Record(key=topic, value=payload, headers=[{"name": "ql-mqtt-retain", "value": b"1"}])


def limit_retained_memory(monkeypatch, size_bytes):
    """For the hubs that start from now on. That of node 0 has started already, for the fleet's first client."""
    monkeypatch.setattr(hub, "Retained", lambda _: Retained(size_bytes))


def subscribe_all(client, names):
    """Subscribe with QoS 1, in one packet of MQTT 3.1.1. Returns each filter's code in SUBACK: 1 if it is granted."""
    client.feed(subscribe_packet(names, has_properties=False))
    return list(client.next(SUBACK)[2:])  # after the packet id


def subscribe_packet(names, *, has_properties):
    """One SUBSCRIBE for all these filters, each with QoS 1."""
    reserved_flags = 0x02
    packet_id = b"\0\1"
    empty_properties = b"\0" if has_properties else b""
    qos = b"\1"
    filters = b"".join(sized(name) + qos for name in names)
    return client_packets.packet(SUBSCRIBE << 4 | reserved_flags, packet_id + empty_properties + filters)
