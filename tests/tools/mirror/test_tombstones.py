"""A standby must not keep keys that were deleted at its source while the mirror was down."""

import json

import pytest

import quorumlog
from quorumlog.cli.main import main
from quorumlog.common.mirrors.holds import is_mirror_group
from quorumlog.tools.diagnosis import backlogs
from quorumlog.tools.mirror import promote
from tests.harness.cluster import Cluster
from tests.harness.waiting import until
from tests.tools.mirror.mirrors import Mirror

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(180)]

COMPACT = {"cleanup.policy": "compact"}
EAGER = COMPACT | {"segment.ms": "1", "min.cleanable.dirty.ratio": "0", "delete.retention.ms": "1"}


@pytest.fixture
def east():
    with Cluster(1, bare=True, settings={"retention_check_seconds": 0.2}) as cluster:
        yield cluster


@pytest.fixture
def west():
    with Cluster(1, bare=True) as cluster:
        yield cluster


@pytest.fixture
def mirror(west, capsys, tmp_path, monkeypatch):
    monkeypatch.setattr(promote, "QUIET_SECONDS", 0.1)
    made = Mirror(west, capsys, tmp_path)
    yield made
    made.kill()
    print(log := made.log.read_text())
    assert "Traceback" not in log


def write(client, topic, **values):
    with client.producer() as producer:
        for key, value in values.items():
            producer.send(topic, value, key=key, partition=0).result()


def holds(client):
    """The commits of mirrors, by topic and partition."""
    groups = [client.groups.describe(one.group) for one in client.groups.list() if is_mirror_group(one.group)]
    return [{(one.topic, one.partition): one.offset for one in group.offsets} for group in groups]


def test_a_mirror_holds_its_compacted_topics_until_their_promotion(east, west, mirror, capsys, monkeypatch):
    def silent_groups():
        capsys.readouterr()
        main(["doctor", "-b", east.bootstrap, "--output", "json"])
        findings = json.loads(capsys.readouterr().out)["findings"]
        return [one for one in findings if one["code"] == "GROUP_NO_MEMBERS"]

    with east.connect() as source, west.connect() as copy:
        source.topics.create("users", partitions=2, configs=COMPACT)
        source.topics.create("plans", partitions=1, configs=COMPACT)
        source.topics.create("orders", partitions=1)
        write(source, "users", ada=b"1", bob=b"2")
        mirror.start("--from", east.bootstrap)
        until(lambda: holds(source) == [{("users", 0): 2, ("users", 1): 0, ("plans", 0): 0}], "the hold", 0.3)

        mirror.kill()
        write(source, "users", ada=None)
        assert not silent_groups(), "a lag alone is normal"
        monkeypatch.setattr(backlogs, "SILENT_SECONDS", 0)
        assert len(silent_groups()) == 1

        mirror.start("--from", east.bootstrap)
        mirror("promote", "plans")
        until(lambda: holds(source) == [{("users", 0): 3, ("users", 1): 0}], "the release of one topic", 0.3)
        mirror("promote")
        until(lambda: not source.groups.list(), "the release of the group", 0.3)
        assert not copy.groups.list()


def test_promote_asks_if_a_source_has_removed_tombstones_that_were_not_copied(east, west, mirror, tmp_path):
    def has_tombstone():
        with source.consumer("users", stop="latest") as consumer:
            return any(record.value is None for record in consumer)

    def run_as(user, command):
        login = [f"--user={user}", f"--password-file={password}"]
        assert main([*command.split(), "-b", east.bootstrap, *login]) == 0

    password = tmp_path / "password.txt"
    password.write_text("a password")
    with east.connect() as client:
        client.users.create("admin", "a password")
        client.users.create("mirror", "a password")
    run_as("admin", "acl enable --admin admin")
    run_as("admin", "acl add mirror --operation read --operation describe-configs --topic *")
    run_as("admin", "acl add mirror --operation describe --group *")
    words = "--from", east.bootstrap, "--source-user", "mirror", "--source-password-file", password, "--allow-open"

    with quorumlog.connect(east.bootstrap, user="admin", password="a password") as source:
        source.topics.create("users", partitions=1, configs=EAGER)
        source.topics.create("plans", partitions=1, configs=COMPACT)
        write(source, "users", eve=None, ada=b"1")
        until(lambda: not has_tombstone(), "a removal before the first copy")
        mirror.start(*words)
        mirror.await_status("users", state="following", lag=0, warnings=[])
        until(lambda: "quorumlog-mirror-*" in mirror.log.read_text(), "the note on the missing permission")
        assert not holds(source)

        mirror.kill()
        write(source, "users", ada=None, bob=b"2")
        write(source, "plans", pro=None)
        until(lambda: not has_tombstone(), "the removal")
    mirror.start(*words)
    mirror("promote", "plans")
    assert "--confirm" in mirror("promote", code=1)
    assert mirror.status("users")["state"] == "following"
    mirror("promote", "--confirm", json.loads(mirror("promote", "--dry-run", "--output", "json"))["confirm"])
    assert mirror.status("users")["state"] == "promoted"
