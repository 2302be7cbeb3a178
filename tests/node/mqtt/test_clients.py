"""Unmodified MQTT clients against real nodes. tests/simulation/test_mqtt*.py has the details of the protocol."""

import http.client
import shlex
import subprocess

import confluent_kafka as ck
import paho.mqtt.client as mqtt
import pytest

import quorumlog
from tests.harness.cluster import Cluster
from tests.harness.ports import free_ports
from tests.harness.programs import Program
from tests.harness.waiting import WAIT
from tests.node.listeners.kafka.cluster import KafkaCluster
from tests.node.mqtt.clients import Device

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def cluster():
    with KafkaCluster() as started:
        yield started


@pytest.mark.main_path
def test_devices_kafka_clients_and_workers_share_one_log(cluster):
    with Device().open(cluster.mqtt_addresses[0]) as device:
        device.listen("plant/3/command")
        device.send("plant/3/heat", b"20")
        device.send("plant/3/alarm", b"fire")
        records = [(one.key(), one.value()) for one in cluster.read("mqtt")]
        assert records[-2:] == [(b"plant/3/heat", b"20"), (b"plant/3/alarm", b"fire")]
        cluster.native.queues.create("alarms", topic="mqtt", tags=["ql-key:plant/+/alarm"])
        with cluster.native.worker("alarms") as worker:
            assert worker.get(timeout=WAIT).value == b"fire"
        cluster.send("mqtt", [{"key": "plant/3/command", "value": b"open"}])
        assert device.payloads(1) == [b"open"]
        assert "mqtt" in {one.protocol for one in cluster.native.activity.connections()}


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("creator", ["kafka", "hint"])
def test_a_reader_that_starts_before_the_first_device_does_not_lock_devices_out(creator):
    with Cluster(1) as fresh, quorumlog.connect(fresh.bootstrap) as client:
        if creator == "kafka":
            ck.Producer({"bootstrap.servers": fresh.kafka_bootstrap}).list_topics("mqtt", timeout=WAIT)
        else:
            with pytest.raises(quorumlog.UnknownTopic) as missing:
                client.queues.create("alarms", topic="mqtt")
            _, _, suggested_command = missing.value.hint.partition("quorumlog ")
            Program(fresh.bootstrap).run(*suggested_command.split())
        client.queues.create("alarms", topic="mqtt")
        with Device().open(fresh.mqtt_addresses[0]) as device:
            assert device.connack_reason == "Success"


def test_a_transaction_is_refused(cluster):
    with Device().open(cluster.mqtt_addresses[0]):
        producer = cluster.producer(transactional_id="to-devices")
        producer.init_transactions(WAIT)
        producer.begin_transaction()
        producer.produce("mqtt", b"x", b"a")
        with pytest.raises(ck.KafkaException):
            producer.commit_transaction(WAIT)


def test_mosquittos_commands(cluster):
    def run(node, command):
        host, port = cluster.mqtt_addresses[node].rsplit(":", 1)
        return subprocess.check_output([*shlex.split(command), "-h", host, "-p", port], text=True, timeout=WAIT)

    run(0, "mosquitto_pub -t m/1 -m old -r -q 2")
    run(1, "mosquitto_pub -V 5 -t m/1 -m new -r -q 1 -D publish user-property k v")
    # It prints one message: the topic, the payload, the retain flag and the user properties.
    assert run(2, "mosquitto_sub -V 5 -t m/# -C 1 -F '%t %p %r %P'") == "m/1 new 1 k:v\n"


def test_websocket_shares_the_port_and_refuses_foreign_pages_without_a_login(cluster):
    address = cluster.mqtt_addresses[1]
    large = bytes(200_000)
    with Device(transport="websockets", protocol=mqtt.MQTTv5).open(address) as page:
        page.listen("page")
        page.send("page", b"small", large)
        assert page.payloads(2) == [b"small", large]
    for headers in {"Origin": "https://example.org"}, {"Origin": "http://example.org", "Host": "example.org"}:
        foreign = Device(transport="websockets")
        foreign.ws_set_options(headers=headers)
        with foreign.open(address):
            assert foreign.connack_reason == "Not authorized"
    plain = http.client.HTTPConnection(address, timeout=WAIT)
    plain.request("GET", "/")
    assert plain.getresponse().status == 400
    plain.close()


def test_a_session_and_a_will_survive_the_death_of_their_node(cluster):
    with Device("billing", clean_session=False).open(cluster.mqtt_addresses[0]) as service:
        service.listen("meters/#", 2)
    doomed = cluster.leader_process("mqtt")
    meter = Device()
    payloads = [b"%d" % number for number in range(300)]
    meter.will_set("meters/gone", b"will", qos=2)
    with meter.open(doomed.address("mqtt_address")):
        meter.send("meters/1", *payloads, qos=2)
        cluster.kill(doomed.node_id)
    other = next(node for node in cluster.processes if node is not doomed)
    with Device("billing", clean_session=False).open(other.address("mqtt_address")) as service:
        assert service.session_present
        assert service.payloads(301) == [*payloads, b"will"]
    cluster.restart(doomed.node_id)


def test_certificates_passwords_and_one_rule_over_tls(make_cluster, tmp_path):
    cluster = make_cluster(1)
    program = Program(cluster.bootstrap)
    program.run("cert", tmp_path, "--node=1=127.0.0.1", "--client=admin", "--client=d1")
    program.environment["QUORUMLOG_CLIENT_TLS"] = str(tmp_path / "client-admin")
    address = f"127.0.0.1:{free_ports(1)[0]}"
    cluster.node(1).configure(tls=tmp_path / "node-1", mqtt_address=address)
    cluster.start()
    program.run("cluster", "init", "--expect", 1, "--timeout", 60)
    program.run("acl", "add", "*", "--role", "reader", "--role", "writer", "--mqtt-topic", "devices/{user}/#")
    with quorumlog.connect(cluster.bootstrap, tls=tmp_path / "client-admin") as admin:
        admin.users.create("admin", "long enough secret")
        admin.users.create("d2", "another long secret")
        admin.acls.enable("admin")

    def device(user=None, password=None, *, headers=None, **options):
        """It always has the certificate of d1. With a password, it is that password's user instead."""
        made = Device(protocol=mqtt.MQTTv5, **options)
        folder = tmp_path / "client-d1"
        made.tls_set(folder / "ca.crt", folder / "tls.crt", folder / "tls.key")
        made.ws_set_options(headers=headers)
        made.username_pw_set(user, password)
        return made.open(address)

    with device() as first, device("d2", "another long secret", transport="websockets") as second:
        assert [first.listen(f"devices/{name}/#").is_failure for name in ("d1", "d2")] == [False, True]
        assert [second.listen(f"devices/{name}/#").is_failure for name in ("d1", "d2")] == [True, False]
        first.send("devices/d1/state", b"on")
        assert first.payloads(1) == [b"on"]
    with device("d2", "wrong") as stranger:
        assert stranger.connack_reason == "Bad user name or password"
    # paho names the node as its origin, which no web page can have.
    for origin, answer in ("https://node:8883", "Success"), ("https://example.org", "Not authorized"):
        with device(transport="websockets", headers={"Host": "node:8883", "Origin": origin}) as third:
            assert third.connack_reason == answer


@pytest.mark.sweep(quick=0)
def test_a_backup_holds_messages_and_retained_state_but_no_sessions(cluster, tmp_path):
    with Device("saved", clean_session=False).open(cluster.mqtt_addresses[0]) as device:
        device.listen("saved/#")
        device.send("saved/state", b"old", b"new", retain=True)
    Program(cluster.bootstrap).run("backup", "create", tmp_path / "backup")
    with Cluster() as restored:
        Program(restored.bootstrap).run("backup", "restore", tmp_path / "backup")
        with Device("saved", clean_session=False).open(restored.mqtt_addresses[0]) as device:
            assert device.session_present is False
            device.listen("saved/#")
            assert device.payloads(1) == [b"new"]
