"""Health, nodes and Raft groups; leadership transfers and drains."""

from contextlib import suppress
from dataclasses import asdict

from quorumlog.console.accounts import TIMEOUT, Account
from quorumlog.console.arguments import Arguments, Json, whole_number
from quorumlog.console.handlers import queues
from quorumlog.console.handlers.operating import guard_of
from quorumlog.console.monitor import MonitorSnapshot
from quorumlog.core.status import feature_level, moving_partitions
from quorumlog.errors import Retriable
from quorumlog.proto.names import is_internal
from quorumlog.tools.diagnosis.backups import last_backup_json
from quorumlog.tools.diagnosis.consumers import first_readable
from quorumlog.tools.diagnosis.partitions import Partition
from quorumlog.tools.operations.cluster import move_state, transfer_leadership

_COPIED = ("topic", "partition", "commit_index", "log_start_offset", "high_watermark", "size_bytes")
OFFSETS_SECONDS = 3.0


async def overview(account: Account, arguments: Arguments) -> Json:
    """Return the doctor's findings, the nodes, the moves in progress, and the points of the charts."""
    monitor = account.monitor
    snapshot = await (monitor.snapshot() if arguments.for_page else monitor.judged_snapshot())  # a page refreshes
    queue_count = await queues.count_listed(account)
    view = snapshot.view
    answers = snapshot.sample.examination.answers.values()
    partition_counts = {row.topic: row.partitions for row in view.topics if not is_internal(row.topic)}
    partition_counts |= snapshot.sample.examination.outline.partition_counts
    return {
        "healthy": view.verdict.severity != "PROBLEM",
        "verdict": asdict(view.verdict),
        "findings": [asdict(one) for one in snapshot.diagnoses],
        "still_checking": snapshot.seconds_until_judged > 0,
        "unknown": [
            *monitor.answers.on_nodes(snapshot.silent_nodes, "the figures"),
            *monitor.unknown_groups(snapshot),
            *monitor.unknown_lags(snapshot, snapshot.sample.groups),
        ],
        "age_seconds": snapshot.age_seconds,
        "feature_level": feature_level(answers),
        "last_backup": last_backup_json(snapshot.sample.examination),
        "counts": {
            "topics": len(partition_counts),
            "partitions": sum(partition_counts.values()),
            "groups": len(view.groups) if view.has_all_groups else None,
            "queues": queue_count,
        },
        "nodes": _nodes(snapshot),
        "moves": arguments.page(_moves(snapshot)),
        "history": list(account.monitor.points),
    }


def _moves(snapshot: MonitorSnapshot) -> list[Json]:
    answers = snapshot.sample.examination.answers.values()
    leader = max(answers, key=lambda answer: answer.cluster_leader.node_id == answer.node_id, default=None)
    if leader is None:
        return []
    staying = {node.node_id for node in leader.nodes if not node.draining}
    silent = set(snapshot.silent_nodes)
    rows = []
    for move in moving_partitions(leader):
        state = move_state(move, staying=staying, silent=silent)
        rows.append(asdict(move) | {"state": state.text, "blocked": state.is_blocked})
    return rows


def _nodes(snapshot: MonitorSnapshot) -> list[Json]:
    answers = snapshot.sample.examination.answers
    draining = {node.node_id for answer in answers.values() for node in answer.nodes if node.draining}
    return [
        {
            "node_id": row.node_id,
            "address": row.address,
            "state": row.state,
            "catching_up": row.address in answers and answers[row.address].catching_up,
            "draining": row.node_id in draining,
            "version": answers[row.address].version if row.address in answers else None,
            "leaders": row.leads,
            "replicas": row.replicas,
            "records_per_second": row.traffic.records_per_second if row.traffic else None,
            "stored_bytes": row.stored_bytes,
            "reclaimable_bytes": row.reclaimable_bytes,
            "disk_free_bytes": row.disk_free_bytes,
            "memory_bytes": row.memory_bytes,
            "cpu_percent": row.cpu_percent,
            "uptime_seconds": row.uptime_seconds,
        }
        for row in snapshot.view.nodes
    ]


async def partitions(account: Account, arguments: Arguments, name: str | None = None) -> Json:
    """Return the nodes, and the Raft state of all partitions or of one topic's. Leaderless ones come first."""
    if name is not None and await account.monitor.view() is None:
        return {"nodes": [], "partitions": arguments.page(await _own_partitions(account, name)), "unknown": []}
    snapshot = await account.monitor.snapshot()
    with_internal = not arguments.has("internal") or arguments.flag("internal")
    found = sorted(
        (
            one
            for one in snapshot.sample.partitions.values()
            if name in (None, one.latest.topic) and (with_internal or not is_internal(one.latest.topic))
        ),
        key=lambda one: (bool(one.leader), is_internal(one.latest.topic), one.latest.topic, one.latest.partition),
    )
    if name is not None and not found:
        await account.cluster.topic(name, TIMEOUT)  # raises UnknownTopic
    page = arguments.page(
        ({key: getattr(one.latest, key) for key in _COPIED} | {"found": one} for one in found), "topic"
    )
    page["items"] = [_partition(row["found"]) for row in page["items"]]
    unknown = account.monitor.answers.on_nodes(snapshot.silent_nodes, "the replicas")
    return {"nodes": _nodes(snapshot), "partitions": page, "unknown": unknown, "age_seconds": snapshot.age_seconds}


async def _own_partitions(account: Account, name: str) -> list[Json]:
    """What `describe` on the topic alone reveals."""
    topic = (await account.cluster.topic(name, TIMEOUT)).description
    starts: dict[int, int] = {}
    ends: dict[int, int] = {}
    with suppress(Retriable):  # a partition has no leader
        starts = await account.client.offsets(name, at="earliest", timeout=OFFSETS_SECONDS)
        ends = await account.client.offsets(name, at="latest", timeout=OFFSETS_SECONDS)
    unknown = dict.fromkeys(("voter", "last_index", "match_index", "replication", "out_of_sync"))
    return [
        {
            **dict.fromkeys(_COPIED),
            "topic": name,
            "partition": one.partition,
            "first_offset": starts.get(one.partition),
            "log_start_offset": starts.get(one.partition),
            "high_watermark": ends.get(one.partition),
            "leader": one.leader,
            "term": one.leader_epoch,
            "replicas": [
                {"node_id": node, "role": "leader" if node == one.leader else "follower", **unknown}
                for node in sorted(one.replicas)
            ],
        }
        for one in topic.partitions
    ]


def _partition(partition: Partition) -> Json:
    latest = partition.latest
    peers = {peer.node_id: peer for peer in latest.peers}
    replicas = []
    for node_id in sorted({*latest.voters, *latest.learners, *latest.outgoing, *partition.replicas}):
        replica = partition.replicas.get(node_id)
        peer = peers.get(node_id)
        replicas.append(
            {
                "node_id": node_id,
                "role": "unreachable" if replica is None else replica.role if replica.counting else "repair",
                "voter": node_id in latest.voters,
                "last_index": None if replica is None else replica.last_index,
                "match_index": None if peer is None else peer.match_index,
                "replication": None if peer is None else peer.state,
                "out_of_sync": None if peer is None else peer.out_of_sync,
            }
        )
    state = {"leader": partition.leader, "term": latest.leader_epoch, "replicas": replicas}
    return {name: getattr(latest, name) for name in _COPIED} | {"first_offset": first_readable(latest)} | state


async def transfer(account: Account, arguments: Arguments, name: str, partition: str) -> Json:
    """Make another replica the leader. `effects` says for how long."""
    number = whole_number("partition", partition)
    to = whole_number("to", arguments.given.get("to"), 1)
    result = await transfer_leadership(account.client, guard_of(arguments), name, number, to)
    return {"topic": name, "partition": number, "leader": to, "stays": result.value, "effects": result.notes}


async def drain(account: Account, arguments: Arguments, node: str) -> Json:
    """Start, preview or `end` a drain."""
    node_id = whole_number("node", node, 1)
    end = arguments.flag("end")
    dry_run = arguments.flag("dry_run")
    changes = await account.client.cluster.drain(node_id, end=end, validate_only=dry_run, timeout=TIMEOUT)
    return {"node_id": node_id, "dry_run": dry_run, "changes": [asdict(one) for one in changes]}
