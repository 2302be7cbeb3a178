"""Applies the `__cluster` commands that add or remove nodes and change target assignments.

Each result depends only on the state and the command, and a refused command changes nothing. A node's incarnation
identifies its data folder, and changes when that folder is lost.
"""

from dataclasses import replace

from quorumlog.node.metadata import target_assignment
from quorumlog.node.metadata.changes import CatalogueChange, Result, inconsistent, moved_on
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.metadata.topics import ID_BYTES, HostedGroup, Partition, PlacedReplica, RegisteredNode, hosted_group
from quorumlog.proto import internal_pb2


def admit_node(catalogue: CatalogueState, command: internal_pb2.AdmitNode) -> Result:
    """Add a node, or replace its incarnation and unassign the replicas of the old one."""
    node = replace(RegisteredNode.of(command.node), admitted_at_version=catalogue.catalogue_version + 1)
    known = catalogue.nodes.get(node.node_id)
    if known is not None and known.incarnation == node.incarnation:
        return CatalogueChange(node=known)
    if node.node_id == 0 or len(node.incarnation) != ID_BYTES:
        return inconsistent(f"node {node.node_id} with incarnation {node.incarnation.hex()!r} is invalid")
    if (known.incarnation if known is not None else b"") != command.replaced_incarnation:
        present = f"as {known.incarnation.hex()}" if known is not None else "not at all"
        replaced = command.replaced_incarnation.hex() or "none"
        return inconsistent(
            f"incarnation {node.incarnation.hex()} of node {node.node_id} cannot replace {replaced}: the cluster "
            f"knows the node {present}"
        )
    catalogue.nodes[node.node_id] = node
    catalogue.removed_nodes.discard(node.node_id)
    catalogue.catalogue_version += 1
    if known is None:
        return CatalogueChange(node=node)
    others = tuple(voter for voter in catalogue.voters if voter != node.node_id)
    voters_changed = others != catalogue.voters and bool(others)
    if voters_changed:
        catalogue.set_voters(others)
    moved = _without(catalogue, known)
    return CatalogueChange(moved=moved, node=node, voters_changed=voters_changed)


def _without(catalogue: CatalogueState, old: RegisteredNode) -> tuple[HostedGroup, ...]:
    """Remove a replaced incarnation from the target assignments, and return the Raft groups that changed."""
    moved: list[HostedGroup] = []
    for name in sorted(catalogue.topics):
        topic = catalogue.topics[name]
        partitions = [
            target_assignment.without(partition, old, catalogue.nodes) or partition for partition in topic.partitions
        ]
        changed = [new for new, before in zip(partitions, topic.partitions, strict=True) if new is not before]
        if changed:
            topic = replace(topic, partitions=tuple(partitions))
            catalogue.set_topic(topic)
            moved.extend(hosted_group(topic, partition) for partition in changed)
    return tuple(moved)


def remove_node(catalogue: CatalogueState, command: internal_pb2.RemoveNode) -> Result:
    """Remove a node that has no replicas and is not a voter of `__cluster`."""
    if (stranger := catalogue.refuse_stranger(command.node_id, command.incarnation)) is not None:
        return stranger
    if (held := catalogue.held_by(command.node_id)) or command.node_id in catalogue.voters:
        what = f"replicas on it: {len(held)}" if held else "it votes in the metadata group"
        return inconsistent(f"node {command.node_id} cannot be removed: {what}")
    node = catalogue.nodes.pop(command.node_id)
    catalogue.draining.discard(command.node_id)
    if catalogue.feature_level >= FeatureLevel.SECURITY:  # for replay
        catalogue.removed_nodes.add(command.node_id)
    catalogue.catalogue_version += 1
    return CatalogueChange(node=node)


def drain_node(catalogue: CatalogueState, command: internal_pb2.DrainNode) -> Result:
    """Start or end the drain of a node. A draining node gets no new replicas."""
    if (stranger := catalogue.refuse_stranger(command.node_id, command.incarnation)) is not None:
        return stranger
    deed = f"the drain of node {command.node_id} was decided"
    if (conflict := catalogue.outdated(command.catalogue_version, deed)) is not None:
        return conflict
    if command.draining != (command.node_id in catalogue.draining):
        catalogue.draining ^= {command.node_id}
        catalogue.catalogue_version += 1
    return CatalogueChange(node=catalogue.nodes[command.node_id])


def change_placement(catalogue: CatalogueState, index: int, command: internal_pb2.ChangePlacement) -> Result:
    """Apply new target assignments, all or none, because the leader balanced them as a whole."""
    new: dict[int, Partition] = {}
    gaining: set[int] = set()
    for wanted in command.groups:
        found = catalogue.partition_of(wanted.group_id)
        if found is None:
            return moved_on(f"group {wanted.group_id} belongs to no partition any more")
        if wanted.group_id in new:
            return inconsistent(f"group {wanted.group_id} is named twice")
        topic, partition = found
        name = f"partition {partition.partition} of topic {topic.name!r}"
        if wanted.placement_version != partition.placement_version:
            return moved_on(
                f"the placement of {name} went from version {wanted.placement_version} to {partition.placement_version}"
            )
        changed = target_assignment.changed(partition, wanted.replicas, wanted.replicas_wanted, catalogue.nodes, index)
        if isinstance(changed, str):
            return inconsistent(f"{name} cannot be placed: {changed}")
        new[wanted.group_id] = changed
        # A partition may be assigned back to a node that it was leaving. Count that replica as new too, because the
        # node may have deleted its copy. This happens if the move completed, but a recovery of `__cluster` lost the
        # entry that recorded the completion.
        if {*changed.placed} - {*partition.placed}:
            gaining.add(wanted.group_id)
    if not new:
        return inconsistent("the reassignment lists no partitions")
    for group_id, partition in new.items():
        catalogue.set_partition(group_id, partition)
    catalogue.catalogue_version += 1
    moved = tuple(group for group in map(catalogue.group, new) if group is not None)
    created = tuple(group for group in moved if group.group_id in gaining)
    return CatalogueChange(created=created, moved=moved)


def report_placement(catalogue: CatalogueState, index: int, command: internal_pb2.ReportPlacement) -> Result:
    """Record that Raft groups have reached their target assignments, or have made their first commit."""
    moved: list[HostedGroup] = []
    for reported in command.groups:
        found = catalogue.partition_of(reported.group_id)
        if found is None or found[1].placement_version != reported.placement_version:
            continue
        if not found[1].settled or reported.era > found[1].settled_era:
            partition = target_assignment.reported(found[1], reported.era, catalogue.catalogue_version, index)
            moved.append(catalogue.set_partition(reported.group_id, partition))
    return CatalogueChange(moved=tuple(moved))


def inherit_replica(catalogue: CatalogueState, index: int, command: internal_pb2.InheritReplica) -> Result:
    """Record that a node has recovered a Raft group from a replica that is not assigned to it.

    Either the partition had moved away from the node, or the replica belonged to the node's earlier incarnation.
    """
    if (stranger := catalogue.refuse_stranger(command.node_id, command.incarnation)) is not None:
        return stranger
    found = catalogue.partition_of(command.group_id)
    if found is None:
        return moved_on(f"group {command.group_id} belongs to no partition any more")
    partition = target_assignment.inherited(found[1], command.node_id, command.incarnation)
    partition = target_assignment.found_on(
        partition, PlacedReplica(command.node_id, command.incarnation, index), command.era
    )
    if partition == found[1]:
        return CatalogueChange()
    group = catalogue.set_partition(command.group_id, partition)
    catalogue.catalogue_version += 1
    # List the group in `created`. If the node loses its database and replays the `__cluster` log, this is the only
    # entry that tells it to create this replica.
    return CatalogueChange(created=(group,), moved=(group,))


def doubt_placements(catalogue: CatalogueState) -> None:
    """Mark every partition as `in_doubt` after a recovery of `__cluster`, which may have lost reassignments.

    All replicas and nodes are then kept until each Raft group has reported its members.
    """
    for topic in list(catalogue.topics.values()):
        partitions = tuple(
            target_assignment.doubted(partition, catalogue.catalogue_version) for partition in topic.partitions
        )
        catalogue.set_topic(replace(topic, partitions=partitions))


def change_voters(catalogue: CatalogueState, command: internal_pb2.ChangeVoters) -> Result:
    """Set the target voters of `__cluster`."""
    if command.voters_version != catalogue.voters_version:
        return moved_on(
            f"the voters of the metadata group changed from version {command.voters_version} to "
            f"{catalogue.voters_version}"
        )
    voters = tuple(sorted(command.voters))
    if not voters or len(set(voters)) != len(voters) or not catalogue.nodes.keys() >= set(voters):
        return inconsistent(f"{list(voters)} cannot vote in the metadata group: each must be a member, once")
    catalogue.set_voters(voters)
    return CatalogueChange(voters_changed=True)
