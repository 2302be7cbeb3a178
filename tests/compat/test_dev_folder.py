"""`quorumlog dev` and `LocalCluster` with the folders and nodes of older releases."""

import subprocess
import sys
from contextlib import contextmanager
from itertools import takewhile

import confluent_kafka as ck
import pytest

from quorumlog.testing import LocalCluster
from tests.compat.release import Release, in_history
from tests.harness.ports import free_dev_port, free_ports
from tests.harness.waiting import WAIT
from tests.kafka.cluster import LOG

PROGRAM = [sys.executable, "-m", "quorumlog"]


@contextmanager
def running(command):
    """Yield the output up to the `ready` line."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            yield "".join(takewhile(lambda line: not line.startswith("ready"), process.stdout))
        finally:
            process.terminate()
            process.communicate()


@pytest.mark.slow
@pytest.mark.skipif(not in_history(), reason="release 0.1 is not in this clone's history")
def test_dev_names_the_missing_steps_and_kafka_works_right_after_the_upgrade(tmp_path):
    port = free_dev_port()
    (kafka_port,) = free_ports(1)
    dev = ["dev", "--nodes=1", f"--port={port}", f"--data={tmp_path / 'data'}"]
    upgrade = f"cluster upgrade -b 127.0.0.1:{port}"
    with running(Release(tmp_path).command("quorumlog", *dev)):
        pass
    with running([*PROGRAM, *dev, f"--kafka-port={kafka_port}"]) as output:
        assert f"Kafka is off: run `quorumlog {upgrade}`\n" in output
        assert f"AMQP is off: run `quorumlog {upgrade}`, then restart with --amqp-port 5672\n" in output
        subprocess.run([*PROGRAM, *upgrade.split()], check=True)
        producer, errors = ck.Producer({"bootstrap.servers": f"127.0.0.1:{kafka_port}"}, logger=LOG), []
        producer.produce("orders", b"x", on_delivery=lambda error, _: errors.append(error))
        producer.flush(WAIT)
        assert errors == [None]
    with running([*PROGRAM, *dev]) as output:
        assert f"kafka 127.0.0.1:{kafka_port}\n" in output
        assert "AMQP is off: restart with --amqp-port 5672\n" in output


@pytest.mark.slow
@pytest.mark.skipif(not in_history(), reason="release 0.5 is not in this clone's history")
def test_network_faults_work_with_nodes_that_have_no_mqtt(tmp_path):
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nPYTHONPATH={Release(tmp_path, "0.5").folder} exec {sys.executable} "$@"\n')
    python.chmod(0o755)
    with LocalCluster(1, python, network_faults=True) as cluster, cluster.connect() as client:
        client.topics.create("orders")
        assert cluster.mqtt_addresses == []
