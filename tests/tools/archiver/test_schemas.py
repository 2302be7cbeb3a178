"""Archived records decode after their cluster is gone."""

import json

import pyarrow.parquet as pq
import pytest

from quorumlog.archive.location import open_store
from quorumlog.proto.names import SCHEMAS_TOPIC
from quorumlog.tools.archiver.schemas.reading import read_schemas
from tests.harness.waiting import until
from tests.tools.archiver.archivers import Archive
from tests.tools.backup.schema_sites import Site

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture
def site(make_cluster):
    return lambda: Site(make_cluster(1).up())


def archived_values(archive, topic):
    return [value for path in archive.files(topic) for value in pq.read_table(path)["value"].to_pylist()]


def test_avro_outlives_a_restore_and_its_cluster(site, tmp_path):
    first, lake = site(), tmp_path / "lake"
    archive = Archive(first.cluster, lake)
    first.write("orders", "a")
    first.write("gone", "deleted")
    for permanent in False, True:
        first.registry(lambda registry, permanent=permanent: registry.delete_subject("gone-value", permanent=permanent))
    archive.run("orders", "gone", "--local", "0s")
    first.run("backup", "create", tmp_path / "backup")
    first.write("orders", "lost")
    archive.run("orders", "--local", "0s")
    assert first.values("orders") == []
    first.cluster.node(1).kill()

    second = site()
    archive = Archive(second.cluster, lake)
    second.run("backup", "restore", tmp_path / "backup")
    second.write("orders", "b")  # takes the version number of the lost schema
    archive.command("continue", "orders")
    archive.run("orders")
    assert archive.status("orders", SCHEMAS_TOPIC)["problems"] == []
    second.run("schema", "import", lake)
    assert second.decode(archived_values(archive, "orders")) == ["a", "lost", "b"]
    second.cluster.node(1).kill()

    third = site()
    Archive(third.cluster, lake).command("restore", "orders", "--as", "again")
    assert third.fields("again") == ["a", "b"]
    third.run("schema", "import", lake)
    assert third.decode(archived_values(archive, "orders")) == ["a", "lost", "b"]
    assert third.decode(archived_values(archive, "gone")) == ["deleted"]
    consumed = third.run("consume", "again", "-o", "start", "--until", "end", "--schema-registry").stdout
    assert list(map(json.loads, consumed.splitlines())) == [{"a": 1}, {"b": 1}]
    assert third.state().subjects() == ["orders-value"]


def test_nothing_is_trimmed_before_the_schemas_are_stored_and_they_never_are(site, tmp_path):
    live = site()
    archive = Archive(live.cluster, tmp_path / "lake")
    live.write("orders", "a")
    archive.run("orders")
    [newest] = archive.files(SCHEMAS_TOPIC)
    intact = newest.read_bytes()
    newest.write_bytes(b"damaged")
    live.write("orders", "b")
    assert newest.name in archive.run("orders", "--local", "0s", code=1)
    assert len(live.values("orders")) == len(archived_values(archive, "orders")) == 2

    newest.write_bytes(intact)
    archive.run("orders", SCHEMAS_TOPIC, "--local", "0s", "--keep", "0s")
    assert (live.values("orders"), len(archive.files("orders"))) == ([], 1)
    assert len(live.state().schemas) == len(read_schemas(open_store(archive.folder)).state.schemas) == 2


@pytest.mark.sweep(quick=0)
def test_two_registries_in_one_archive_are_never_mixed(site, tmp_path):
    one, other, lake = site(), site(), tmp_path / "lake"
    for live, name in (one, "a"), (other, "b"):
        live.write(name, name)
        Archive(live.cluster, lake).run(name)
    archive = Archive(other.cluster, lake)
    assert "--chain" in other.run("schema", "import", lake, code=1).stderr
    assert "--chain" in archive.command("restore", "a", "--as", "again", code=1).stderr
    assert other.values("again") == []
    older, newer = read_schemas(open_store(lake)).chains
    other.run("schema", "import", lake, "--chain", older, code=1)
    other.run("schema", "import", lake, "--chain", newer)
    assert other.fields("b") == ["b"]


@pytest.mark.sweep(quick=0)
def test_schemas_that_a_recovery_has_lost_stay_in_the_archive(make_cluster, tmp_path):
    cluster = make_cluster(3).up()
    live, archive, behind = Site(cluster), Archive(cluster, tmp_path / "lake"), cluster.node(3)
    live.write("orders", "a")

    def has_replicated(topic):
        replicas = [cluster.node(number).replica(topic, 0) for number in (1, 2, 3)]
        return all(one and one.high_watermark for one in replicas)

    until(lambda: has_replicated("orders") and has_replicated(SCHEMAS_TOPIC))
    behind.kill()
    lost_id = live.register("orders", "lost")
    archive.run("orders")
    cluster.node(1).kill()
    cluster.node(2).kill()
    behind.start()
    until(behind.status)
    archive.program.run("cluster", "recover", "--all", "--accept-loss", "-b", behind.client_address)
    new_id = live.write("orders", "b")
    archive.run("orders", "--local", "0s")
    found = read_schemas(open_store(archive.folder))
    assert (sorted(found.state.schemas), found.ambiguous) == ([1, lost_id, new_id], set())
