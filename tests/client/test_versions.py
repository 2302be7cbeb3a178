"""Nodes and clusters that are too old for this client are refused."""

import asyncio
from types import SimpleNamespace

import pytest

import quorumlog
from quorumlog.errors import Fatal
from quorumlog.proto.backup_pb2 import Contents
from quorumlog.proto.internal_pb2 import ClusterSnapshot
from quorumlog.proto.mirror_pb2 import DescribeMirrorResponse
from quorumlog.tools.backup.plan import check_target
from quorumlog.tools.mirror.target import Target
from tests.harness import fake_cluster


@pytest.mark.parametrize("version", ["0.7.0", "0.1.0", ""])
def test_a_node_before_0_8_is_refused(fake, monkeypatch, version):
    monkeypatch.setattr(fake_cluster, "VERSION", version)
    with pytest.raises(Fatal, match=r"0\.8 or later") as refused:
        quorumlog.connect(fake.bootstrap)
    assert refused.value.code == "UNSUPPORTED_VERSION"


@pytest.mark.parametrize("version", ["0.8.0", "0.10.0.dev1", "1.0"])
def test_a_later_node_is_accepted(fake, monkeypatch, version):
    monkeypatch.setattr(fake_cluster, "VERSION", version)
    fake.create("logs", 1)
    with quorumlog.connect(fake.bootstrap) as client:
        assert client.topics.describe("logs").name == "logs"


def test_a_restore_is_refused_below_level_14():
    backup = SimpleNamespace(contents=Contents(cluster=ClusterSnapshot(feature_level=8)), backup_id=b"id")
    check_target(backup, ClusterSnapshot(feature_level=14), b"id")
    with pytest.raises(Fatal, match="cluster upgrade"):
        check_target(backup, ClusterSnapshot(feature_level=13), b"id")


def test_a_mirror_is_refused_below_level_14():
    async def describe(*_):
        return DescribeMirrorResponse(feature_level=13)

    with pytest.raises(Fatal, match="cluster upgrade"):
        asyncio.run(Target(SimpleNamespace(ask_anyone=describe), "standby", 1.0).describe())
