"""Backups in a real bucket."""

import json
import os
import socket

import pytest
from obstore.store import S3Store

from quorumlog.proto.backup_pb2 import Contents
from quorumlog.s3.errors import StoreError
from quorumlog.s3.objects import Objects
from quorumlog.s3.settings import BucketUrl
from quorumlog.tools.backup.create import BackupRun
from quorumlog.tools.backup.folder import Folder
from quorumlog.tools.backup.s3 import lease
from quorumlog.tools.backup.s3.bucket import Bucket
from quorumlog.tools.backup.store import BackupError
from quorumlog.tools.backup.upkeep import prune
from tests.harness.cluster import Cluster
from tests.harness.s3 import BUCKET, log_in, seaweedfs
from tests.harness.waiting import until
from tests.tools.backup.backups import backup, before_call, fail, records

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory):
    with seaweedfs(tmp_path_factory.mktemp("s3")) as endpoint:
        yield endpoint


@pytest.fixture(autouse=True)
def store(endpoint, monkeypatch):
    log_in(monkeypatch, endpoint)
    return S3Store(BUCKET, endpoint=endpoint)


def folder(prefix):
    return Folder(Bucket(BucketUrl(BUCKET, prefix), 60))


def paths(store, prefix):
    return {one["path"] for one in store.list(prefix).collect()}


def test_create_prune_copy_and_restore(store, endpoint, monkeypatch, tmp_path, capsys):
    prefix = "für uns/prod~1"
    url = f"s3://{BUCKET}/{prefix}/"
    with Cluster(1) as cluster, cluster.connect() as client:
        client.topics.create("t", partitions=1)
        client.queues.create("doomed")
        with client.producer() as producer:
            producer.send("doomed", "x")
            for _ in range(20):
                producer.send("t", os.urandom(500_000))
        before_call(monkeypatch, BackupRun, "_attempt", fail)
        assert backup("create", url, cluster) == backup("verify", url) == 1
        assert backup("create", url, cluster, "--output", "json") == 0
        assert json.loads(capsys.readouterr().out)["copied_bytes"] == 0
        client.queues.delete("doomed")
        assert backup("create", url, cluster, "--keep", "1") == 0
        needed = {f"{prefix}/backup-data/{name}" for name in folder(prefix).load().files}
        assert paths(store, prefix) == {f"{prefix}/backup-000002.json", f"{prefix}/verified.json", *needed}

        log_in(monkeypatch, endpoint, "reader")
        expected = records(client, "t")
        assert backup("restore", url, cluster, "--topic", "t", "--as", "copy") == 0
        client.topics.delete("t")
        client.queues.delete("doomed.dead")
        assert backup("restore", url, cluster) == 0
        assert records(client, "copy") == [("copy", *record[1:]) for record in expected]
        assert records(client, "t") == expected
    for path in paths(store, prefix):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_bytes(store.get(path).bytes())
    assert backup("verify", tmp_path / prefix) == 0
    store.put(max(needed), b"damaged")
    assert backup("verify", url) == 1
    assert max(needed) in capsys.readouterr().err


def test_mistakes_are_named_and_change_nothing(store, monkeypatch, capsys):
    before = paths(store, None)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        nowhere = f"127.0.0.1:{closed.getsockname()[1]}"
        for place, variables, cause in (
            ("missing/a", {}, "bucket does not exist"),
            ("backups/other", {}, "neither empty"),
            ("backups/a", {"AWS_SECRET_ACCESS_KEY": "hush-wrong"}, "AWS_SECRET_ACCESS_KEY"),
            ("backups/a", {"AWS_ACCESS_KEY_ID": "hush"}, "AWS_ACCESS_KEY_ID"),
            ("backups/a", {"AWS_ACCESS_KEY_ID": "reader", "AWS_SECRET_ACCESS_KEY": "hush-reader"}, "s3:PutObject"),
            ("backups/a", {"AWS_ENDPOINT_URL": f"http://{nowhere}"}, "AWS_ENDPOINT_URL"),
        ):
            with monkeypatch.context() as patch:
                for name, value in variables.items():
                    patch.setenv(name, value)
                timeout = "500ms" if "AWS_ENDPOINT_URL" in variables else "60s"
                assert backup("create", f"s3://{place}", None, "-b", nowhere, "--timeout", timeout) == 1
            errors = capsys.readouterr().err
            assert cause in errors
            assert "hush" not in errors
    assert paths(store, None) == before


def test_a_run_that_has_lost_its_lock_neither_commits_nor_prunes(store, monkeypatch):
    monkeypatch.setattr(lease, "RENEW_SECONDS", 3600)
    stalled, second = folder("race"), folder("race")
    with stalled.locked(write=True):
        stalled.commit(Contents(created_at_ms=1))
        with pytest.raises(StoreError, match="another backup"), second.locked(write=True):
            pass
        monkeypatch.setattr(lease, "LEASE_SECONDS", 0)
        with second.locked(write=True):
            new = second.store(Contents(created_at_ms=2))
            for action in (lambda: prune(stalled, 1), lambda: stalled.commit(Contents(created_at_ms=3))):
                with pytest.raises(StoreError, match="lost its lock"):
                    action()
            assert second.read(new)
            assert second.numbers() == [1]
        store.put("race/.lock", b"a third run")
    assert "race/.lock" in paths(store, "race")


def test_the_lock_is_renewed(store, monkeypatch):
    monkeypatch.setattr(lease, "RENEW_SECONDS", 0.05)
    with folder("long").locked(write=True):
        first = store.head("long/.lock")["e_tag"]
        until(lambda: store.head("long/.lock")["e_tag"] != first, "it is rewritten")


def test_a_store_that_ignores_conditions_is_refused(monkeypatch):
    monkeypatch.setattr(Objects, "put_if", lambda self, path, data, *_: self.put(path, data) or True)
    with pytest.raises(StoreError, match="conditional"), folder("lax").locked(write=True):
        pass


def test_files_that_vanish_are_explained(store):
    writer, reader = folder("pruned"), folder("pruned")
    with writer.locked(write=True):
        old = writer.commit(Contents(created_at_ms=1))
        new = writer.commit(Contents(created_at_ms=2))
        prune(writer, 1)
        with pytest.raises(BackupError, match="was deleted"), reader.reading(old.number):
            reader.read(old.contents_file)
        store.delete(f"pruned/backup-data/{new.contents_file}")
        with pytest.raises(BackupError, match="vanished"):
            writer.commit(new.contents)


def test_a_damaged_file_of_the_right_size_is_replaced(store):
    with (writer := folder("rotten")).locked(write=True):
        name = writer.store(Contents(created_at_ms=1))
    store.put(f"rotten/backup-data/{name}", bytes(len(writer.read(name))))
    with writer.locked(write=True):
        writer.commit(Contents(created_at_ms=1))
    assert folder("rotten").load().contents.created_at_ms == 1
