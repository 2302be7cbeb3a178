"""This version opens the data, backups and set-up folders of each release. See record.py."""

from contextlib import ExitStack

import pytest

import quorumlog
from quorumlog.cli.main import main
from quorumlog.node.metadata.features import NEWEST, OLDEST_SERVED, data_format
from quorumlog.node.setup.plan import PORTS
from quorumlog.node.storage.datadir.files import DataFolder
from quorumlog.node.storage.datadir.identity import load_identity
from tests.compat import sample_data
from tests.compat.nodes import (
    SAMPLE_LISTENERS,
    USUAL_TICKS,
    WITH_SAMPLES,
    listen,
    on_recorded_cluster,
    start_on_recorded_data,
    start_with_login,
    unpack,
    until_all_are_members,
)
from tests.compat.release import PREVIOUS, RELEASES
from tests.compat.sample_messaging import RequestId
from tests.compat.sample_setup import CHOICES, manifest_in, nodes_in
from tests.harness.ports import free_dev_port
from tests.node.setup.wheels import write_empty_wheel

pytestmark = pytest.mark.processes

SAMPLES = ("flushed", "unflushed")
SINGLE_NODES = [version for version in reversed(RELEASES) if version not in WITH_SAMPLES]
WITH_BACKUPS = [version for version in reversed(RELEASES) if RELEASES[version].has_backups]


@pytest.fixture(autouse=True)
def _login(monkeypatch):
    for name, value in sample_data.CLI_LOGIN.items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def cluster(make_cluster):
    return make_cluster(nodes=1)


def check_samples(node, version, *, restored=False):
    for name in SAMPLES[-1:] if restored else SAMPLES:  # a backup stores both alike
        sample_data.run("check", name, RELEASES[version].level, node.addresses, restored=restored)
    if RELEASES[version].level >= sample_data.Users.level:
        with (
            quorumlog.connect(node.client_address, user="flushed-user", password="Grüße") as reader,
            pytest.raises(quorumlog.NotAuthorized),
        ):
            reader.topics.delete("flushed")
    assert not (node.data / "quarantine").exists()


def oldest_reader(node):
    return load_identity(DataFolder(node.data)).oldest_version


@pytest.mark.slow
@pytest.mark.parametrize("version", SINGLE_NODES)
def test_an_old_data_folder_is_whole_after_its_migration(cluster, version):
    (node,) = cluster.processes
    start_on_recorded_data(node, version)
    check_samples(node, version)
    with quorumlog.connect(node.client_address, **sample_data.LOGIN) as client:
        assert client.cluster.status().feature_level == OLDEST_SERVED
    assert oldest_reader(node) == data_format(OLDEST_SERVED)


@pytest.mark.sweep(quick=0)  # CI raises the level of the previous release's cluster
@pytest.mark.slow
@pytest.mark.parametrize("version", SINGLE_NODES)
def test_the_data_is_whole_after_raising_the_level_and_restarting(cluster, version):
    (node,) = cluster.processes
    start_on_recorded_data(node, version)
    with quorumlog.connect(node.client_address, **sample_data.LOGIN) as client:
        assert client.cluster.upgrade() == (OLDEST_SERVED, NEWEST)
    assert node.stop() == 0
    start_with_login(node)
    check_samples(node, version)


def start_three_nodes(cluster, version, **settings):
    """Start them, and wait until all serve."""
    for node in cluster.processes:
        listen(node, RELEASES[version].listeners, **USUAL_TICKS, **settings)
        node.start()
    with quorumlog.connect(cluster.bootstrap, **sample_data.LOGIN) as client:
        until_all_are_members(client)


@pytest.mark.sweep(quick=1)
@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("level", [NEWEST, RELEASES[PREVIOUS].level])
def test_three_nodes_of_the_previous_release_open_without_a_flag_and_stay_whole(make_cluster, level):
    cluster = make_cluster(nodes=3)
    with on_recorded_cluster(cluster, PREVIOUS):
        start_three_nodes(cluster, PREVIOUS)
        with quorumlog.connect(cluster.bootstrap, **sample_data.LOGIN) as client:
            assert client.cluster.upgrade(to=level) == (RELEASES[PREVIOUS].level, level)
        check_samples(cluster.node(3), PREVIOUS)
        assert {oldest_reader(node) for node in cluster.processes} == {data_format(level)}


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("version", [version for version in WITH_SAMPLES if version != PREVIOUS])
def test_three_nodes_of_an_older_release_are_whole_after_their_migration(make_cluster, version):
    cluster = make_cluster(nodes=3)
    with on_recorded_cluster(cluster, version):
        start_three_nodes(cluster, version, migrate=True)
        check_samples(cluster.node(3), version)
        assert {oldest_reader(node) for node in cluster.processes} == {data_format(OLDEST_SERVED)}


@pytest.mark.sweep(quick=1)  # the newest release
@pytest.mark.slow
@pytest.mark.parametrize("version", WITH_BACKUPS)
def test_the_backup_is_restored_whole(cluster, version, tmp_path):
    (node,) = cluster.processes
    listen(node, SAMPLE_LISTENERS)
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
@pytest.mark.parametrize("version", ["0.6", "0.7", "0.8"])
def test_the_set_up_folder_keeps_its_authority_and_ids(version, tmp_path, monkeypatch):
    monkeypatch.setitem(PORTS, "client", free_dev_port())  # `setup create` looks for the nodes there
    folder = unpack("setup", version, tmp_path)
    authority = (folder / "pki/authority/ca.crt").read_text()
    password = (folder / "admin-password").read_text()

    assert main(["setup", "create", str(folder), "127.0.6.5", "--from", str(write_empty_wheel(tmp_path))]) == 0

    node_ids = {}
    for bundle in folder.glob("*.pyz"):
        nodes = nodes_in(bundle)
        node_ids[bundle.stem] = [node["settings"]["node_id"] for node in nodes]
        assert all(authority in node["tls"]["ca.crt"] for node in nodes)
    assert node_ids == {"127.0.6.1": [1], "127.0.6.2": [2], "127.0.6.4": [4, 5], "127.0.6.5": [6]}
    assert nodes_in(folder / "127.0.6.4.pyz")[0]["settings"]["rack"] == "zone-b"
    assert (folder / "admin-password").read_text() == password
    if version in CHOICES:
        manifest = manifest_in(folder / "127.0.6.1.pyz")
        settings = manifest["nodes"][0]["settings"]
        assert (settings["tls_client_certificates"], settings["mqtt_client_certificates"]) == (False, "optional")
        assert "/var/backups/quorumlog" in str(manifest["backup"])
    if version == "0.8":
        assert settings["archive"] == "/mnt/quorumlog-archive"
        assert "schema_registry_address" in settings
