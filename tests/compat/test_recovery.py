"""A cluster that uses every protocol and feature is restored, or its standby promoted, by the real commands."""

import contextlib
import itertools
import threading
from pathlib import Path
from typing import NamedTuple

import pytest

import quorumlog
from quorumlog.cli.main import main
from quorumlog.node.metadata.features import NEWEST
from tests.compat import sample_data
from tests.compat.nodes import SAMPLE_LISTENERS, listen
from tests.compat.sample_mqtt import CONTENT_TYPE, RETAIN, Mqtt, RawDevice
from tests.compat.sample_part import PASSWORD, SLOW_POLL, USER
from tests.harness.cluster import Cluster
from tests.harness.programs import Program
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(500)]

MIRRORED_PARTS = (
    sample_data.AlteredTopic,
    sample_data.Kafka,
    sample_data.Compacted,
    sample_data.Outbox,
    sample_data.KeyIndex,
    sample_data.CeleryResults,
    sample_data.RequestId,
    sample_data.Chord,
    sample_data.MqttRetained,
    sample_data.Schemas,
)
"""Those that keep all their state in topics and offsets."""
MQTT_PARTS = [kind for kind in sample_data.PARTS if issubclass(kind, Mqtt)]


def with_user(cluster):
    with quorumlog.connect(cluster.bootstrap) as client:
        client.users.create(USER, PASSWORD)
    return cluster


@pytest.fixture
def start(make_cluster):
    """Starts a cluster that has the sample's user."""

    def start(nodes):
        cluster = make_cluster(nodes=nodes)
        for node in cluster.processes:
            listen(node, SAMPLE_LISTENERS)
        return with_user(cluster.up())

    return start


@contextlib.contextmanager
def publishing_device(cluster):
    """A device that publishes, and connects again whenever it is sent away. Yields what was acknowledged."""
    acknowledged = []
    stop = threading.Event()
    numbers = itertools.count()

    def run():
        for node in itertools.cycle(cluster.processes):
            with (
                contextlib.suppress(OSError, ValueError, AssertionError),
                RawDevice(node.addresses["mqtt"], "knocking", clean=True) as device,
            ):
                while not stop.wait(0.05):
                    payload = b"%d" % next(numbers)
                    device.publish("knocking", payload)
                    acknowledged.append(payload)
            if stop.wait(0.2):
                return

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield acknowledged
    finally:
        stop.set()
        thread.join()


def device_payloads_in(cluster, *topics):
    """What these topics hold of the messages of `publishing_device`."""
    with quorumlog.connect(cluster.bootstrap) as client, client.consumer(*topics, stop="latest") as consumer:
        return {record.value for record in consumer if record.key == b"knocking"}


def wait_for_another_ack(acknowledged):
    before = len(acknowledged)
    until(lambda: len(acknowledged) > before, "the device is served")


class Source(NamedTuple):
    cluster: Cluster
    backup: Path


@pytest.fixture(scope="module")
def sampled(tmp_path_factory):
    """A node with the whole sample "saved", and its backup. The node is stopped: an idle one would cost CPU time."""
    cluster = Cluster(nodes=1, bare=True)
    backup = tmp_path_factory.mktemp("sampled") / "backup"
    listen(cluster.node(1), SAMPLE_LISTENERS)
    with cluster:
        sample_data.run("write", "saved", NEWEST, with_user(cluster).node(1).addresses)
        assert main(["backup", "create", str(backup), "-b", cluster.bootstrap]) == 0
        assert cluster.node(1).stop() == 0
        yield Source(cluster, backup)


@pytest.mark.sweep(quick=0)  # CI restores the sample from a backup of the previous release
def test_everything_works_after_a_restore(start, sampled):
    new = start(nodes=1)
    assert main(["backup", "restore", str(sampled.backup), "-b", new.bootstrap]) == 0
    sample_data.run("check", "saved", NEWEST, new.node(1).addresses, restored=True)


def test_mqtt_works_on_three_nodes_after_a_restore_that_devices_have_come_before(start, tmp_path, capsys):
    old = start(nodes=1)
    sample_data.run("write", "saved", NEWEST, old.node(1).addresses, parts=MQTT_PARTS)
    assert main(["backup", "create", str(tmp_path / "backup"), "-b", old.bootstrap]) == 0
    old.node(1).kill()

    new = start(nodes=3)
    restore = ["backup", "restore", str(tmp_path / "backup"), "-b", new.bootstrap]
    with publishing_device(new) as acknowledged:
        wait_for_another_ack(acknowledged)
        assert main(restore) == 1
        assert "--keep-mqtt-as" in capsys.readouterr().err
        wait_for_another_ack(acknowledged)
        assert main([*restore, "--keep-mqtt-as", "early"]) == 0
        wait_for_another_ack(acknowledged)
    assert set(acknowledged) <= device_payloads_in(new, "early", "mqtt")
    sample_data.run("check", "saved", NEWEST, new.node(2).addresses, restored=True, parts=MQTT_PARTS)


def retain(cluster, topic, payload):
    """Publish a retained message, and wait until the topic of retained messages has it."""
    expiry = b"\x02" + (3600).to_bytes(4)  # the property Message Expiry Interval: an hour
    with RawDevice(cluster.node(1).addresses["mqtt"], "writer", clean=True) as device:
        device.publish(topic, payload, flags=RETAIN, properties=CONTENT_TYPE + expiry)
    until(lambda: payload in values_in(cluster, "mqtt.retained", topic), "the keeper has copied it")


def values_in(cluster, topic, key):
    with quorumlog.connect(cluster.bootstrap) as client, client.consumer(topic, stop="latest") as consumer:
        return [record.value or b"" for record in consumer if record.key == key.encode()]


def test_a_restore_changes_nothing_unless_it_can_keep_what_devices_have_published(start, tmp_path, capsys):
    old = start(nodes=1)
    retain(old, "state", b"saved")
    with quorumlog.connect(old.bootstrap) as client:
        client.topics.create("early")  # from the disaster before this one
    assert main(["backup", "create", str(tmp_path / "backup"), "-b", old.bootstrap]) == 0
    new = start(nodes=1)
    retain(new, "state", b"meanwhile")
    retain(new, "cleared", b"")
    restore = ["backup", "restore", str(tmp_path / "backup"), "-b", new.bootstrap, "--keep-mqtt-as"]
    with quorumlog.connect(new.bootstrap) as client:
        client.topics.create("brief", configs={"retention.ms": "1h"})
        # The name must be free: the backup has a topic "early", and the new cluster has "brief".
        assert main([*restore, "early"]) == main([*restore, "brief"]) == 1
        # A queue on the topic `mqtt` is in the way too.
        client.queues.create("workers", topic="mqtt")
        assert main([*restore, "free"]) == 1
        assert "'workers'" in capsys.readouterr().err
        retain(new, "state", b"still served")
        client.queues.delete("workers")
        assert main([*restore, "free"]) == 0
        assert [one.payload for one in client.mqtt.retained()] == [b"saved"]
    published_to_new = [b"meanwhile", b"still served"]
    assert values_in(new, "free", key="state") == published_to_new
    assert values_in(new, "free.retained", key="state") == published_to_new


def test_restoring_only_the_log_spares_a_live_one_and_newer_retained_messages(start, tmp_path, capsys):
    cluster = start(nodes=1)
    retain(cluster, "state", b"old")
    assert main(["backup", "create", str(tmp_path / "backup"), "-b", cluster.bootstrap]) == 0
    retain(cluster, "state", b"new")
    restore = ["backup", "restore", str(tmp_path / "backup"), "-b", cluster.bootstrap, "--topic", "mqtt"]
    assert main([*restore, "--keep-mqtt-as", "early"]) == 1
    assert main([*restore, "--as", "copy"]) == 0
    with quorumlog.connect(cluster.bootstrap) as client:
        client.topics.delete("mqtt")
        retain(cluster, "other", b"meanwhile")
        assert main([*restore, "--keep-mqtt-as", "early"]) == 0
        assert [one.payload for one in client.mqtt.retained()] == [b"meanwhile", b"new"]
    assert values_in(cluster, "mqtt", key="state") == values_in(cluster, "copy", key="state") == [b"old"]


def test_the_queues_of_shared_subscriptions_are_not_restored_on_a_standby(start, tmp_path):
    east = start(nodes=1)
    with RawDevice(east.node(1).addresses["mqtt"], "worker") as device:
        device.subscribe("$share/pool/#", qos=1)
    assert main(["backup", "create", str(tmp_path / "backup"), "-b", east.bootstrap]) == 0
    west = start(nodes=1)
    assert main(["backup", "restore", str(tmp_path / "backup"), "-b", west.bootstrap, "--queues"]) == 0
    with quorumlog.connect(west.bootstrap) as client:
        assert client.topics.list() == []  # `mqtt` would come without its retained messages, and block the mirror


@pytest.mark.sweep(quick=0)  # CI promotes a standby in tests/tools/mirror/
def test_everything_works_on_a_promoted_standby(start, sampled):
    east = sampled.cluster
    east.start()
    east.until_ready()
    west = start(nodes=1)
    addresses = west.node(1).addresses
    with (
        quorumlog.connect(west.bootstrap) as client,
        Program(west.bootstrap).running("mirror", "run", "east", "--from", east.bootstrap),
    ):
        until(lambda: "mqtt" in [topic.name for topic in client.topics.list()], "the mirror has begun", SLOW_POLL)
        with publishing_device(west) as acknowledged:
            assert main(["mirror", "promote", "east", "-b", west.bootstrap]) == 0
            wait_for_another_ack(acknowledged)
    assert set(acknowledged) <= device_payloads_in(west, "mqtt")
    east.node(1).kill()
    sample_data.run("check", "saved", NEWEST, addresses, restored=True, parts=MIRRORED_PARTS)
    # Only these write to topics that came from the mirror. All others make their own.
    sharing_topics = [*MQTT_PARTS, sample_data.Schemas]
    sample_data.run("write", "new", NEWEST, addresses, parts=sharing_topics)
    sample_data.run("check", "new", NEWEST, addresses, parts=sharing_topics)
