"""Corrects a set-up folder's plan (plan.py) to match the members of the running cluster.

The *plan* lists the cluster's hosts and their node ids; `plan.joined` has the ids that are known to have been members.
The operator may work from an old copy of the folder, or rebuild a lost one. The hosts' installers (*bundles*) from such
a plan could reuse a node id, or leave a host out.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from quorumlog.node.config.addresses import split_address
from quorumlog.node.setup.plan import NODES_PER_HOST_MAX, PORTS, Host, Plan
from quorumlog.proto import client_pb2 as pb

REMOVED_IDS_LEVEL: Final = 13
"""Nodes that support this feature level report the ids of removed nodes."""


@dataclass(frozen=True, slots=True)
class Membership:
    """What the cluster says of itself."""

    cluster_id: str
    members: dict[int, pb.NodeInfo]
    """By node id."""
    removed: set[int]
    """The ids of former members."""
    is_current: bool
    """Whether the leader has answered. Other nodes may not know the newest members."""
    reports_removed: bool
    """False for releases before 0.7, whose `removed` is always empty."""
    answering_at: dict[int, str]
    """The address at which each member has answered, by node id."""
    certified_names: dict[int, list[str]] = field(default_factory=dict)
    """The host names and addresses in each member's certificate, by node id, if that could be read."""


def membership_in(answers: Mapping[str, pb.StatusResponse]) -> Membership | None:
    """Combine the answers of one cluster's nodes, given by address. None if no member has answered."""
    of_members = {address: one for address, one in answers.items() if one.nodes and one.state != "removed"}
    if not of_members:
        return None
    leaders = [one for one in of_members.values() if one.cluster_leader.node_id == one.node_id]
    trusted = leaders or list(of_members.values())
    removed = {node_id for one in trusted for node_id in one.removed_node_ids}
    return Membership(
        cluster_id=trusted[0].cluster_id.hex(),
        members={node.node_id: node for one in trusted for node in one.nodes if node.node_id not in removed},
        removed=removed,
        is_current=len(leaders) == 1,
        reports_removed=any(one.feature_level_max >= REMOVED_IDS_LEVEL for one in trusted),
        answering_at={one.node_id: address for address, one in of_members.items()},
    )


@dataclass(slots=True)
class Corrections:
    """How a plan differed from the cluster."""

    is_final: bool
    """False without a leader: then the plan may still lack members, or list removed ones."""
    notes: list[str] = field(default_factory=list)
    """For the operator."""
    misnumbered: list[Host] = field(default_factory=list)
    """The hosts that had yet to join, with a node id that the cluster has already used. Their bundles are invalid."""
    dropped: list[Host] = field(default_factory=list)
    """The hosts that have no node any more."""


def correct(plan: Plan, cluster: Membership) -> Corrections:
    """Make the plan list each member at its real host, and no former member. Nodes that have yet to join stay."""
    corrections = Corrections(is_final=cluster.is_current)
    was_behind = plan.last_node_id < max(cluster.members)
    plan.last_node_id = max(plan.last_node_id, *cluster.members, *cluster.removed)
    node_counts = {host.name: len(host.node_ids) for host in plan.hosts}
    # Take wrong node ids off the hosts, add the missing members, and then give new ids where they are needed.
    to_renumber = []
    for host in plan.hosts:
        needs_new_ids = _remove_wrong_ids(plan, host, cluster, corrections)
        if needs_new_ids:
            to_renumber.append(host)
    for member in cluster.members.values():
        is_planned = any(member.node_id in host.node_ids for host in plan.hosts)
        # A node that has joined but is no longer in the plan was probably removed, and a follower may not know that
        # yet. So only the leader's answer brings it back.
        if not is_planned and (cluster.is_current or member.node_id not in plan.joined):
            _add_missing_member(plan, member, cluster, corrections)
    for host in to_renumber:
        plan.fill(host, 0 if host.leaving else node_counts[host.name])
    # Drop the hosts without nodes, and copy what the cluster knows of the others.
    corrections.dropped = [host for host in plan.hosts if not host.node_ids]
    plan.hosts = [host for host in plan.hosts if host.node_ids]
    for host in plan.staying:
        _keep_names_and_rack(plan, host, cluster, corrections)
    plan.joined = sorted({*plan.joined, *cluster.members})
    if was_behind and not cluster.reports_removed:
        corrections.notes.append(
            f"warning: nodes before release 0.7 do not report removed ids. If the cluster ever had a node above "
            f"{plan.last_node_id}, put its id into cluster.json as last_node_id before you add a host"
        )
    return corrections


def _remove_wrong_ids(plan: Plan, host: Host, cluster: Membership, corrections: Corrections) -> bool:
    """Remove from `host` each node that the cluster has removed, or that really runs on another host.

    Returns whether the host needs new node ids: one of its nodes has yet to join, and a member elsewhere has its id.
    """
    needs_ids = False
    for node_id in host.node_ids:
        member = cluster.members.get(node_id)
        has_joined = node_id in plan.joined
        if member is not None and not _runs_on(host, member, cluster):
            corrections.notes.append(f"node {node_id} is at {member.address}, not on {host.name}")
            needs_ids |= not has_joined
        # A former member that the leader does not list was removed, even if the cluster does not report removed ids.
        elif member is None and (node_id in cluster.removed or (has_joined and cluster.is_current)):
            corrections.notes.append(f"the cluster has removed node {node_id}, so {host.name} no longer has it")
        else:
            continue
        host.vacate(node_id)
        # The bundle of a host that has yet to join still has this id, so it must not be run.
        if not (has_joined or host.leaving or host in corrections.misnumbered):
            corrections.misnumbered.append(host)
    return needs_ids


def _runs_on(host: Host, member: pb.NodeInfo, cluster: Membership) -> bool:
    # An operator may have made a node advertise another name, so the address at which it has answered counts too.
    answering_at = cluster.answering_at.get(member.node_id)
    seen_on = member.host if answering_at is None else _host_of(answering_at)
    return not {_host_of(member.address), seen_on}.isdisjoint(host.names)


def _add_missing_member(plan: Plan, member: pb.NodeInfo, cluster: Membership, corrections: Corrections) -> None:
    """Add a member that the plan lacks. Its slot (its position on its host) follows from its client port."""
    name = _host_of(member.address)
    _, port = split_address(member.address, name="client_advertised")
    slot = port - PORTS["client"]
    host = plan.find(name) or Host(name)
    # The member cannot be placed if its port belongs to no slot, or if another member has that slot.
    if not 0 <= slot < NODES_PER_HOST_MAX or host.node_in(slot) in cluster.members:
        corrections.notes.append(
            f"warning: node {member.node_id} at {member.address} has other ports than a bundle would give it, so it "
            "gets no bundle: renew its certificate with `quorumlog cert`"
        )
        return
    if host not in plan.hosts:
        plan.hosts.append(host)
    host.place(member.node_id, slot)
    corrections.notes.append(f"node {member.node_id} on {host.name} is a member, and was missing from the folder")
    if member.node_id not in cluster.certified_names:
        corrections.notes.append(
            f"warning: node {member.node_id} does not answer. If {host.name} has further names, give them again"
        )


def _keep_names_and_rack(plan: Plan, host: Host, cluster: Membership, corrections: Corrections) -> None:
    """Copy a running host's further names and its rack into the plan, so that a new bundle does not drop them."""
    for member in (cluster.members[node_id] for node_id in host.node_ids if node_id in cluster.members):
        for name in cluster.certified_names.get(member.node_id, ()):
            if plan.find(name) is None:
                host.aliases.append(name)
                corrections.notes.append(f"{host.name} also has the name {name} in its certificate")
        host.rack = host.rack or member.rack
        if member.rack and member.rack != host.rack:
            corrections.notes.append(
                f"warning: node {member.node_id} runs in rack {member.rack}, but its bundle says {host.rack}. If the "
                f"bundle is wrong, name the host as {host.name}@{member.rack}"
            )


def _host_of(address: str) -> str:
    return address.rpartition(":")[0].strip("[]").lower()
