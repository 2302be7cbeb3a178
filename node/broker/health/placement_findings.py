"""Health findings about reassignments and drains."""

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final

from quorumlog.common.findings import finding, nodes_named
from quorumlog.common.text import first_few
from quorumlog.node.metadata.placing import reassigning
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.metadata.topics import CLUSTER_TOPIC, Partition, PlacedReplica, Topic
from quorumlog.proto import client_pb2
from quorumlog.proto.names import internal_last

VOTERS_SAFE: Final = 3
"""With this many voters, the metadata Raft group survives the loss of one."""

WAIT: Final = "no action needed unless another problem blocks it: quorumlog cluster status shows the progress"
THEN_ADDED: Final = (
    "(quorumlog cluster add), and replicas are added automatically; or lower the replica count: quorumlog cluster "
    "reassign"
)
GO_ON_EMPTY: Final = (
    "restart empty: move it to another node with quorumlog cluster reassign --no-wait, then run quorumlog cluster "
    "recover"
)
IN_DOUBT: Final = f"unconfirmed since {CLUSTER_TOPIC} was recovered"

Found = tuple[Topic, Partition, int]


def placement_findings(
    catalogue: CatalogueState,
    is_alive: Callable[[int], bool],
    full: Collection[int] = (),
    stalled: Collection[int] = (),
) -> Iterator[client_pb2.Finding]:
    """Findings from the cluster metadata, which all up-to-date nodes report alike.

    Args:
        catalogue: has the target assignments.
        is_alive: whether a node was heard from recently.
        full: nodes that get no replicas, because their disks are full.
        stalled: nodes that store no entries. Only the leader of `__cluster` knows and reports them.
    """
    moving = list(reassigning.moving(catalogue))
    silent = {one for one in catalogue.nodes if not is_alive(one)}
    yield from _draining(catalogue, moving, silent, full)
    yield from _single_voter(catalogue)
    yield from _shared_hosts(catalogue)
    yield from _lost(catalogue, moving)
    stranded = [one for one in moving if _is_stranded(catalogue, one[1])]
    yield from _stranded(stranded)
    yield from _out_of_reach(catalogue, silent)
    if in_doubt := [one for one in moving if one[1].in_doubt]:
        yield finding(
            client_pb2.WARNING,
            "ASSIGNMENTS_UNCONFIRMED",
            "placement",
            f"assignments {IN_DOUBT}: {_names(in_doubt)}; any node may have the only copy, so drains cannot finish and "
            "no node can be removed",
            "recover the partitions that have no leader (quorumlog cluster recover) or delete their topics, and drain "
            "the nodes that are permanently lost; the others are confirmed automatically",
        )
    under_way = [one for one in moving if one[1].placement_version > 0 and not one[1].settled]
    for node_id in sorted({node_id for _, partition, _ in under_way for node_id in partition.replicas}):
        if not is_alive(node_id):
            waiting = [one for one in under_way if node_id in one[1].replicas]
            yield finding(
                client_pb2.WARNING,
                "REASSIGNMENT_BLOCKED",
                node_id,
                f"unreachable, which blocks the reassignment of {_names(waiting)}",
                f"start node {node_id} again, or choose other nodes: quorumlog cluster reassign",
            )
    for node_id in sorted(set(stalled) - silent):
        waiting = [one for one in under_way if node_id in one[1].replicas]
        held_up = f", and it blocks the reassignment of {_names(waiting)}" if waiting else ""
        yield finding(
            client_pb2.WARNING,
            "NODE_STALLED",
            node_id,
            f"reachable, but its replica of {CLUSTER_TOPIC} has been stalled for a minute: it gets no new "
            f"replicas{held_up}",
            "wait if it has just restarted; if this persists, check its disk for hanging syncs (dmesg, smartctl), or "
            "drain it",
        )
    going_on = [one for one in under_way if {*silent, *stalled}.isdisjoint(one[1].replicas) and not one[1].in_doubt]
    if arriving := [one for one in going_on if one not in stranded]:
        yield finding(
            client_pb2.INFO, "REASSIGNMENT_RUNNING", "placement", f"reassignment in progress: {_names(arriving)}", WAIT
        )
    missing = [one for one in moving if len(one[1].placed) < one[2] and one[1].settled and one not in going_on]
    yield from _too_few_replicas(catalogue, missing, silent, full)


def _too_few_replicas(
    catalogue: CatalogueState, missing: Sequence[Found], silent: set[int], full: Collection[int]
) -> Iterator[client_pb2.Finding]:
    """Report the partitions that lack a replica, with the advice that suits each."""
    by_fix: dict[str, list[Found]] = {}
    for topic, partition, wanted in missing:
        others = catalogue.nodes.keys() - catalogue.draining - set(partition.replicas)
        if others - silent - set(full):
            fix = (
                "no action needed unless another problem blocks it: replicas are added a few at a time, and quorumlog "
                "cluster status shows the progress"
            )
        elif others & silent:
            fix = f"bring nodes back, or add one {THEN_ADDED}"
        elif others:
            fix = f"free disk space, or add a node {THEN_ADDED}"
        else:
            fix = f"add a node {THEN_ADDED}"
        by_fix.setdefault(fix, []).append((topic, partition, wanted))
    for fix, found in by_fix.items():
        message = f"fewer replicas than the replication factor: {_names(found)}"
        yield finding(client_pb2.WARNING, "TOO_FEW_REPLICAS", "placement", message, fix)


def _shared_hosts(catalogue: CatalogueState) -> Iterator[client_pb2.Finding]:
    hosts = {node_id: node.host or node_id for node_id, node in catalogue.nodes.items()}
    usable = len({host for node_id, host in hosts.items() if node_id not in catalogue.draining})
    if usable in (1, len(hosts)):
        return
    shared = [
        (topic, partition, len(partition.replicas))
        for _, topic in sorted(catalogue.topics.items())
        for partition in topic.partitions
        if len({hosts.get(one, one) for one in partition.replicas}) < min(usable, len(partition.replicas))
    ]
    if shared:
        yield finding(
            client_pb2.WARNING,
            "REPLICAS_SHARE_HOST",
            "placement",
            f"replicas share a host although another host has none: {_names(shared)}",
            "spread them with quorumlog cluster reassign --balance",
        )


def _draining(
    catalogue: CatalogueState, moving: Sequence[Found], down: Collection[int], full: Collection[int]
) -> Iterator[client_pb2.Finding]:
    if not catalogue.draining:
        return
    healing = reassigning.heal(catalogue, unfit := {*down, *full})
    for node_id in sorted(catalogue.draining):
        if stuck := list(reassigning.without_room(catalogue, node_id, healing, unfit)):
            yield finding(
                client_pb2.WARNING,
                "DRAIN_NO_CAPACITY",
                node_id,
                f"being drained, and no other node that is up has room for {_names(stuck)}",
                "add a node (quorumlog cluster add), start those that are down, or free space on full disks; or end "
                f"the drain: quorumlog cluster drain {node_id} --end",
            )
            continue
        left = [one for one in moving if one[1].may_be_on(node_id)]
        votes = node_id in catalogue.voters
        if votes and not left and reassigning.voters(catalogue, catalogue.voters, node_id, down) is None:
            yield finding(
                client_pb2.WARNING,
                "DRAIN_NO_VOTER",
                node_id,
                "being drained, and no other node that is up can take its vote in the metadata group",
                "add a node (quorumlog cluster add), start those that are down, or drain them if they are gone",
            )
            continue
        if left or votes:
            code = "NODE_DRAINING"
            what = _names(left) if left else "its vote in the metadata group"
            message = f"being drained; still on it: {what}"
            fix = f"first resolve the assignments {IN_DOUBT}" if any(one[1].in_doubt for one in left) else WAIT
        else:
            code = "NODE_DRAINED"
            message = "drained, and empty"
            fix = f"remove it with quorumlog cluster remove {node_id}, or return it to service with "
            fix += f"quorumlog cluster drain {node_id} --end"
        yield finding(client_pb2.INFO, code, node_id, message, fix)


def _single_voter(catalogue: CatalogueState) -> Iterator[client_pb2.Finding]:
    """Report that the metadata Raft group has one voter, because fewer than three nodes are undrained."""
    if catalogue.draining and len(catalogue.voters) == 1 and len(catalogue.nodes) >= VOTERS_SAFE:
        yield finding(
            client_pb2.WARNING,
            "SINGLE_METADATA_VOTER",
            catalogue.voters[0],
            "the only voter in the metadata group, because other nodes are drained: if it goes down, topics, nodes "
            "and assignments cannot change",
            "add a node (quorumlog cluster add), or end a drain: quorumlog cluster drain "
            f"{min(catalogue.draining)} --end",
        )


def _lost(catalogue: CatalogueState, moving: Sequence[Found]) -> Iterator[client_pb2.Finding]:
    """Report partitions that have no replica on any node's current data folder."""
    for node_id, node in sorted(catalogue.nodes.items()):
        lost = [one for one in moving if _are_wiped(catalogue, one[1].placed) and one[1].placed[0].node_id == node_id]
        if lost:
            yield finding(
                client_pb2.PROBLEM,
                "ONLY_REPLICA_LOST",
                node_id,
                f"the only replica of {_names(lost)} was on it before it lost its data folder and was admitted as "
                f"incarnation {node.incarnation.hex()}",
                "if its former database is in quarantine/: quorumlog cluster recover TOPIC PARTITION --from "
                f"{node_id} --quarantine; otherwise delete the topic if its records are not needed, or let the "
                f"partition {GO_ON_EMPTY}",
            )


def _are_wiped(catalogue: CatalogueState, replicas: Sequence[PlacedReplica]) -> bool:
    return all(one.is_wiped(catalogue.nodes) for one in replicas)


def _is_stranded(catalogue: CatalogueState, partition: Partition) -> bool:
    """Whether all source replicas of a move were wiped. A partition that is `in_doubt` may have copies anywhere."""
    if not partition.leaving or partition.in_doubt or _are_wiped(catalogue, partition.placed):
        return False
    return _are_wiped(catalogue, partition.voted or partition.leaving)  # `voted` is empty if it never settled


def _stranded(stranded: Sequence[Found]) -> Iterator[client_pb2.Finding]:
    for node_id in sorted({one[1].leaving[0].node_id for one in stranded}):
        waiting = [one for one in stranded if one[1].leaving[0].node_id == node_id]
        yield finding(
            client_pb2.PROBLEM,
            "REASSIGNMENT_NO_SOURCE",
            node_id,
            f"it has lost its data folder, and no replica is left to move from: {_names(waiting)}",
            "if not done yet, recover from the records copied so far (possibly none): quorumlog cluster recover TOPIC "
            f"PARTITION; if its former database is in quarantine/, add --from {node_id} --quarantine",
        )


def _out_of_reach(catalogue: CatalogueState, silent: set[int]) -> Iterator[client_pb2.Finding]:
    """Partitions with all replicas on silent nodes: no replica is left to tell that they have no leader."""
    if not silent:
        return
    away: list[tuple[Topic, Partition]] = []
    holders: set[int] = set()
    for topic in catalogue.topics.values():
        for partition in topic.partitions:
            if not partition.in_doubt and partition.holders <= silent:
                away.append((topic, partition))
                holders |= partition.holders
    if away:
        nodes = nodes_named(holders)
        yield finding(
            client_pb2.PROBLEM,
            "ALL_REPLICAS_UNREACHABLE",
            holders,
            f"unreachable, and no other node has a replica of {_names(away)}",
            f"start {nodes} again, or check the network; only if permanently lost: delete the topic, or let the "
            f"partition {GO_ON_EMPTY}",
        )


def _names(found: Sequence[Found | tuple[Topic, Partition]]) -> str:
    names = [f"{one[0].name} partition {one[1].partition}" for one in found]
    return first_few(internal_last(names))
