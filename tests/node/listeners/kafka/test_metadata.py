"""ApiVersions and Metadata."""

import struct

import pytest

from quorumlog.node.listeners.kafka.errors import Code
from tests.harness.waiting import WAIT
from tests.node.listeners.kafka.cluster import fresh
from tests.node.listeners.kafka.wire import Wire, request

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def test_a_client_finds_all_brokers_and_leaders(cluster):
    name = cluster.topic(3)
    cluster.await_metadata()
    found = cluster.admin.list_topics(timeout=WAIT)
    assert {one.id: f"{one.host}:{one.port}" for one in found.brokers.values()} == cluster.addresses
    assert found.controller_id in found.brokers
    assert [sorted(one.replicas) for one in found.topics[name].partitions.values()] == [[1, 2, 3]] * 3


def test_topics_by_name_by_id_all_and_none(cluster):
    name, missing = cluster.topic(), fresh()
    with Wire(cluster.addresses[2]) as wire:

        def ask(version, topics):
            return wire.call("Metadata", version, topics=topics, allow_auto_topic_creation=False)["topics"]

        known, unknown = ask(12, [{"name": name}, {"name": missing}])
        assert (known["error_code"], unknown["error_code"]) == (0, Code.UNKNOWN_TOPIC_OR_PARTITION)
        by_id = ask(12, [{"topic_id": known["topic_id"], "name": None}, {"topic_id": b"x" * 16, "name": None}])
        assert [(one["name"], one["error_code"]) for one in by_id] == [(name, 0), (None, Code.UNKNOWN_TOPIC_ID)]
        assert ask(1, []) == []
        for everything in (ask(0, []), ask(1, None)):
            assert {one["name"] for one in everything} & {name, missing, "__cluster"} == {name}


def test_a_newer_client_is_told_our_versions_and_stays_connected(cluster):
    with Wire(cluster.addresses[1]) as wire:
        wire.socket.sendall(request("ApiVersions", 99))
        size, _, code, count = struct.unpack(">iihi", wire.file.read(14))
        assert code == Code.UNSUPPORTED_VERSION
        assert (18, 0, 4) in struct.iter_unpack(">hhh", wire.file.read(size - 10))
        assert len(wire.call("ApiVersions", 4)["api_keys"]) == count
