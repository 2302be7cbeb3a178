"""Restored and mirrored records decode as they did at their source, or are refused."""

import asyncio
from uuid import UUID

import pytest

from quorumlog.cli.main import main
from quorumlog.proto.names import SCHEMAS_TOPIC
from quorumlog.tools.backup.create import BackupRun
from quorumlog.tools.mirror.copier import Copier
from quorumlog.tools.mirror.run import MirrorRun
from quorumlog.tools.registry.errors import RegistryError
from quorumlog.tools.registry.records import Reference, Schema, guid_of
from quorumlog.tools.registry.state import ID_GAP
from tests.harness.waiting import WAIT, until
from tests.node.security import site as secured
from tests.tools.backup.backups import backup
from tests.tools.backup.schema_sites import Site
from tests.tools.mirror.mirrors import Mirror

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture
def site(make_cluster):
    return lambda: Site(make_cluster(1).up())


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("is_first_schema", [False, True])
def test_a_backup_has_the_schema_of_its_last_record(site, tmp_path, monkeypatch, is_first_schema):
    old, new = site(), site()
    with old.cluster.connect() as client:
        client.topics.create("orders", partitions=1)
    if not is_first_schema:
        old.register("orders", "early")
    save_tail, registry_saved, pending = BackupRun._save_tail, asyncio.Event(), ["late"]

    async def write_late(run, partition):
        if partition.topic.name == "orders" and pending:
            if not is_first_schema:
                await registry_saved.wait()
            await asyncio.to_thread(old.write, "orders", pending.pop())
        await save_tail(run, partition)
        registry_saved.set()

    monkeypatch.setattr(BackupRun, "_save_tail", write_late)
    assert backup("create", tmp_path / "b", old.cluster) == 0
    lost_id = old.register("orders", "lost")
    new.run("backup", "restore", tmp_path / "b", "-c", "retention.ms=7200000")
    assert new.fields("orders") == ["late"]
    assert new.topics()[SCHEMAS_TOPIC].configs["retention.ms"] == "-1"
    assert new.register("orders", "new") >= lost_id + ID_GAP


def test_a_backup_from_before_the_first_schema_leads_to_no_id_twice(site, tmp_path):
    old, new = site(), site()
    looks_framed = b"\0\0\0\0\1 of another registry"
    old.send("orders", looks_framed)
    old.run("backup", "create", tmp_path / "b")
    assert old.write("orders", "lost") == 1
    new.run("backup", "restore", tmp_path / "b")
    assert set(new.topics()) == {"orders"}
    first_id = new.register("orders", "a")
    assert first_id > ID_GAP
    assert new.register("orders", "b") == first_id + 1
    old.run("backup", "restore", tmp_path / "b", "--topic", "orders", "--as", "before")
    assert old.values("before") == new.values("orders") == [looks_framed]


@pytest.mark.sweep(quick=0)
def test_a_restore_refuses_a_schema_whose_reference_is_another_one_here(site, tmp_path):
    old, busy = site(), site()
    old.register("unused", "a")
    old.register("part", "b")
    text = '{"type": "record", "name": "Outer", "fields": [{"name": "inner", "type": "R"}]}'
    outer = Schema("AVRO", text, (Reference("R", "part-value", 1),))
    outer_id = old.registry(lambda registry: registry.register("orders-value", outer)).id
    old.send("orders", b"\0" + outer_id.to_bytes(4) + b"\2")
    old.run("backup", "create", tmp_path / "b")
    busy.register("part", "other")  # the ids 2 and 3 are free, but the version is not
    assert "part-value" in busy.run("backup", "restore", tmp_path / "b", "--topic", "orders", code=1).stderr
    assert (set(busy.topics()), len(busy.state().schemas)) == ({SCHEMAS_TOPIC}, 1)


def test_a_restore_adds_the_schemas_that_its_records_use_or_refuses(site, tmp_path):
    old, fresh, busy, folder = site(), site(), site(), tmp_path / "b"
    old.write("clashing", "a")
    old.write("orders", "b")
    delayed_id = old.write("orders", "c", delay="1h")
    old.register("unused", "d")
    header_id = old.register("guids", "g")
    guid = UUID(guid_of(old.state().schemas[header_id]))
    old.send("guids", b"\2", headers={"__value_schema_id": b"\1" + guid.bytes})
    old.send("plain", b"text")
    old.run("backup", "create", folder)

    fresh.run("backup", "restore", folder, "--topic", "plain")
    assert SCHEMAS_TOPIC not in fresh.topics()
    fresh.run("backup", "restore", folder, "--topic", "orders", "--as", "copy")
    assert fresh.fields("copy") == ["b"]
    assert fresh.state().subjects() == ["orders-value"]
    assert fresh.state().has_schema(delayed_id)
    fresh.run("backup", "restore", folder, "--topic", "guids", "--as", "by-guid")
    assert fresh.state().id_of_guid(str(guid)) == header_id
    assert fresh.register("own", "e") > ID_GAP
    with fresh.cluster.connect() as client:
        client.topics.delete("plain")
    fresh.run("backup", "restore", folder)  # into a registry that agrees
    assert fresh.fields("clashing") == ["a"]
    assert fresh.state().has_subject("unused-value")

    busy.write("own", "x")
    busy.registry(lambda registry: registry.delete_subject("own-value"))
    for selection in (), ("--topic", "clashing"):
        assert "--skip-schemas" in busy.run("backup", "restore", folder, *selection, code=1).stderr
        assert (set(busy.topics()), len(busy.state().schemas)) == ({"own", SCHEMAS_TOPIC}, 1)
    busy.run("backup", "restore", folder, "--topic", "orders")
    busy.run("backup", "restore", folder, "--topic", "clashing", "--skip-schemas")
    assert (busy.fields("orders"), busy.fields("own")) == (["b"], ["x"])

    # The subject has begun again, so the version numbers are taken.
    for permanent in False, True:
        old.registry(lambda registry, permanent=permanent: registry.delete_subject("orders-value", permanent=permanent))
    newest_id = old.register("orders", "f")
    old.run("backup", "restore", folder, "--topic", "orders", "--as", "before")
    assert old.fields("before") == ["b"]
    assert old.state().version("orders-value", 1).id == newest_id


@pytest.fixture
def mirror_into(capsys, tmp_path):
    made = []

    def start(target, source, *words):
        made.append(Mirror(target.cluster, capsys, tmp_path))
        made[-1].start("--from", source.bootstrap, *words)
        return made[-1]

    yield start
    for mirror in made:
        mirror.kill()
        print(log := mirror.log.read_text())
        assert "Traceback" not in log


@pytest.mark.sweep(quick=0)
def test_a_mirror_of_one_topic_takes_the_registry_along_and_promotes_it(site, mirror_into):
    east, west = site(), site()
    east.write("orders", "a")
    mirror = mirror_into(west, east, "--topics", "orders", "--exclude", "quorum.*", "-c", "retention.ms=7200000")
    until(lambda: west.values("orders"))
    assert west.fields("orders") == ["a"]
    assert west.topics()[SCHEMAS_TOPIC].configs["retention.ms"] == "-1"
    with pytest.raises(RegistryError, match="read-only"):
        west.register("orders", "b")
    mirror.kill()
    lost_id = east.write("orders", "lost")
    mirror("promote", "orders", "--force")
    assert west.write("orders", "b") >= lost_id + ID_GAP
    assert west.fields("orders") == ["a", "b"]
    mirror("forget", "orders")
    assert not mirror.status(SCHEMAS_TOPIC)


@pytest.mark.sweep(quick=0)
def test_a_mirror_that_may_not_read_the_registry_works_and_is_never_refused(site, mirror_into, tmp_path):
    west, password = site(), tmp_path / "password"
    password.write_text(secured.PASSWORD)
    framed = b"\0\0\0\0\1\2"
    with secured.Site(1) as east, east.native.producer() as producer:
        for topic in "orders", SCHEMAS_TOPIC:
            east.native.topics.create(topic, partitions=1)
        producer.send("orders", framed)
        producer.flush()
        user = east.user("read topic orders", "describe topic *", "describe group *")
        mirror = mirror_into(west, east, "--allow-open", "--source-user", user, "--source-password-file", password)
        until(lambda: west.values("orders") == [framed])
        mirror("promote")
        assert [one.api for one in east.rpc("Status", "admin").refusals if one.user == user] == []
    assert SCHEMAS_TOPIC in mirror.log.read_text()
    assert set(west.topics()) == {"orders"}
    assert west.register("orders", "own") > ID_GAP


def test_no_record_is_mirrored_before_its_schema(site, monkeypatch):
    east, west = site(), site()
    east.write("orders", "a")
    east.send("plain", b"text")
    append, run, released = Copier._append, MirrorRun.run, asyncio.Event()

    async def hold_registry(copier, partition, waiting):
        if partition.key.topic == SCHEMAS_TOPIC:
            await released.wait()
        return await append(copier, partition, waiting)

    async def run_while_watching(mirror):
        running = asyncio.create_task(run(mirror))
        try:
            await asyncio.to_thread(until, lambda: west.values("plain"))
            assert await asyncio.to_thread(west.values, "orders") == []
            released.set()
            await asyncio.to_thread(until, lambda: west.values("orders"))
        finally:
            running.cancel()
            await asyncio.wait([running], timeout=WAIT)

    monkeypatch.setattr(Copier, "_append", hold_registry)
    monkeypatch.setattr(MirrorRun, "run", run_while_watching)
    assert main(["mirror", "run", "m", "--from", east.bootstrap, "-b", west.bootstrap]) == 0
    assert west.fields("orders") == ["a"]


@pytest.mark.sweep(quick=0)
def test_a_mirror_adds_to_a_registry_that_exists_and_stops_at_an_id_that_is_taken(site, mirror_into):
    east, west = site(), site()
    west.write("own", "x")
    east.write("clashing", "a")
    east.write("orders", "b")
    mirror = mirror_into(west, east)
    until(lambda: west.values("orders"))
    until(lambda: "PARTITION_STOPPED" in mirror.status("clashing").get("problem_codes", ()))
    assert (west.fields("orders"), west.fields("own"), west.values("clashing")) == (["b"], ["x"], [])
    mirror.kill()
    mirror.start("--from", east.bootstrap, "--exclude", SCHEMAS_TOPIC)
    until(lambda: west.values("clashing"))
