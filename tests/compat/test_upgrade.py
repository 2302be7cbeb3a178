"""Real nodes and clients of release 0.1 together with this version."""

import json
import shutil
import subprocess
import sys

import pytest

import quorumlog
from quorumlog.node.metadata.features import NEWEST
from tests.compat import sample_data
from tests.compat.release import Release, in_history
from tests.integration.cluster import eventually, free_ports
from tests.kafka.wire import Wire

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not in_history(), reason="needs the history: git fetch --unshallow")]

CURRENT = ("-m", "quorumlog.node")


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return Release(tmp_path_factory.mktemp("release"))


def cli(cluster, *arguments, code=0):
    command = [sys.executable, "-m", "quorumlog", *arguments, "-b", cluster.bootstrap]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == code, done
    return done.stderr if code else done.stdout


def restart(cluster, node, program):
    assert node.stop() == 0
    node.program = program
    node.configure(**{"kafka_address": node.kafka_address} if program is CURRENT else {})
    node.start()
    cluster.until_ready()
    eventually("the node has caught up", lambda: not node.status().catching_up)
    assert (node.status().version == quorumlog.__version__) == (program is CURRENT)


def wait_for_writes(client):
    before = client.offsets("load")
    eventually("every partition grows", lambda: all(client.offsets("load")[one] > before[one] for one in range(3)))


@pytest.mark.timeout(240)
def test_a_rolling_upgrade_under_load_loses_nothing_and_can_be_undone_until_the_level_is_raised(release, make_cluster):
    cluster = make_cluster(program=release.node).up()
    for node, port in zip(cluster.nodes, free_ports(3), strict=True):
        node.kafka_address = f"127.0.0.1:{port}"
    cluster.create_topic("load", partitions=3)
    command = release.command("workload", cluster.bootstrap)
    with (
        quorumlog.connect(cluster.bootstrap) as client,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as load,
    ):
        try:
            for node in cluster.nodes:
                wait_for_writes(client)
                with pytest.raises(quorumlog.Fatal, match="supports only level 1"):
                    client.cluster.upgrade()
                restart(cluster, node, CURRENT)
            sample_data.write(client, "by-new")
            assert "quorumlog cluster upgrade" in cli(cluster, "topic", "alter", "load", "-p", "4", code=1)
            assert "quorumlog cluster upgrade" in cli(cluster, "doctor")

            for node in cluster.nodes:
                restart(cluster, node, release.node)
            release.run("sample_data", "check", cluster.bootstrap, "by-new")
            assert client.cluster.status().feature_level == 1

            for node in cluster.nodes:
                restart(cluster, node, CURRENT)
            upgraded = json.loads(cli(cluster, "cluster", "upgrade", "--output", "json"))
            assert upgraded == {"previous_feature_level": 1, "feature_level": NEWEST, "dry_run": False}
            client.topics.add_partitions("load", total=4)
            wait_for_writes(client)
            acknowledged = int(load.communicate(timeout=60)[0])
        finally:
            load.kill()
        for partition in range(3):
            expected = [b"%d" % number for number in range(partition, acknowledged, 3)]
            assert client.offsets("load")[partition] == len(expected)
            for node in cluster.nodes:
                assert [record.value for record in node.read("load", partition, len(expected))] == expected
        release.run("sample_data", "write", cluster.bootstrap, "by-old")
        release.run("sample_data", "check", cluster.bootstrap, "by-old")
        sample_data.check(client, "by-old")
        with Wire(cluster.node(1).kafka_address) as kafka:
            eventually("all Kafka ports are advertised", lambda: len(kafka.call("DescribeCluster", 0)["brokers"]) == 3)

        # Now the release is refused, with its data folder and without.
        node = cluster.node(3)
        node.stop()
        node.program = release.node
        node.configure()
        node.start()
        assert node.wait() == 1
        assert "start the newer program again" in node.output()
        shutil.rmtree(node.data)
        node.start()
        eventually("the others say why", lambda: "supports only feature level 1" in cluster.node(1).output())
        with pytest.raises(quorumlog.Fatal, match="supports only feature level 1"):
            client.cluster.add(node.peer_address)
        assert node.status().state == "waiting"


@pytest.mark.parametrize("old", [1, 2], ids=["initialized by the release", "initialized by this version"])
def test_a_cluster_of_mixed_versions_starts_at_level_1(release, make_cluster, old):
    cluster = make_cluster(nodes=2)
    cluster.node(old).program = release.node
    with quorumlog.connect(cluster.up().bootstrap) as client:
        sample_data.write(client, "mixed")
        sample_data.check(client, "mixed")
        assert client.cluster.status().feature_level == 1
