"""Converts nodes' status responses to the public types."""

from collections.abc import Iterable

from quorumlog.descriptions import (
    CompactionStatus,
    Finding,
    MovingPartition,
    NodeStatus,
    NodeUsage,
    PeerDescription,
    PlacementChange,
    ReplicaDescription,
    StorageDescription,
)
from quorumlog.errors import QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.waiting import starts


def node_status(node: pb.NodeInfo, answer: pb.StatusResponse) -> NodeStatus:
    return NodeStatus(
        node_id=node.node_id,
        address=node.address,
        host=node.host,
        rack=node.rack,
        state=answer.state,
        catching_up=answer.catching_up,
        version=answer.version,
        feature_level_max=answer.feature_level_max,
        incarnation=answer.incarnation,
        replicas=tuple(_replica(replica) for replica in answer.replicas),
        findings=tuple(map(finding_of, answer.findings)),
        storage=StorageDescription(
            size_bytes=answer.storage.size_bytes,
            disk_free_bytes=answer.storage.disk_free_bytes,
            syncs=answer.storage.syncs,
            synced_bytes=answer.storage.synced_bytes,
            uptime_seconds=answer.storage.uptime_seconds,
            scrubbed_seconds_ago=(
                answer.storage.scrubbed_seconds_ago if answer.storage.HasField("scrubbed_seconds_ago") else None
            ),
            damage_found=answer.storage.damage_found,
            entries_mended=answer.storage.entries_mended,
            reclaimable_bytes=answer.storage.reclaimable_bytes
            if answer.storage.HasField("reclaimable_bytes")
            else None,
        ),
        draining=node.draining,
        heard_lately=tuple(answer.heard_lately),
        usage=(
            NodeUsage(answer.usage.cpu_seconds, answer.usage.peer_messages, answer.usage.loop_iterations)
            if answer.HasField("usage")
            else None
        ),
    )


def feature_level(answers: Iterable[pb.StatusResponse]) -> int | None:
    """Return the cluster's feature level; None if no member answered."""
    return max((answer.feature_level for answer in answers if answer.cluster_id), default=None)


def unreachable(node: pb.NodeInfo, error: QuorumlogError) -> NodeStatus:
    """Return the status of a node whose status request failed with `error`."""
    state = "starting" if starts(error) else "unreachable"
    why = error.message or error.code
    return NodeStatus(node.node_id, node.address, node.host, node.rack, state, error=why, draining=node.draining)


def reach(replica: ReplicaDescription) -> tuple[int, int, bool, bool]:
    """Return a sort key for how up to date a replica's log is, as in a Raft election.

    Damage and repair only break ties, because a replica in repair may still have every entry.
    """
    return replica.last_term, replica.last_index, not replica.damaged_entries, replica.counting


def finding_of(found: pb.Finding) -> Finding:
    severity = _severity(found.severity)
    return Finding(severity, found.subject, found.message, found.fix, found.code, tuple(found.node_ids))


def _severity(severity: int) -> str:
    known = pb.Severity.DESCRIPTOR.values_by_number.get(severity)
    return str(known.name) if known is not None else f"SEVERITY_{severity}"


def _replica(replica: pb.ReplicaStatus) -> ReplicaDescription:
    return ReplicaDescription(
        group_id=replica.group_id,
        topic=replica.topic,
        partition=replica.partition,
        role=replica.role,
        leader_epoch=replica.leader_epoch,
        leader=replica.leader_node_id or None,
        commit_index=replica.commit_index,
        last_index=replica.last_index,
        first_index=replica.first_index,
        log_start_offset=replica.log_start_offset,
        high_watermark=replica.high_watermark,
        log_end_offset=replica.log_end_offset,
        size_bytes=replica.size_bytes,
        peers=tuple(PeerDescription(peer.node_id, peer.match_index, peer.state, peer.alive) for peer in replica.peers),
        counting=replica.counting,
        voters=tuple(replica.voters),
        learners=tuple(replica.learners),
        outgoing=tuple(replica.outgoing),
        wanted=tuple(replica.wanted),
        damaged_entries=replica.damaged_entries,
        last_term=replica.last_term,
        compaction=_compaction(replica.compaction) if replica.HasField("compaction") else None,
    )


def _compaction(status: pb.CompactionStatus) -> CompactionStatus:
    progress = status.progress if status.HasField("progress") else None
    return CompactionStatus(status.offset, status.size_bytes, status.passes, progress, status.problem)


def moving_partitions(answer: pb.StatusResponse) -> tuple[MovingPartition, ...]:
    """Return the partitions that have not reached their target assignment."""
    return tuple(
        MovingPartition(
            topic=one.topic,
            partition=one.partition,
            replicas=tuple(one.replicas),
            leaving=tuple(one.leaving),
            replicas_wanted=one.replicas_wanted,
            settled=one.settled,
            before=tuple(one.before),
            left_bytes=one.left_bytes if one.HasField("left_bytes") else None,
            paused_on=tuple(one.paused_on),
        )
        for one in answer.moving
    )


def placement_changes(changes: Iterable[pb.PlacementChange]) -> tuple[PlacementChange, ...]:
    """Convert the replica moves of a reassignment plan to the public type."""
    return tuple(
        PlacementChange(
            one.topic,
            one.partition,
            tuple(one.before),
            tuple(one.after),
            one.size_bytes if one.HasField("size_bytes") else None,
        )
        for one in changes
    )
