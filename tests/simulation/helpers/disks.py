"""Damages, loses and watches what nodes store."""

import pytest

from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.errors import StorageFailed
from quorumlog.node.replica import snapshots
from quorumlog.node.replica.replica import Replica
from quorumlog.node.storage.datadir.identity import IDENTITY_NAME
from quorumlog.node.storage.kv.interface import Family, RecoveryMode
from quorumlog.node.storage.kv.keys import group_range, log_key
from quorumlog.node.storage.log import raft_log
from tests.simulation.scenes import acked, batch, founded, leader, produce

RECORDS = [b"%d" % number for number in range(12)]


def flip(node: SimNode, group_id: int, index: int) -> None:
    """Flip a bit in the payload of a stored entry."""
    storage = node.database.storage
    assert storage is not None
    key = log_key(group_id, index)
    stored = storage.get(Family.LOG, key)
    assert stored is not None
    storage.damage(Family.LOG, key, stored[:-1] + bytes([stored[-1] ^ 1]))


def damaged(replica: Replica) -> list[int]:
    """The indexes of the entries that the replica knows to be damaged."""
    return sorted(replica.log.damaged)


def short_log_of_one(monkeypatch: pytest.MonkeyPatch, records: int) -> tuple[World, SimNode]:
    """A partition with one replica that keeps 1,000 bytes, and its node. `records` records of 60 bytes were written."""
    snapshot_often(monkeypatch)
    world = founded()
    create_topic(world, "t", 1, {"retention.bytes": "1000", "max.message.bytes": "900"}, replicas=1)
    node = leader(world)
    for number in range(records):
        acked(world, produce(node, batch([b"%03d" % number * 20])))
    return world, node


def lose_snapshots(node: SimNode, group_id: int) -> None:
    """Delete the snapshots of a Raft group from a node that is stopped."""
    storage = node.database.storage
    assert storage is not None
    for key, _ in storage.scan(Family.STATE, *group_range(group_id)):
        storage.damage(Family.STATE, key, None)


def snapshot_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "SNAPSHOT_SIZE_BYTES_MIN", 500)
    monkeypatch.setattr(snapshots, "SNAPSHOT_AMPLIFICATION_MIN", 0)
    monkeypatch.setattr(raft_log, "ENTRIES_PER_ROW", 4)


def lose_database(node: SimNode, *, disk_hangs: bool = False) -> None:
    """Crash a node that has promised something in every Raft group, and restart it with a database that does not open.
    Only its small files are left: identity, votes and durability marker.

    While its disk hangs, nothing that it takes becomes durable, and its repair does not end.
    """
    node.crash()
    node.database.refusing = frozenset(RecoveryMode)
    if disk_hangs:
        node.hold_syncs()
    node.start()


def lose_identity(world: World, node: SimNode) -> None:
    """The node sets all that it has aside, and is admitted as another incarnation."""
    node.stop()
    node.files.remove(IDENTITY_NAME)
    node.start()
    world.run_until(lambda: node.running, 20.0, "it is not taken in")
    world.run(3.0)


def on_disk(node):
    """The bytes in the node's spill files."""
    return sum(len(node.files.read(f"spill/{name}")) for name in node.files.list_names("spill"))


def fail(*_):
    """Stands in for a write to a full disk."""
    raise StorageFailed("no space left on device")
