"""Subscription by pattern, and topics that do not exist yet."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import quorumlog
from tests.harness.cluster import Cluster

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, bare=True) as started:
        yield started


@pytest.fixture
def client(cluster, monkeypatch):
    monkeypatch.setattr("quorumlog.aio.consuming.discovery.POLL_SECONDS", 0.05)
    with quorumlog.connect(cluster.bootstrap) as client:
        yield client


def create(client, topic):
    client.topics.create(topic)
    client.producer().send(topic, topic).result(30)


@pytest.mark.parametrize("group", [None, "g"])
def test_a_pattern_follows_topics_as_they_come_and_go(client, group):
    first, second, lost = f"{group}-1", f"{group}-2", []
    consumer = client.consumer(pattern=rf"{group}-\d", group=group, start="latest", on_lost=lost.append)
    consumer.open()
    create(client, f"{group}-1-other")
    for topic in (first, second):
        create(client, topic)
        assert [record.topic for record in consumer.poll(timeout=30)] == [topic]
    assert lost == []
    client.topics.delete(first)
    create(client, first)
    assert [record.topic for record in consumer.poll(timeout=30)] == [first]
    assert {tp.topic for tp in consumer.assignment()} == {first, second}


def test_producers_and_consumers_can_wait_for_a_topic(client):
    consumers = [
        client.consumer("later", wait_for_topics=True),
        client.consumer("later", "never", group="waits", wait_for_topics=True),
        client.consumer(partitions={"later": [0]}, wait_for_topics=True),
    ]
    producer = client.producer(wait_for_topics=True)
    with ThreadPoolExecutor() as pool:
        sending = pool.submit(producer.send, "later", "v", timeout=60)
        assert [consumer.poll(timeout=0.1) for consumer in consumers] == [[]] * 3
        client.topics.create("later")
        assert sending.result().result(30).offset == 0
    assert [next(consumer).value for consumer in consumers] == [b"v"] * 3


def test_a_pattern_without_a_match_ends_at_its_stop_and_a_glob_is_refused(client):
    assert list(client.consumer(pattern="nothing.*", stop="latest")) == []
    with pytest.raises(quorumlog.InvalidRequest, match="not a regular expression"):
        client.consumer(pattern="*.orders")
