"""Moves to a node with a small disk of its own."""

import json
import os
import shutil
from functools import partial

import pytest

import quorumlog
from quorumlog.cli.main import main
from tests.harness.waiting import until
from tests.node.broker.controller.membership import MOVE_SECONDS, until_settled

pytestmark = [pytest.mark.slow, pytest.mark.processes]

MIB = 1 << 20
RESERVE_BYTES = 96 * MIB


def run_cli(cluster, capsys, *words):
    """Returns the exit code and the output."""
    capsys.readouterr()
    timeout = ["--timeout", "90"] if words[0] == "cluster" else []
    code = main([*words, "-b", cluster.node(3).client_address, *timeout])
    return code, "".join(capsys.readouterr())


def start_unmeasured_move(cluster, cli, topic):
    """Move a partition from node 1 to node 2. Its size is unknown while node 1 is down, so that is accepted."""
    assert cluster.node(1).stop() == 0
    until(lambda: cli("cluster", "reassign", topic, "0", "--to", "2", "--no-wait")[0] == 0, "the move is accepted")
    cluster.node(1).start()


@pytest.mark.sweep(quick=0)
@pytest.mark.timeout(300)
@pytest.mark.parametrize("small_disk", [256 * MIB], indirect=True)
def test_a_copy_is_refused_or_paused_before_the_disk_is_full(make_cluster, small_disk, capsys):
    def sample_free_bytes():
        """The small disk's free space. It is noted in `samples`, none of which may be within the reserve."""
        samples.append(shutil.disk_usage(small_disk).free)
        return samples[-1]

    samples = []
    cluster = make_cluster()
    cli = partial(run_cli, cluster, capsys)
    small = cluster.node(2)
    small.configure(data=str(small_disk / "data"), disk_free_bytes_min=RESERVE_BYTES, memory_bytes="512MiB")
    cluster.up()
    with cluster.connect() as client:
        client.topics.create("orders", partitions=1, replicas=3)
        for topic, megabytes in (("fits", 10), ("logs", 200)):
            client.topics.create(topic, partitions=1, replicas=1)
            until(lambda topic=topic: cli("cluster", "reassign", topic, "0", "--to", "1")[0] == 0, "it is on node 1")
            with client.producer() as producer:
                for _ in range(2 * megabytes):
                    producer.send(topic, os.urandom(MIB // 2))

        code, said = cli("cluster", "reassign", "fits", "0", "--to", "1,2,3", "--dry-run", "--output", "json")
        assert json.loads(said)["changes"][0]["copy_bytes"] == pytest.approx(20 * MIB, rel=0.01)  # two copies
        assert "10.0 MiB to node 2" in cli("cluster", "reassign", "fits", "0", "--to", "2")[1]
        for nodes in ("2", "1,2"):
            code, said = cli("cluster", "reassign", "logs", "0", "--to", nodes)
            assert code == 1, said
            assert "220.0 MiB on node 2" in said  # 200 MiB, and a tenth for keys and indexes
        assert cli("cluster", "reassign", "logs", "0", "--cancel")[0] == 1, "no move has begun"

        start_unmeasured_move(cluster, cli, "logs")
        until(
            lambda: sample_free_bytes() and any(one.paused_on == (2,) for one in client.cluster.moving()),
            "the move is paused",
            seconds=MOVE_SECONDS,
        )
        until(
            lambda: sample_free_bytes() and "REASSIGNMENT_PAUSED" in cli("doctor", "--output", "json")[1],
            "doctor tells",
        )
        assert "left to copy" in cli("cluster", "status")[1]
        assert small.stop() == 0
        small.start()
        until(
            lambda: (status := small.status()) and not status.catching_up, "the node with the paused replica is ready"
        )
        with quorumlog.connect(small.client_address) as through_small, through_small.producer() as producer:
            for topic in ("orders", "logs", "fits"):
                producer.send(topic, b"one").result()
        assert "NO_LEADER" not in cli("doctor", "--output", "json")[1]
        assert min(*samples, sample_free_bytes()) > RESERVE_BYTES
        assert "reject writes" not in small.output()

        assert cli("cluster", "reassign", "logs", "0", "--cancel")[0] == 0
        until_settled(cluster)
        assert client.topics.describe("logs").partitions[0].replicas == (1,)
        until(lambda: sample_free_bytes() > 170 * MIB, "the partial replica's space is back", seconds=MOVE_SECONDS)


@pytest.mark.sweep(quick=0)
def test_a_cancelled_move_off_a_draining_node_goes_elsewhere(make_cluster, tmp_path, capsys):
    cluster = make_cluster()
    cli = partial(run_cli, cluster, capsys)
    # Its disk is not full, but is inside the margin for copies.
    cluster.node(2).configure(disk_free_bytes_min=shutil.disk_usage(tmp_path).free * 3 // 4)
    cluster.up()
    with cluster.connect() as client:
        client.topics.create("logs", partitions=1, replicas=1)
        until(lambda: cli("cluster", "reassign", "logs", "0", "--to", "1")[0] == 0, "it is on node 1")
        with client.producer() as producer:
            producer.send("logs", os.urandom(MIB // 2))
        start_unmeasured_move(cluster, cli, "logs")
        until(lambda: any(one.paused_on == (2,) for one in client.cluster.moving()), "the move is paused")
        client.cluster.drain(1)
        until(
            lambda: [(one.topic, one.paused_on) for one in client.cluster.moving()] == [("logs", (2,))],
            "the rest moved",
        )
        code, said = cli("cluster", "reassign", "logs", "0", "--cancel")
        assert code == 0, said
        until(lambda: client.topics.describe("logs").partitions[0].replicas == (3,), "the drain goes on")
