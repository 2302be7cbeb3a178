"""This version opens the data and backups of each release and offers its public surface. See record.py."""

import re
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

import quorumlog
import quorumlog.sync
from quorumlog.cli.main import main
from quorumlog.node.metadata.features import NEWEST
from quorumlog.node.setup.host import software
from tests.compat import sample_data
from tests.compat.nodes import listen, start_on_recorded_data, start_with_login, unpack
from tests.compat.release import RELEASES
from tests.compat.sample_messaging import RequestId
from tests.compat.sample_setup import nodes_in
from tests.docs.markdown import ROOT
from tests.setup.machines import use_no_index

SAMPLES = ("flushed", "unflushed")
*OLDER, LATEST = list(RELEASES)[:-1]
NEWEST_FIRST = list(reversed(list(RELEASES)[:-1]))


@pytest.fixture
def cluster(make_cluster, monkeypatch):
    for name, value in sample_data.CLI_LOGIN.items():
        monkeypatch.setenv(name, value)
    return make_cluster(nodes=1)


def check_samples(node, version, *, restored=False):
    for name in SAMPLES:
        sample_data.run("check", name, RELEASES[version].level, node.addresses, restored=restored)
    if RELEASES[version].level >= sample_data.Users.level:
        with (
            quorumlog.connect(node.client_address, user="flushed-user", password="Grüße") as reader,
            pytest.raises(quorumlog.NotAuthorized),
        ):
            reader.topics.delete("flushed")
    assert not (node.data / "quarantine").exists()


def oldest_reader(data):
    return re.search(r'"oldest_version": (\d+)', (data / "identity").read_text())[1]


@pytest.mark.parametrize("version", [*(pytest.param(one, marks=pytest.mark.slow) for one in OLDER), LATEST])
def test_the_data_folder_opens_whole_and_keeps_its_level(cluster, version, tmp_path):
    (node,) = cluster.processes
    start_on_recorded_data(node, version)
    check_samples(node, version)
    with quorumlog.connect(node.client_address, **sample_data.LOGIN) as client:
        assert client.cluster.status().feature_level == RELEASES[version].level
    assert oldest_reader(node.data) == oldest_reader(unpack("data", version, tmp_path))


@pytest.mark.sweep(quick=1)  # the newest release
@pytest.mark.slow
@pytest.mark.parametrize("version", NEWEST_FIRST)
def test_the_data_is_whole_after_raising_the_level_and_restarting(cluster, version):
    (node,) = cluster.processes
    start_on_recorded_data(node, version)
    with quorumlog.connect(node.client_address, **sample_data.LOGIN) as client:
        assert client.cluster.upgrade() == (RELEASES[version].level, NEWEST)
    assert node.stop() == 0
    start_with_login(node)
    check_samples(node, version)


@pytest.mark.sweep(quick=1)  # the newest release
@pytest.mark.slow
@pytest.mark.parametrize("version", [version for version in NEWEST_FIRST if RELEASES[version].has_backups])
def test_the_backup_is_restored_whole(cluster, version, tmp_path):
    (node,) = cluster.processes
    listen(node, ("kafka", "amqp", "mqtt"))
    assert main(["backup", "restore", str(unpack("backup", version, tmp_path)), "-b", cluster.up().bootstrap]) == 0
    check_samples(node, version, restored=True)


@pytest.mark.slow
def test_a_request_id_of_the_release_is_recognized(cluster):
    """An id lasts two minutes from the node's start, so this does not wait for the other checks."""
    (node,) = cluster.processes
    start_on_recorded_data(node, "0.6")
    with quorumlog.connect(node.client_address, **sample_data.LOGIN) as client, ExitStack() as held:
        for name in SAMPLES:
            part = RequestId(client, node.addresses, name, held, restored=False)
            part.publish()
            part.check()


@pytest.mark.slow
def test_the_set_up_folder_keeps_its_authority_and_ids(tmp_path, monkeypatch):
    use_no_index(monkeypatch)
    folder = unpack("setup", "0.6", tmp_path)
    authority = (folder / "pki/authority/ca.crt").read_text()
    password = (folder / "admin-password").read_text()
    software.gather([ROOT], wheels := Path(tempfile.mkdtemp(dir=tmp_path)), Path(sys.executable))

    assert main(["setup", "create", str(folder), "127.0.6.5", "--from", str(wheels)]) == 0

    node_ids = {}
    for bundle in folder.glob("*.pyz"):
        nodes = nodes_in(bundle)
        node_ids[bundle.stem] = [node["settings"]["node_id"] for node in nodes]
        assert all(authority in node["tls"]["ca.crt"] for node in nodes)
    assert node_ids == {"127.0.6.1": [1], "127.0.6.2": [2], "127.0.6.4": [4, 5], "127.0.6.5": [6]}
    assert nodes_in(folder / "127.0.6.4.pyz")[0]["settings"]["rack"] == "zone-b"
    assert (folder / "admin-password").read_text() == password
