"""Decides from the nodes' status which partitions have lost their majority, and which replica to recover them from."""

from collections.abc import Sequence
from typing import NamedTuple

from quorumlog.core.status import reach
from quorumlog.descriptions import (
    NodeStatus,
    ReplicaDescription,
)
from quorumlog.errors import (
    InvalidRequest,
    NotYetAvailable,
)
from quorumlog.records import TopicPartition

CLUSTER = TopicPartition("__cluster", 0)


class HeldReplica(NamedTuple):
    """A replica on a node that has answered."""

    node: NodeStatus
    replica: ReplicaDescription


def replicas_by_partition(nodes: Sequence[NodeStatus]) -> dict[TopicPartition, list[HeldReplica]]:
    """Return the replicas that these nodes have of each partition."""
    found: dict[TopicPartition, list[HeldReplica]] = {}
    for node in nodes:
        for replica in node.replicas:
            found.setdefault(TopicPartition(replica.topic, replica.partition), []).append(HeldReplica(node, replica))
    for held in found.values():
        # Keep only the newest Raft group with a target assignment. A topic that a recovered `__cluster` has forgotten
        # may have left unassigned replicas. A lagging node may still have a deleted topic assigned, under lower ids.
        if wanted := [one.replica.group_id for one in held if one.replica.wanted]:
            held[:] = [one for one in held if one.replica.group_id == max(wanted)]
    return found


def refuse_led(place: TopicPartition, held: Sequence[HeldReplica]) -> None:
    for node, replica in held:
        if replica.role == "leader":  # not `replica.leader`: a node cut off from the leader knows of none
            raise InvalidRequest(
                f"{place} is led by node {node.node_id}: there is nothing to recover",
                hint="run quorumlog doctor to see what is being repaired",
            )


def refuse_unknown(place: TopicPartition, known: set[TopicPartition]) -> None:
    if place in known or known == {CLUSTER}:  # a node that knows of no topic at all cannot tell
        return
    count = sum(one.topic == place.topic for one in known)
    why = f"topic {place.topic!r} has partitions 0 to {count - 1}" if count else f"no topic {place.topic!r} is known"
    raise InvalidRequest(
        f"there is no {place}: {why}", hint="quorumlog cluster recover --all lists the partitions without a majority"
    )


def refuse_while_starting(nodes: Sequence[NodeStatus]) -> NotYetAvailable | None:
    """Return the error for a node that cannot tell yet what it has, if there is one."""
    for node in nodes:
        if node.state == "starting":
            return NotYetAvailable(
                f"{node.error}, and it may have newer records than the other nodes",
                hint="wait until it has started, or stop it to recover without it",
            )
    return None


def refuse_while_missing(nodes: Sequence[NodeStatus]) -> NotYetAvailable | None:
    """Return the error for a node that may only be restarting, or out of reach from here, if there is one."""
    heard = {node_id for node in nodes for node_id in node.heard_lately}
    for node in nodes:
        if not node.reachable and node.node_id in heard:
            return NotYetAvailable(
                f"node {node.node_id} does not answer ({node.error}), but other nodes heard from it recently, and it "
                "may have newer records",
                hint="wait until it answers or has been down for longer, or stop it to recover without it",
            )
    return None


def hint_without_replica(place: TopicPartition) -> str:
    return (
        "quorumlog cluster status lists the nodes; --from NODE_ID --quarantine checks a node's quarantined "
        "data; if no copy is left, the partition can restart empty after quorumlog cluster reassign "
        f"{place.topic} {place.partition} --to NODE_ID --no-wait"
    )


def _has_majority(held: Sequence[HeldReplica]) -> bool:
    """Whether a majority of voters is reachable and not in repair, by the membership in the most recent log."""
    if not held:
        return False
    latest = max(held, key=_reach).replica
    whole = {node.node_id for node, replica in held if replica.counting}
    halves = (latest.voters, latest.outgoing) if latest.outgoing else (latest.voters,)
    return all(2 * len(whole.intersection(voters)) > len(voters) for voters in halves)


def is_stalled(held: Sequence[HeldReplica]) -> bool:
    """Whether the majority is lost, or there is no leader and damage may be the cause.

    A damaged replica does not campaign, and does not vote for a candidate with a shorter log.
    """
    led = any(replica.role == "leader" for _, replica in held)
    return not _has_majority(held) or (not led and any(replica.damaged_entries for _, replica in held))


def choose_source(place: TopicPartition, held: Sequence[HeldReplica]) -> NodeStatus:
    """Choose the node to recover a partition from, if the caller named none. Raises if none is suitable."""
    refuse_led(place, held)
    if not held:
        raise InvalidRequest(f"no node that answers has a replica of {place}", hint=hint_without_replica(place))
    if _has_majority(held):
        # The replicas may be about to repair each other, in which case a recovery would lose records needlessly.
        damaged = ", ".join(f"node {node.node_id}" for node, replica in held if replica.damaged_entries)
        raise NotYetAvailable(
            f"{place} has its majority but no leader, and entries are damaged on {damaged}",
            hint="wait for the automatic repair from other replicas; if it stays leaderless, quorumlog cluster "
            f"recover {place.topic} {place.partition} --from NODE_ID shows what each replica would keep",
        )
    node, replica = furthest_replica(held)
    if not replica.last_index:
        # A quarantined copy may exist, and can no longer be used once the partition has a leader.
        raise InvalidRequest(
            f"the reachable nodes have only an empty replica of {place}",
            hint=f"to restart it empty, run quorumlog cluster recover {place.topic} {place.partition}; with "
            "--from NODE_ID --quarantine it checks a node's quarantined data",
        )
    return node


def _reach(held: HeldReplica) -> tuple[int, int, bool, bool]:
    return reach(held.replica)


def furthest_replica(held: Sequence[HeldReplica]) -> HeldReplica:
    """Return the replica to recover from.

    Raises:
        InvalidRequest: the most recent replica is damaged, and a shorter one is not. It is unknown which of them saves
            more records, and what the other has beyond the chosen one is deleted.
    """
    best = max(held, key=_reach)
    undamaged = [one for one in held if one.replica.last_index and not one.replica.damaged_entries]
    sound = max(undamaged, key=_reach, default=best)
    if sound is not best:
        raise InvalidRequest(
            f"the log of node {best.node.node_id} reaches furthest, to index {best.replica.last_index}, but entries of "
            f"it are damaged ({best.replica.damaged_entries} are known); node {sound.node.node_id} knows of no damage, "
            f"and its log ends at index {sound.replica.last_index}",
            hint="choose with --from NODE_ID; without --accept-loss that shows what each replica would keep",
        )
    return best
