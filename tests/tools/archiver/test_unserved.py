"""Where nodes do not serve an archive, every tool tells of its records, and no reset skips them."""

import json
import re

import pytest

from quorumlog.aio import archived
from quorumlog.cli.main import main
from quorumlog.errors import InvalidRequest, OffsetOutOfRange
from tests.console.web import Http, console_address
from tests.harness.cluster import Cluster
from tests.harness.ports import free_ports
from tests.harness.waiting import until
from tests.tools.archiver.archivers import Archive, read, send

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def archive(tmp_path_factory):
    """Offsets 0 to 9 of `logs` are only in the archive, and 10 and 11 in the cluster. Those of `plain` are deleted."""
    settings = {"http_address": f"127.0.0.1:{free_ports(1)[0]}"}
    with Cluster(1, settings=settings) as cluster, cluster.connect() as client:
        archive = Archive(cluster, tmp_path_factory.mktemp("unserved") / "lake")
        for topic in "logs", "plain":
            client.topics.create(topic)
            send(client, topic, range(10))
        archive.run("logs", "--local", "0s")
        client.topics.delete_records("plain", before="latest")
        for topic in "logs", "plain":
            send(client, topic, [10, 11])
            client.groups.reset(f"{topic}-behind", topic, to={0: 3})
        yield cluster, client, archive.program


@pytest.mark.sweep(quick=0)
def test_lag_counts_archived_records_but_not_deleted_ones(archive):
    cluster, client, program = archive
    assert [client.topics.archived_offsets(topic) for topic in ("logs", "plain")] == [{0: range(10)}, {}]
    described = [client.groups.describe(f"{topic}-behind") for topic in ("logs", "plain")]
    assert [(one.lag, one.archived) for one in described] == [(9, 7), (2, 0)]
    assert "archive" in program.run("group", "describe", "logs-behind").stderr
    http = Http(console_address(cluster, 1))
    metrics = Http(cluster.processes[0].address("http_address"))
    until(lambda: re.search(r'(?m)^quorumlog_\w*lag_records\w*\{.*"logs-behind".*\} 9(\.0)?$', metrics("GET /metrics")))

    def listed_lags():
        return {one["group"]: one["lag"] for one in http("GET /api/groups")["groups"]["items"]}

    until(lambda: listed_lags().items() >= {("logs-behind", 9), ("plain-behind", 2)})
    assert "only in an archive" in http("GET /groups/logs-behind")
    assert "in an archive" in http("GET /topics/logs")
    assert "in an archive" not in http("GET /topics/plain")
    assert http("GET /api/topics/logs/records")["archived"] == [{"partition": 0, "first_offset": 0, "end_offset": 10}]


def test_no_reset_to_the_start_or_a_time_moves_a_group_out_of_the_archive(archive, caplog):
    cluster, client, program = archive
    for to in "earliest", 1.0:
        with pytest.raises(InvalidRequest, match="--archive"):
            client.groups.reset("logs-behind", "logs", to=to)
    assert "--archive" in program.run("group", "reset", "logs-behind", "-t", "logs", "--to", "start", code=2).stderr
    http = Http(console_address(cluster, 1))
    http("POST /api/groups/logs-behind/reset", {"topic": "logs", "to": "start"}, status=400)
    assert client.groups.describe("logs-behind").offsets[0].offset == 3

    client.groups.reset("overtaken", "plain", to={0: 3})
    assert client.groups.reset("overtaken", "plain", to="earliest") == {0: 10}
    assert "archive" not in caplog.text
    assert client.groups.reset("new", "logs", to="earliest") == {0: 10}
    assert "archive" in caplog.text
    # A page shows a preview's effects, and then sends its offsets, which warn of nothing.
    (effect,) = http("POST /api/groups/new/reset", {"topic": "logs", "to": "start", "dry_run": True})["effects"]
    assert "--archive" in effect


def test_a_read_that_reaches_the_clusters_start_tells_of_the_archive(archive, caplog):
    _, client, program = archive

    def warns(action):
        caplog.clear()
        action()
        return "in an archive" in caplog.text

    def read_as_group():
        with pytest.raises(OffsetOutOfRange):
            read(client, "logs", group="logs-behind")

    assert warns(lambda: read(client, "logs"))
    assert warns(read_as_group)
    assert not warns(lambda: read(client, "plain"))
    assert "archive" in program.run("consume", "logs", "-o", "@-7d", "--until", "end").stderr
    assert "archive" in program.run("consume", "logs", "--last", "5").stderr
    assert "archive" not in program.run("consume", "logs", "-o", "@now", "--until", "end").stderr
    described = program.run("topic", "describe", "logs", "--output", "json")
    assert json.loads(described.stdout)["archived"][0]["end_offset"] == 10


def test_a_queue_needs_a_start_in_the_cluster(archive):
    cluster, client, program = archive
    for start in "earliest", 1.0:
        with pytest.raises(InvalidRequest, match="earliest-local"):
            client.queues.create("on-logs", topic="logs", start=start)
    assert "--start earliest-local" in program.run("queue", "create", "on-logs", "--topic", "logs", code=1).stderr
    program.run("queue", "create", "on-logs", "--topic", "logs", "--start", "earliest-local")
    assert client.queues.describe("on-logs").ready == 2
    http = Http(console_address(cluster, 1))
    http("POST /api/queues", {"name": "from-console", "topic": "logs"}, status=400)
    http("POST /api/queues", {"name": "from-console", "topic": "logs", "start": "earliest-local"})
    client.queues.create("on-plain", topic="plain")


def test_a_deletion_by_time_does_not_take_the_whole_archive(archive):
    _, client, program = archive
    with pytest.raises(InvalidRequest, match="archive"):
        client.topics.delete_records("logs", before=1.0)
    program.run("topic", "delete-records", "logs", "--before", "@-365d", code=2)
    program.run("topic", "delete-records", "logs", "--before", "start")
    assert client.topics.archived_offsets("logs") == {0: range(10)}


def test_a_backup_names_the_topics_whose_older_records_it_lacks(archive, tmp_path):
    _, _, program = archive
    assert "of topic logs are only in an archive" in program.run("backup", "create", tmp_path / "backup").stderr


def test_a_mirror_names_such_topics_without_asking_about_each_of_the_others(archive, monkeypatch, capsys):
    source, _, _ = archive
    asked = []
    archived_offsets = archived.archived_offsets

    def noting(cluster, topic, deadline):
        asked.append(topic.name)
        return archived_offsets(cluster, topic, deadline)

    monkeypatch.setattr(archived, "archived_offsets", noting)
    with Cluster(1, bare=True) as standby:
        assert main(["mirror", "run", "west", "--from", source.bootstrap, "--dry-run", "-b", standby.bootstrap]) == 0
    assert "of topic logs are only in an archive" in capsys.readouterr().err
    assert asked == ["logs"]
