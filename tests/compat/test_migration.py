"""Three-node clusters of old releases, whose replicas have different snapshots, are migrated. See sample_replicas.py.

If a node assumed a level when it loads, one that replays its log would differ from one that loads a snapshot.
"""

import hashlib
import random
import secrets
import signal
import subprocess
import sys
import time
from contextlib import closing
from itertools import takewhile

import grpc
import pytest

import quorumlog
from quorumlog.cli.main import main
from quorumlog.node.metadata.features import NEWEST, OLDEST_SERVED, data_format
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID
from quorumlog.node.storage.datadir.database import DatabaseFolder
from quorumlog.node.storage.datadir.files import DataFolder
from quorumlog.node.storage.datadir.identity import load_identity
from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.keys import group_range
from quorumlog.node.storage.kv.rocks import RocksStorage
from quorumlog.node.storage.startup.open import open_node
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ClusterSnapshot, GroupSnapshot
from tests.compat import sample_replicas
from tests.compat.nodes import (
    THREE_NODES,
    USUAL_TICKS,
    WITH_SAMPLES,
    listen,
    on_recorded_cluster,
    until_all_are_members,
)
from tests.compat.release import PREVIOUS, RELEASES, in_history
from tests.compat.sample_data import LOGIN
from tests.harness.ports import free_dev_port
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]
needs_history = pytest.mark.skipif(not in_history(), reason="needs the history: git fetch --unshallow")


@pytest.fixture
def cluster(make_cluster, recording):
    cluster = make_cluster(nodes=3)
    with on_recorded_cluster(cluster, recording):
        yield cluster


def level_of(recording):
    return RELEASES[recording.rpartition("-")[2]].level


WITH_REPLICAS = [recording for recording in THREE_NODES if recording not in WITH_SAMPLES]


def start(node, **settings):
    listen(node, (), **settings)
    node.start()


def newest_snapshots(node, group_ids):
    """By Raft group, the newest snapshot in a stopped node's folder; an empty one if there is none."""
    files = DataFolder(node.data)
    with closing(open_node(files, DatabaseFolder(files, RocksStorage), node.node_id, secrets.token_bytes)) as opened:
        rows = {group_id: list(opened.storage.scan(Family.STATE, *group_range(group_id))) for group_id in group_ids}
    return {group_id: GroupSnapshot.FromString(found[-1][1] if found else b"") for group_id, found in rows.items()}


def is_at_rest(cluster):
    statuses = [node.status() for node in cluster.processes]
    replicas = [replica for status in statuses for replica in status.replicas]
    ends = {(one.group_id, index) for one in replicas for index in (one.last_index, one.commit_index)}
    addresses = {one.address for one in statuses[0].nodes}
    has_registered = addresses == {node.client_address for node in cluster.processes}
    return has_registered and not statuses[0].moving and len(ends) == len({one.group_id for one in replicas})


def stop_with_snapshots(cluster):
    """For each node, the snapshots that it takes of its replicas as it stops."""
    until(lambda: is_at_rest(cluster), "all replicas have applied everything", 0.2)
    group_ids = {node: [one.group_id for one in node.status().replicas] for node in cluster.processes}
    for node in cluster.processes:
        node.signal(signal.SIGTERM)
    assert [node.wait() for node in cluster.processes] == [0, 0, 0]
    return [newest_snapshots(node, group_ids[node]) for node in cluster.processes]


def differ_by_position(snapshots):
    """Whether the states of `__cluster` differ, but were taken after different entries."""
    taken = [of_node[CLUSTER_GROUP_ID] for of_node in snapshots]
    return len({one.state for one in taken}) > 1 and len({one.index for one in taken}) > 1


def check_migrated(cluster, recording):
    """The data is whole and writable, and all replicas of each Raft group have the same state."""
    cluster.until_ready()
    with quorumlog.connect(cluster.bootstrap) as client:
        sample_replicas.check(client)
        client.topics.create("new")
        with client.producer() as producer:
            assert producer.send(sample_replicas.TOPIC, b"next", partition=0).result().offset == 3
    until(lambda: {node.status().feature_level for node in cluster.processes} == {OLDEST_SERVED}, "the level has risen")
    snapshots = stop_with_snapshots(cluster)
    # A leader may report its placement while the nodes stop. Replicas that really differ still do after a restart.
    for _ in range(3):
        if differ_by_position(snapshots):
            for node in cluster.processes:
                start(node)
            cluster.until_ready()
            snapshots = stop_with_snapshots(cluster)

    first, *others = (ClusterSnapshot.FromString(of_node[CLUSTER_GROUP_ID].state) for of_node in snapshots)
    assert others == [first, first]
    for group_id in set().union(*snapshots):
        assert len({of_node[group_id].state for of_node in snapshots if group_id in of_node}) == 1, group_id
    # What the old level had decided stays so.
    assert list(first.removed_nodes) == ([sample_replicas.REMOVED_NODE] if level_of(recording) >= 7 else [])
    (topic,) = (one for one in first.topics if one.name == sample_replicas.TOPIC)
    assert topic.had_codec == (level_of(recording) >= 10)


@pytest.mark.sweep(quick=3)  # the next test begins with the oldest
@pytest.mark.parametrize("recording", WITH_REPLICAS[::-1])
def test_all_replicas_have_the_same_state_after_the_migration(cluster, recording):
    recorded = [newest_snapshots(node, [CLUSTER_GROUP_ID])[CLUSTER_GROUP_ID].index for node in cluster.processes]
    assert recorded[0] > recorded[1] > recorded[2]
    for node in cluster.processes:
        start(node, migrate=True)
    check_migrated(cluster, recording)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("recording", WITH_REPLICAS)
def test_a_migration_that_is_killed_half_way_goes_on_without_the_flag(cluster, recording):
    """First with only the new format written, then once a single node knows the new level, then at any time."""
    rng = random.Random(recording)
    for node in cluster.processes:
        start(node, migrate=True)
        until(lambda node=node: (status := node.status()) and status.state == "migrating", "it waits for the others")
        node.kill()
    pair = rng.sample(cluster.processes, 2)
    for node in pair:
        start(node)
    until(lambda: (status := pair[0].status()) and status.feature_level == OLDEST_SERVED, "the level has risen", 0.001)
    for node in pair:
        node.kill()
    for node in cluster.processes:
        start(node)
    for node in rng.sample(cluster.processes, 3):
        time.sleep(rng.uniform(0, 0.7))
        node.kill()
        start(node)
    check_migrated(cluster, recording)


@pytest.mark.parametrize("recording", [PREVIOUS])
def test_replaying_the_log_of_the_previous_release_gives_the_state_of_its_snapshots(cluster, recording):
    """Nodes 1 and 2 load the release's snapshots of the first sample. Node 3 has none, and applies its entries."""
    for node in cluster.processes:
        start(node, **USUAL_TICKS)
    with quorumlog.connect(cluster.bootstrap, **LOGIN) as client:
        until_all_are_members(client)
        client.acls.disable()  # the harness has no login
    cluster.until_ready()
    loaded, _, replayed = stop_with_snapshots(cluster)
    comparable = [group_id for group_id in replayed if replayed[group_id].index == loaded[group_id].index]
    assert len(comparable) > 0.9 * len(replayed)  # the others have had an entry while the nodes stopped
    assert [group_id for group_id in comparable if replayed[group_id].state != loaded[group_id].state] == []


def contents(folder):
    return {path: hashlib.sha256(path.read_bytes()).digest() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("recording", ["0.1", "0.8-from-0.7"])
def test_without_the_flag_a_node_changes_nothing_and_says_what_to_do(cluster):
    node = cluster.node(1)
    before = contents(node.data)
    start(node)
    assert node.wait() == 1
    assert "--migrate" in node.output()
    check = ["config", "check", f"--config={node.config}"]
    assert main(check) == 1
    assert main([*check, "--migrate"]) == 0
    assert contents(node.data) == before


@pytest.mark.sweep(quick=0)
@needs_history
@pytest.mark.parametrize("recording", ["0.8-from-0.7"])
def test_old_programs_are_shut_out_first_and_no_client_is_served_until_the_level_has_risen(cluster, unpacked):
    first, second, third = cluster.processes
    second.program = unpacked("0.7").node
    start(second)
    start(first, migrate=True)
    until(lambda: "supports only feature level 13" in second.output(), "the old node is told why it is refused")
    with pytest.raises(grpc.RpcError, match="migrated"):
        first.admin.CreateTopic(pb.CreateTopicRequest(name="early", replicas=1), timeout=10)
    assert "MIGRATING" in [finding.code for finding in first.status().findings]
    assert load_identity(DataFolder(first.data)).oldest_version == data_format(OLDEST_SERVED)

    start(third, migrate=True)
    until(lambda: first.status().feature_level == OLDEST_SERVED, "a majority has migrated")
    assert second.status().feature_level == 13
    second.stop()
    second.program = None
    start(second, migrate=True)
    check_migrated(cluster, "0.8-from-0.7")


@pytest.mark.sweep(quick=0)
@needs_history
@pytest.mark.parametrize("recording", ["0.8-from-0.7"])
def test_a_node_that_joins_0_8_with_an_empty_folder_leaves_raising_the_level_to_the_operator(
    cluster, unpacked, tmp_path
):
    first, second, third = cluster.processes
    old = unpacked(PREVIOUS)
    third.data.rename(tmp_path / "lost")
    first.program = old.node
    second.program = old.node
    for node in cluster.processes:
        start(node)
    until(lambda: (status := third.status()) and status.state == "migrating", "it is readmitted")
    assert first.status().feature_level == 13
    old.run("quorumlog", "cluster", "upgrade", "--to=14", "-b", first.client_address)
    until(lambda: third.status().state == "member", "it serves")


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("version", [PREVIOUS, "0.1"])
@needs_history
def test_dev_migrates_its_folder_to_the_newest_level(unpacked, tmp_path, version):
    def run_dev(command, program):
        with subprocess.Popen([*command, *dev], stdout=subprocess.PIPE, text=True) as process:
            try:
                list(takewhile(lambda line: not line.startswith("ready"), process.stdout))
                program()
            finally:
                process.terminate()
                process.communicate()

    def check():
        with quorumlog.connect(bootstrap) as client:
            assert client.cluster.status().feature_level == NEWEST
            assert [topic.name for topic in client.topics.list()] == ["kept"]

    release = unpacked(version)
    port = free_dev_port()
    bootstrap = f"127.0.0.1:{port}"
    dev = ["dev", "--nodes=1", f"--port={port}", f"--data={tmp_path / 'data'}"]
    run_dev(release.command("quorumlog"), lambda: release.run("quorumlog", "topic", "create", "kept", "-b", bootstrap))
    run_dev([sys.executable, "-m", "quorumlog"], check)
