"""`if_not_exists` keeps at least what was asked for, and names the given settings that it does not apply."""

from functools import partial

import pytest

from quorumlog import QueueExists, TopicExists
from quorumlog.cli.main import main
from tests.harness.cluster import Cluster

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, bare=True) as started:
        yield started


@pytest.fixture(autouse=True)
def _commands_find_the_cluster(cluster, monkeypatch):
    monkeypatch.setenv("QUORUMLOG_BOOTSTRAP", cluster.bootstrap)


def test_only_given_settings_that_differ_are_logged_and_only_once(client, caplog):
    def warned(api, name, **settings):
        caplog.clear()
        for _ in range(2):
            api.create(name, if_not_exists=True, **settings)
        return logged()

    def logged():
        return [line.args[1] for line in caplog.records if line.module == "existing"]

    topics, queues = client.topics, client.queues
    assert not warned(topics, "t", partitions=2, configs={"retention.ms": "1d", "cleanup.policy": "compact,delete"})
    same = {"retention.ms": "24h", "cleanup.policy": "delete,compact", "retention.bytes": -1, "segment.ms": "7d"}
    assert not warned(topics, "t", replicas=1, configs=same | {"min.cleanable.dirty.ratio": ".50"})
    assert warned(topics, "t", partitions=1, replicas=3, configs={"retention.ms": "1h"}) == [
        "partitions",
        "replicas",
        "retention.ms",
    ]

    assert not warned(queues, "q", lease="1m", ttl="5s", rate="60/m", priorities=3, dead_letters=True, max_bytes="1MiB")
    assert not warned(queues, "q", lease=60, rate="1/s", backoff=[1, "10m"], topic=None, tags=None, partitions=1)
    assert warned(queues, "q", lease=30, ttl="1s", priorities=1, partitions=2) == [
        "lease",
        "ttl",
        "priorities",
        "partitions",
    ]

    caplog.clear()
    assert main(["queue", "create", "q", "--if-not-exists", "--max-attempts", "2"]) == 0
    assert main(["topic", "create", "t", "--if-not-exists", "--partitions", "5"]) == 0
    assert logged() == ["max_attempts", "partitions"]


def test_an_existing_topic_keeps_at_least_what_is_asked_for(client):
    def create(**options):
        return dict(client.topics.create("kept", if_not_exists=True, **options).configs)

    assert create(configs={"retention.bytes": 1 << 30}) == {"retention.bytes": str(1 << 30)}
    with pytest.raises(TopicExists, match="policy"):
        create(configs={"cleanup.policy": "compact"})
    create(configs={"retention.ms": "30d"}, validate_only=True)
    assert "retention.ms" not in create()
    limits = ["-c", "retention.ms=-1", "-c", "retention.bytes=1MiB"]
    assert main(["topic", "create", "kept", "--if-not-exists", *limits]) == 0
    assert create(configs={"retention.ms": "1d"}) == {"retention.bytes": str(1 << 30), "retention.ms": "-1"}


def test_an_existing_queue_keeps_at_least_what_is_asked_for(client):
    create = partial(client.queues.create, "jobs", if_not_exists=True)
    create(ttl="60s", max_length=5, max_bytes=1000, overflow="drop-head", dead_letters=None, max_attempts=2)
    assert create(max_attempts=9).max_attempts == 9
    found = create(ttl=None, max_length=50, max_bytes=10, dead_letters=True)
    assert (found.ttl, found.max_length, found.max_bytes, found.dead_letters) == (None, 50, 1000, "jobs.dead")
    with pytest.raises(QueueExists, match="ordered_by"):
        create(ordered_by="key")
