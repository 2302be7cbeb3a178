"""A cluster that uses every protocol and feature is restored, or its standby promoted, by the real commands."""

import contextlib
import itertools
import subprocess
import sys
import threading

import pytest

import quorumlog
from quorumlog.cli.main import main
from quorumlog.node.metadata.features import NEWEST
from tests.compat import sample_data
from tests.compat.nodes import listen
from tests.compat.sample_mqtt import RawDevice
from tests.compat.sample_part import PASSWORD, USER
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(500)]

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
)
"""Those that keep all their state in topics and offsets."""


@pytest.fixture
def start(make_cluster):
    """Starts a cluster that has the sample's user."""

    def start(nodes):
        cluster = make_cluster(nodes=nodes)
        for node in cluster.processes:
            listen(node, ("kafka", "amqp", "mqtt"))
        with quorumlog.connect(cluster.up().bootstrap) as client:
            client.users.create(USER, PASSWORD)
        return cluster

    return start


@contextlib.contextmanager
def knocking(cluster):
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


def knocks_in(cluster, *topics):
    with quorumlog.connect(cluster.bootstrap) as client, client.consumer(*topics, stop="latest") as consumer:
        return {record.value for record in consumer if record.key == b"knocking"}


def until_more(acknowledged):
    before = len(acknowledged)
    until(lambda: len(acknowledged) > before, "the device is served")


def test_everything_works_after_a_restore_that_devices_have_come_before(start, tmp_path, capsys):
    old = start(nodes=1)
    sample_data.run("write", "saved", NEWEST, old.node(1).addresses)
    assert main(["backup", "create", str(tmp_path / "backup"), "-b", old.bootstrap]) == 0
    old.node(1).kill()

    new = start(nodes=3)
    restore = ["backup", "restore", str(tmp_path / "backup"), "-b", new.bootstrap]
    with knocking(new) as acknowledged:
        until_more(acknowledged)
        assert main(restore) == 1
        assert "--keep-mqtt-as" in capsys.readouterr().err
        until_more(acknowledged)
        assert main([*restore, "--keep-mqtt-as", "early"]) == 0
        until_more(acknowledged)
    assert set(acknowledged) <= knocks_in(new, "early", "mqtt")
    sample_data.run("check", "saved", NEWEST, new.node(2).addresses, restored=True)


def test_everything_works_on_a_promoted_standby(start):
    east = start(nodes=1)
    west = start(nodes=1)
    addresses = west.node(1).addresses
    sample_data.run("write", "saved", NEWEST, east.node(1).addresses)
    command = [sys.executable, "-m", "quorumlog", "mirror", "run", "east", "--from", east.bootstrap]
    with (
        quorumlog.connect(west.bootstrap, **sample_data.LOGIN) as client,
        subprocess.Popen([*command, "-b", west.bootstrap]) as mirror,
        contextlib.ExitStack() as held,
    ):
        held.callback(mirror.kill)
        until(lambda: "mqtt" in [topic.name for topic in client.topics.list()], "the mirror has begun")
        with knocking(west) as acknowledged:
            assert main(["mirror", "promote", "east", "-b", west.bootstrap]) == 0
            until_more(acknowledged)
        assert set(acknowledged) <= knocks_in(west, "mqtt")
        east.node(1).kill()
        for kind in MIRRORED_PARTS:
            kind(client, addresses, "saved", held, restored=True).check()
    sample_data.run("write", "new", NEWEST, addresses)
    sample_data.run("check", "new", NEWEST, addresses)
