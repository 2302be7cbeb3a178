"""`quorumlog cluster`."""

import argparse
import asyncio
import contextlib
import math
import sys

from quorumlog.aio.client import Client
from quorumlog.cli.arguments import CLIENT_ID, add_common, open_client, pair, positive_32, whole_32
from quorumlog.cli.commands.doctor import consult, describe_diagnosis
from quorumlog.cli.commands.members import add_verbs
from quorumlog.cli.commands.upgrade import add_upgrade
from quorumlog.cli.errors import CommandFailed, UsageError
from quorumlog.cli.losses import add_dry_run
from quorumlog.cli.operating import guard_of, wait_for
from quorumlog.cli.output import Progress, note, print_json, print_table
from quorumlog.cli.waiting import Waiting
from quorumlog.common.text import printable, size
from quorumlog.descriptions import ClusterStatus, MovingPartition, NodeStatus
from quorumlog.errors import QuorumlogError
from quorumlog.tools.diagnosis.folding import folded
from quorumlog.tools.operations.cluster import move_state, transfer_leadership

HANDING_OVER_SECONDS = 5.0
"""Within this time, every uninitialized node of a new cluster receives the bootstrap record."""


def cluster(parser: argparse.ArgumentParser) -> None:
    """Initialize a cluster, manage its nodes, and move partitions and leaders."""
    verbs = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)

    init = verbs.add_parser("init", help="create a cluster from uninitialized nodes; -b is the address of one")
    founders = init.add_mutually_exclusive_group(required=True)
    founders.add_argument(
        "--node",
        type=pair,
        action="append",
        metavar="ID=PEER_ADDRESS",
        help="a node's node_id and peer_address; repeat for each node",
    )
    founders.add_argument(
        "--expect",
        type=positive_32,
        metavar="NODES",
        help="wait until this many nodes are discovered through the `peers` setting of the node at -b",
    )
    init.set_defaults(run=run_init)

    status = verbs.add_parser("status", help="show the state of each node, and any problems")
    status.set_defaults(run=run_status)

    transfer = verbs.add_parser(
        "transfer",
        help="transfer the leadership of a partition to another replica",
        description="Transfer the leadership of a partition and wait for it. The node becomes the preferred "
        "leader, until the partition is transferred or reassigned again. Another replica leads only while that node "
        "is down or much slower.",
    )
    transfer.add_argument("topic", help="topic name")
    transfer.add_argument("partition", type=whole_32, help="partition number")
    transfer.add_argument("--to", type=whole_32, required=True, metavar="NODE_ID", help="the new leader")
    transfer.add_argument(
        "--temporary", action="store_true", help="keep the preferred leader, which takes over again within seconds"
    )
    add_dry_run(transfer, "show the change without making it")
    transfer.set_defaults(run=run_transfer)

    for verb in (init, status, transfer):
        add_common(verb)
    add_verbs(verbs)
    add_upgrade(verbs)


def run_init(arguments: argparse.Namespace) -> int:
    """Initialize a cluster."""
    nodes: dict[int, str] = {}
    for number, address in arguments.node or ():
        try:
            node_id = positive_32(number)
        except argparse.ArgumentTypeError:
            message = f"--node {number}={address}: {number!r} is not a node_id"
            raise UsageError(message, "write --node 1=HOST:PORT") from None
        if node_id in nodes:
            raise UsageError(f"--node {number} is given twice", "give each node a different node_id")
        nodes[node_id] = address
    status, founded_before = asyncio.run(_init(arguments, nodes or arguments.expect))
    if arguments.output == "json":
        members = [node.node_id for node in status.nodes]
        print_json({"cluster_id": status.cluster_id.hex(), "nodes": members, "founded_before": founded_before})
        return 0
    founded = "already initialized: it has" if founded_before else "initialized with"
    print(f"cluster {status.cluster_id.hex()} {founded} {len(status.nodes)} nodes\n")
    rows = [(node.node_id, node.address, node.host, node.rack, node.error or node.state) for node in status.nodes]
    print_table(("node", "address", "host", "rack", "state"), rows)
    return 0


async def _init(arguments: argparse.Namespace, nodes: dict[int, str] | int) -> tuple[ClusterStatus, bool]:
    """Return the cluster, and whether it was already initialized. That is no error, because start-up jobs rerun."""
    # Not `connect`: an uninitialized node has no metadata.
    client = Client(arguments.bootstrap, CLIENT_ID, Waiting(patient=True), arguments.tls)
    try:
        cluster_id = await client.cluster.init(nodes, timeout=arguments.timeout)
    except QuorumlogError as error:
        if error.code == "ALREADY_FOUNDED":
            with contextlib.suppress(QuorumlogError):
                return _as_meant(await _once_led(arguments, min(arguments.timeout, HANDING_OVER_SECONDS)), nodes), True
        raise
    finally:
        await client.close()
    try:
        return await _once_led(arguments, arguments.timeout), False
    except QuorumlogError as error:
        message = f"cluster {cluster_id.hex()} is initialized, but has no leader yet: {error.message}"
        raise CommandFailed(message, "see quorumlog doctor") from error


def _as_meant(status: ClusterStatus, nodes: dict[int, str] | int) -> ClusterStatus:
    """Return the status of an already initialized cluster. Raises CommandFailed if it lacks expected nodes."""
    members = [node.node_id for node in status.nodes]
    if len(members) >= nodes if isinstance(nodes, int) else nodes.keys() <= set(members):
        return status
    message = f"cluster {status.cluster_id.hex()} is already initialized, and has only the nodes {members}"
    raise CommandFailed(message, "add the others: quorumlog cluster add PEER_ADDRESS")


async def _once_led(arguments: argparse.Namespace, timeout_seconds: float) -> ClusterStatus:
    """Return the status once the cluster has committed its membership. Raises QuorumlogError."""
    client = Client(arguments.bootstrap, CLIENT_ID, tls=arguments.tls)  # no wait messages: a first election is normal
    try:
        await client.cluster.moving(timeout=timeout_seconds)  # only a leader of the metadata answers that
        return await client.cluster.status(timeout=timeout_seconds)
    finally:
        await client.close()


def run_status(arguments: argparse.Namespace) -> int:
    """Print every node's status. Text output also has the warnings of `doctor`."""
    with open_client(arguments) as client:
        status = client.cluster.status(timeout=arguments.timeout)
    if arguments.output == "json":
        print_json(status_json(status))
        return 0
    leader = f"node {status.leader}" if status.leader is not None else "no node at the moment"
    print(f"cluster {status.cluster_id.hex()}, led by {leader}\nfeature level {status.feature_level or 'unknown'}\n")
    print_table(
        (
            "node",
            "address",
            "host",
            "state",
            "version",
            "replicas",
            "leads",
            "stored",
            "disk free",
            "syncs",
            "reclaimable",
        ),
        [_row(node) for node in status.nodes],
    )
    for node in status.nodes:
        if not node.reachable:
            print(f"\nnode {node.node_id}: {printable(node.error)}")
    if status.moving:
        print(f"\nreassignments in progress{_left_to_copy(status)}:\n")
        print_table(
            ("topic", "partition", "target replicas", "leaving", "missing", "left to copy", "paused on", "state"),
            [_moving_row(one, status) for one in status.moving],
        )
    sys.stdout.flush()  # a second sample takes seconds
    for trouble in asyncio.run(_troubles(arguments)):
        print(f"\n{trouble}")
    return 0


async def _troubles(arguments: argparse.Namespace) -> list[str]:
    try:
        async with asyncio.timeout(arguments.deadline.left()):
            _, diagnoses = await consult(arguments.bootstrap, arguments.tls)
    except TimeoutError:
        return ["--timeout expired before the health check finished: run quorumlog doctor"]
    return [describe_diagnosis(diagnosis) for diagnosis in folded(diagnoses) if diagnosis.severity != "INFO"]


def _moving_row(one: MovingPartition, status: ClusterStatus) -> tuple[str | int | None, ...]:
    staying = {node.node_id for node in status.nodes if not node.draining}
    silent = {node.node_id for node in status.nodes if node.error}
    return (
        one.topic,
        one.partition,
        ",".join(map(str, one.replicas)),
        ",".join(map(str, one.leaving)),
        max(0, one.replicas_wanted - len(one.replicas)),
        None if one.left_bytes is None else size(one.left_bytes),
        ",".join(map(str, one.paused_on)),
        move_state(one, staying=staying, silent=silent).text,
    )


def _left_to_copy(status: ClusterStatus) -> str:
    if not (left_bytes := sum(one.left_bytes or 0 for one in status.moving)):
        return ""
    seconds = status.moving_seconds_left
    estimate = "" if seconds is None else f", about {math.ceil(seconds / 60)} min"
    return f" ({size(left_bytes)} left to copy{estimate})"


def _row(node: NodeStatus) -> tuple[str | int | None, ...]:
    storage = node.storage
    return (
        node.node_id,
        node.address,
        node.host,
        node.state + (", catching up" if node.catching_up else "") + (", draining" if node.draining else ""),
        node.version,
        len(node.replicas) if node.reachable else None,
        _leads(node) if node.reachable else None,
        size(storage.size_bytes) if storage else None,
        size(storage.disk_free_bytes) if storage else None,
        storage.syncs if storage else None,
        size(storage.reclaimable_bytes) if storage and storage.reclaimable_bytes is not None else None,
    )


def _leads(node: NodeStatus) -> int:
    return sum(replica.leader == node.node_id for replica in node.replicas)


def run_transfer(arguments: argparse.Namespace) -> int:
    """Move one leadership, and wait until the node leads."""
    name, progress = f"{arguments.topic}[{arguments.partition}]", Progress()
    with open_client(arguments) as client:
        if not arguments.dry_run:
            progress.show(f"transferring the leadership of {name} to node {arguments.to}")
        try:
            result = wait_for(
                client,
                transfer_leadership,
                guard_of(arguments),
                arguments.topic,
                arguments.partition,
                arguments.to,
                temporary=arguments.temporary,
            )
        finally:
            progress.clear()
    if arguments.output == "json":
        print_json(
            {
                "topic": arguments.topic,
                "partition": arguments.partition,
                "leader": arguments.to,
                "stays": result.value,
                "dry_run": arguments.dry_run,
            }
        )
    else:
        leads = "would lead" if arguments.dry_run else "leads"
        print(f"node {arguments.to} {leads} {name}")
    for text in result.notes:
        note(text)
    return 0


def status_json(status: ClusterStatus) -> dict[str, object]:
    """Return the cluster with stable keys. `leader` and what an unreachable node did not say are null."""
    return {
        "cluster_id": status.cluster_id.hex(),
        "leader": status.leader,
        "feature_level": status.feature_level,
        "nodes": [_node_json(node) for node in status.nodes],
        "moving": [
            {
                "topic": one.topic,
                "partition": one.partition,
                "replicas": list(one.replicas),
                "leaving": list(one.leaving),
                "replicas_wanted": one.replicas_wanted,
                "settled": one.settled,
                "left_bytes": one.left_bytes,
                "paused_on": list(one.paused_on),
            }
            for one in status.moving
        ],
        "moving_seconds_left": status.moving_seconds_left,
    }


def _node_json(node: NodeStatus) -> dict[str, object]:
    storage = node.storage
    return {
        "node_id": node.node_id,
        "address": node.address,
        "host": node.host,
        "rack": node.rack,
        "state": node.state,
        "catching_up": node.catching_up,
        "feature_level_max": node.feature_level_max,
        "draining": node.draining,
        "error": node.error or None,
        "version": node.version or None,
        "incarnation": node.incarnation.hex() or None,
        "leads": _leads(node),
        "storage": None
        if storage is None
        else {
            "size_bytes": storage.size_bytes,
            "disk_free_bytes": storage.disk_free_bytes,
            "reclaimable_bytes": storage.reclaimable_bytes,
            "syncs": storage.syncs,
            "synced_bytes": storage.synced_bytes,
            "uptime_seconds": storage.uptime_seconds,
            "scrubbed_seconds_ago": storage.scrubbed_seconds_ago,
            "damage_found": storage.damage_found,
            "entries_mended": storage.entries_mended,
        },
        "replicas": [
            {
                "group_id": replica.group_id,
                "topic": replica.topic,
                "partition": replica.partition,
                "role": replica.role,
                "leader_epoch": replica.leader_epoch,
                "leader": replica.leader,
                "commit_index": replica.commit_index,
                "last_index": replica.last_index,
                "last_term": replica.last_term,
                "log_start_offset": replica.log_start_offset,
                "high_watermark": replica.high_watermark,
                "log_end_offset": replica.log_end_offset,
                "size_bytes": replica.size_bytes,
                "counting": replica.counting,
                "voters": list(replica.voters),
                "learners": list(replica.learners),
                "outgoing": list(replica.outgoing),
                "wanted": list(replica.wanted),
                "damaged_entries": replica.damaged_entries,
            }
            for replica in node.replicas
        ],
    }
