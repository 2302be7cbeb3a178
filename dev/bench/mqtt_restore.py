"""`python -m dev.bench.mqtt_restore`: what a node spends between the end of a restore and its first SUBACK."""

import argparse
import contextlib
import io
import tempfile
import time

from dev.bench.mqtt import Broker
from quorumlog.cli.main import main
from quorumlog.testing import LocalCluster
from tests.node.mqtt.clients import Device

CHECKPOINT_WAIT_SECONDS = 10
"""Longer than the time between two checkpoints of the retained messages."""


def run(*arguments):
    """Run a command of `quorumlog`, without its output."""
    with contextlib.redirect_stdout(io.StringIO()):
        assert main(list(arguments)) == 0


def back_up(folder, records):
    """Back up a cluster whose MQTT log has one retained message, and then so many other records."""
    with LocalCluster(1) as cluster, cluster.connect() as client:
        with Device().open(cluster.mqtt_addresses[0]) as device:
            device.send("boiler/mode", b"winter", retain=True)
            with client.producer() as producer:
                for number in range(records):
                    producer.send("mqtt", bytes(100), key=f"sensors/{number % 1000}")
            device.listen("nothing")  # answered once the node has read the log
        time.sleep(CHECKPOINT_WAIT_SECONDS)
        run("backup", "create", folder, "-b", cluster.bootstrap)


def first_suback_cpu_seconds(folder):
    with LocalCluster(1) as cluster:
        run("backup", "restore", folder, "-b", cluster.bootstrap)
        node = Broker(ports=[], pids=list(cluster._nodes_by_pid()))
        before = node.cpu_seconds()
        with Device().open(cluster.mqtt_addresses[0]) as device:
            device.listen("boiler/mode")
            assert device.payloads(1) == [b"winter"]
            return node.cpu_seconds() - before


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("records", type=int, nargs="*", default=[100_000, 1_000_000], help="the lengths of the log")
    for records in parser.parse_args().records:
        with tempfile.TemporaryDirectory() as folder:
            back_up(folder, records)
            print(f"{records:>10,} records: {first_suback_cpu_seconds(folder):.2f} s of the node's CPU")
