"""A real mosquitto bridges into a cluster, with nothing set but an address and topics."""

import shutil
import socket
import subprocess
from contextlib import contextmanager

import paho.mqtt.client as mqtt
import pytest

import quorumlog
from tests.harness.cluster import Cluster
from tests.harness.ports import free_ports
from tests.harness.waiting import until
from tests.node.mqtt.clients import Device

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def shared_cluster():
    with Cluster(1) as cluster:
        yield cluster


@pytest.fixture
def centre(shared_cluster):
    """The cluster's MQTT address."""
    return shared_cluster.mqtt_addresses[0]


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def edge_broker(folder, centre, settings):
    """Run a mosquitto with a bridge to `centre`, and yield its own address. `settings` are lines for that bridge."""
    (port,) = free_ports(1)
    config = folder / "edge.conf"
    config.write_text(f"listener {port} 127.0.0.1\nallow_anonymous true\nconnection site\naddress {centre}\n{settings}")
    with subprocess.Popen([shutil.which("mosquitto") or "/usr/sbin/mosquitto", "-c", config]) as process:
        try:
            until(lambda: is_listening(port), "mosquitto listens")
            yield f"127.0.0.1:{port}"
        finally:
            process.kill()


def watch(address, topic):
    """A subscriber that sees retain flags as they were published."""
    device = Device(protocol=mqtt.MQTTv5).open(address)
    device.subscribe(topic, options=mqtt.SubscribeOptions(qos=1, retainAsPublished=True))
    until(lambda: device.granted, "SUBACK")
    return device


@pytest.mark.parametrize("version", ["mqttv311", "mqttv50"])
def test_a_bridge_that_returns_does_not_get_its_own_will(centre, tmp_path, version):
    site = f"back-{version}"
    settings = f"topic {site}/# both 1\nremote_clientid {site}\nbridge_protocol_version {version}\n"
    settings += f"notification_topic {site}/online\n"
    with watch(centre, f"{site}/#") as office:
        office.send(f"{site}/config", b"config", retain=True)
        with edge_broker(tmp_path, centre, settings) as edge, watch(edge, f"{site}/config") as machine:
            machine.payloads(1)  # the bridge has subscribed
        until(lambda: office.got[-1].payload == b"0", "its will")
        office.send(f"{site}/last", b"last", retain=True)
        with edge_broker(tmp_path, centre, settings) as edge:
            with watch(edge, f"{site}/last") as machine:
                machine.payloads(1)  # the will would have come before it
            with watch(edge, f"{site}/online") as machine:
                assert machine.payloads(1) == [b"1"]


@pytest.mark.parametrize("version", ["", "mqttv50", "mqttv31"])  # "" leaves mosquitto's default
def test_a_bridge_carries_both_directions_without_an_echo_and_keeps_retain_flags(centre, tmp_path, version):
    site = f"site-{version}"
    settings = f"topic {site}/# both 1\nremote_clientid {site}\n"
    if version:
        settings += f"bridge_protocol_version {version}\n"
    with watch(centre, f"$SYS/broker/connection/{site}/state") as state, watch(centre, f"{site}/#") as office:
        office.send(f"{site}/config", b"before", retain=True)
        with edge_broker(tmp_path, centre, settings) as edge, watch(edge, f"{site}/#") as machine:
            machine.payloads(1)  # the bridge is up
            for sender, payload, retain in (machine, b"up", True), (office, b"down", True), (machine, b"last", False):
                sender.send(f"{site}/state", payload, retain=retain)
                until(lambda last=payload: office.got[-1].payload == machine.got[-1].payload == last, "both sides")
            office.send(f"{site}/state", b"end")  # an echo would come before it
            for side in office, machine:
                side.payloads(5)
                got = [(one.payload, one.retain) for one in side.got]
                assert got == [(b"before", True), (b"up", True), (b"down", True), (b"last", False), (b"end", False)]
        assert state.payloads(2) == [b"1", b"0"]  # the bridge was connected, and then gone


@pytest.mark.parametrize("option", ["notifications false", "try_private false", "bridge_protocol_version mqttv50"])
def test_a_bridge_loses_nothing_of_a_burst_with_qos_2(shared_cluster, centre, tmp_path, option):
    site = option.split()[0]
    payloads = [b"%d" % number for number in range(300)]
    with Device().open(centre) as office:
        office.send(f"{site}/ready", b"ready", retain=True)
        settings = f"topic {site}/# in 2\nremote_clientid {site}\n{option}\n"
        with edge_broker(tmp_path, centre, settings) as edge, watch(edge, f"{site}/#") as machine:
            machine.payloads(1)  # the bridge is up
            with quorumlog.connect(shared_cluster.bootstrap) as client, client.producer() as producer:
                for payload in payloads:
                    producer.send("mqtt", payload, key=f"{site}/order", headers={"ql-mqtt-qos": b"2"})
            assert machine.payloads(301)[1:] == payloads


@pytest.mark.parametrize("transport", ["tcp", "websockets"])
def test_paho_speaks_mqtt_3_1(centre, transport):
    with Device("old", protocol=mqtt.MQTTv31, transport=transport).open(centre) as device:
        device.listen("old", 2)
        device.send("old", b"x", qos=2)
        assert device.payloads(1) == [b"x"]


def test_an_old_web_page_gets_its_subprotocol(centre):
    host, port = centre.rsplit(":", 1)
    with socket.create_connection((host, int(port))) as page:
        page.sendall(
            b"GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
            b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Protocol: mqttv3.1\r\n\r\n"
        )
        assert b"sec-websocket-protocol: mqttv3.1\r\n" in page.recv(1000).lower()
