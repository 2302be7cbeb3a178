"""`quorumlog cluster add`, `remove`, `drain` and `reassign`: change membership and replica placement.

Each prints its plan, submits it, and waits until it is done, because a script's next step relies on that. The cluster
finishes submitted moves even if the command is interrupted. `reassign` submits only a few at a time.
"""

import argparse
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from quorumlog.cli.arguments import add_common, open_client, positive_32, whole_32
from quorumlog.cli.errors import CommandFailed, UsageError
from quorumlog.cli.losses import add_dry_run
from quorumlog.cli.output import Progress, note, note_ignored, print_json, print_table
from quorumlog.cli.plans import Placements, read_plan
from quorumlog.cli.third_replicas import third_replicas
from quorumlog.cli.waiting import PATIENCE_SECONDS, Waiting
from quorumlog.common.findings import nodes_named
from quorumlog.common.paths import path_argument
from quorumlog.common.text import first_few, printable, size
from quorumlog.descriptions import MovingPartition, PlacementChange, Recovery
from quorumlog.errors import NotYetAvailable, QuorumlogError
from quorumlog.records import TopicPartition
from quorumlog.sync import Client
from quorumlog.util.clock import monotonic, sleep
from quorumlog.waiting import Wait

POLL_SECONDS = 0.25
LAST_LOOK_SECONDS = 1.0
"""The minimum timeout of a poll near the deadline. With no time at all, a healthy node would seem not to answer."""
STALLED_SECONDS = 10.0
"""A wait is reported as stalled after this long without progress."""
AT_ONCE = 8
"""Partitions that `reassign` moves at the same time: each copies all its data."""
INTERNAL_CONTENTS = {
    "__cluster": "topics, nodes and placements",
    "__groups": "consumer groups and their offsets",
    "__transactions": "transactions",
}
"""Describes the contents of the internal topics that have no records."""


def add_verbs(verbs: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add these subcommands to `cluster`."""
    add = verbs.add_parser("add", help="add an uninitialized node, and wait until it is ready")
    add.add_argument("address", metavar="PEER_ADDRESS", help="the node's peer_address, HOST:PORT")
    add.set_defaults(run=run_add)

    remove = verbs.add_parser("remove", help="permanently remove a drained node")
    remove.add_argument("node", type=positive_32, metavar="NODE_ID", help="the node's id")
    remove.set_defaults(run=run_remove)

    drain = verbs.add_parser(
        "drain",
        help="move all replicas off a node, and wait until it is empty",
        description="Move all replicas off a node, and wait until it is empty. The node gets no new replicas "
        "until the drain is ended with --end. The drain continues if this command is interrupted.",
    )
    drain.add_argument("node", type=positive_32, metavar="NODE_ID", help="the node's id")
    drain.add_argument("--end", action="store_true", help="end the drain, so the node can get replicas again")
    drain.set_defaults(run=run_drain)

    reassign = verbs.add_parser(
        "reassign",
        help="move partitions to other nodes, and wait for the moves",
        description="Move partitions to other nodes, and wait for the moves. Name one partition, give a plan file "
        "(as --dry-run --output json prints it), or use --balance or --third-replica.",
    )
    reassign.add_argument("topic", nargs="?", help="topic name")
    reassign.add_argument("partition", nargs="?", type=whole_32, help="partition number")
    reassign.add_argument("--to", type=_nodes, metavar="NODE_ID,...", help="the new replicas, preferred leader first")
    reassign.add_argument(
        "--file", type=path_argument, metavar="PLAN.json", help="move the partitions listed in this file"
    )
    reassign.add_argument(
        "--balance", action="store_true", help="spread each topic, and then the bytes, evenly over the nodes"
    )
    reassign.add_argument(
        "--cancel",
        action="store_true",
        help="put a moving partition back on its previous nodes, and delete what was copied",
    )
    reassign.add_argument(
        "--third-replica", action="store_true", help="add one to each partition that has two, in the topic or in all"
    )
    reassign.add_argument(
        "--at-once", type=positive_32, default=AT_ONCE, metavar="COUNT", help=f"concurrent moves (default {AT_ONCE})"
    )
    reassign.set_defaults(run=run_reassign)

    recover = verbs.add_parser(
        "recover",
        help="restart a partition that lost its majority from one replica; may lose records",
        description="Restart a partition from the data of one replica. Use this when a majority of its replicas is "
        "permanently down or has lost durable state. Without --accept-loss nothing changes, and the output shows "
        "the first offset that may be lost.",
    )
    recover.add_argument("topic", nargs="?", help="topic name, or an internal topic such as __cluster")
    recover.add_argument("partition", nargs="?", type=whole_32, help="partition number")
    recover.add_argument("--all", action="store_true", help="all partitions without a majority, __cluster first")
    recover.add_argument(
        "--from", dest="from_node", type=positive_32, metavar="NODE_ID", help="use this node's replica"
    )
    recover.add_argument(
        "--quarantine",
        nargs="?",
        const=True,
        default=False,
        metavar="FOLDER",
        help="with --from: use the node's quarantined replica; name the folder if there are several",
    )
    mode = recover.add_mutually_exclusive_group()
    mode.add_argument("--accept-loss", action="store_true", help="recover, accepting that records may be lost")
    add_dry_run(mode, "only show what may be lost (the default)")
    recover.set_defaults(run=run_recover)
    add_common(recover)

    for verb in (add, remove, drain, reassign):
        add_dry_run(verb, "show the change without making it")
        if verb is not remove:
            verb.add_argument("--no-wait", action="store_true", help="return as soon as the change is accepted")
        add_common(verb, waits=verb is not remove)


def run_add(arguments: argparse.Namespace) -> int:
    """Add a node to the cluster."""
    with open_client(arguments) as client:
        node = client.cluster.add(arguments.address, validate_only=arguments.dry_run, timeout=arguments.timeout)
        if not arguments.dry_run and not arguments.no_wait:
            _wait(partial(_serves, client, node.node_id), arguments, "check that the node is running, and see its log")
    if arguments.output == "json":
        print_json({"node_id": node.node_id, "address": node.address, "host": node.host, "rack": node.rack or None})
    else:
        done = "would be a member" if arguments.dry_run else "is a member"  # perhaps it was one before
        print(
            f"node {node.node_id} at {printable(node.address)} {done}; "
            "to give it replicas: quorumlog cluster reassign --balance"
        )
    return 0


def _serves(client: Client, node_id: int, timeout: float) -> str:
    """Describe why the node is not serving yet; empty once it is."""
    status = client.cluster.status(timeout=timeout)
    found = next((node for node in status.nodes if node.node_id == node_id), None)
    if found is None:
        return f"node {node_id} is not in the cluster metadata yet"
    return "" if found.state in ("member", "repair") else f"node {node_id}: {found.state}"


def run_remove(arguments: argparse.Namespace) -> int:
    """Remove a node from the cluster."""
    with open_client(arguments) as client:
        client.cluster.remove(arguments.node, validate_only=arguments.dry_run, timeout=arguments.timeout)
    if arguments.output == "json":
        print_json({"node_id": arguments.node, "removed": not arguments.dry_run})
    elif arguments.dry_run:
        print(f"node {arguments.node} can be removed; nothing was done")
    else:
        print(f"node {arguments.node} was removed; you can stop its process")
    return 0


def run_recover(arguments: argparse.Namespace) -> int:
    """Report what may be lost or, with --accept-loss, recover from one replica."""
    if arguments.all:
        return _recover_all(arguments)
    if arguments.partition is None:
        raise UsageError("no partition to recover was given", "write: recover TOPIC PARTITION, or recover --all")
    with open_client(arguments) as client:
        told = client.cluster.recover(
            arguments.topic,
            arguments.partition,
            from_node=arguments.from_node,
            from_quarantine=arguments.quarantine,
            accept_loss=arguments.accept_loss,
            timeout=arguments.timeout,
        )
    name = f"{told.topic}[{told.partition}]"
    if arguments.output == "json":
        print_json(_recovery_json(told, arguments))
        return 0
    recovered = "was recovered" if arguments.accept_loss else "would be recovered"
    folder = f"{printable(told.from_folder)} of " if told.from_folder else ""
    print(f"{name} {recovered} from {folder}node {told.from_node}, whose log ends at index {told.last_index}")
    if told.topic in INTERNAL_CONTENTS:
        print(f"changes of {INTERNAL_CONTENTS[told.topic]} after that may be lost")
    else:
        print(
            f"records from offset {told.first_offset_in_doubt} on may be lost, or be present although they were never "
            "acknowledged"
        )
    if told.damaged_entries:
        print(
            f"earlier batches are damaged on that node ({told.damaged_entries} are known): their records are lost as "
            "well, unless another replica that has them comes back"
        )
    if arguments.accept_loss:
        print(f"keep node {told.from_node} up until other replicas have joined it, or they will keep their old data")
    else:
        print("nothing was done; add --accept-loss to recover")
    return 0


def _recover_all(arguments: argparse.Namespace) -> int:
    if arguments.topic is not None or arguments.from_node is not None or arguments.quarantine:
        raise UsageError("--all finds the partitions and their replicas itself", "give it alone, or name one partition")
    with open_client(arguments) as client:
        outcomes = client.cluster.recover_all(accept_loss=arguments.accept_loss, timeout=arguments.timeout)
    told = [one for one in outcomes.values() if isinstance(one, Recovery)]
    failed = {place: one for place, one in outcomes.items() if isinstance(one, QuorumlogError)}
    if arguments.output == "json":
        print_json(
            {
                "partitions": [_recovery_json(one, arguments) for one in told],
                "failed": [
                    {"topic": place.topic, "partition": place.partition, "message": error.message, "hint": error.hint}
                    for place, error in failed.items()
                ],
            }
        )
    elif told:
        _print_recoveries(told, arguments)
    elif not failed:
        print("nothing to recover: every partition has a majority of its replicas")
    if failed:
        failure = CommandFailed(f"recovery failed for {len(failed)} of {len(outcomes)} partitions")
        for place, error in failed.items():
            failure.add_note(f"{place}: {error}")
        raise failure
    return 0


def _print_recoveries(told: Sequence[Recovery], arguments: argparse.Namespace) -> None:
    def loss(one: Recovery) -> str:
        if one.topic in INTERNAL_CONTENTS:
            return f"later changes of {INTERNAL_CONTENTS[one.topic]}"
        damaged = f", and damaged batches before ({one.damaged_entries} are known)" if one.damaged_entries else ""
        return f"records from offset {one.first_offset_in_doubt} on{damaged}"

    print_table(
        ("topic", "partition", "from node", "last index", "may be lost"),
        [(one.topic, one.partition, one.from_node, one.last_index, loss(one)) for one in told],
    )
    print("from these offsets on, records may also be present although they were never acknowledged")
    if arguments.accept_loss:
        print("recovered; keep these nodes up until other replicas have joined them, or those will keep their old data")
    else:
        print("nothing was done; add --accept-loss to recover")


def _recovery_json(told: Recovery, arguments: argparse.Namespace) -> dict[str, object]:
    return {
        "topic": told.topic,
        "partition": told.partition,
        "from_node": told.from_node,
        "from_folder": told.from_folder,
        "last_index": told.last_index,
        "first_offset_in_doubt": told.first_offset_in_doubt,
        "damaged_entries": told.damaged_entries,
        "recovered": arguments.accept_loss,
    }


def run_drain(arguments: argparse.Namespace) -> int:
    """Move all replicas off a node, or stop draining it."""
    node_id = arguments.node
    with open_client(arguments) as client:
        changes = client.cluster.drain(
            node_id, end=arguments.end, validate_only=arguments.dry_run, timeout=arguments.timeout
        )
        waits = not (arguments.dry_run or arguments.no_wait or arguments.end)
        if waits:
            _wait_for_moves(client, lambda one: node_id in (*one.replicas, *one.leaving), arguments)
            nodes = client.cluster.status(timeout=arguments.timeout).nodes
            if any(node.node_id == node_id and not node.draining for node in nodes):
                raise CommandFailed(
                    f"the drain of node {node_id} was ended by another command", "it may still hold replicas"
                )
    if arguments.output == "json":
        print_json({"node_id": node_id, "draining": not arguments.end, **_report(changes, arguments, waits)})
        return 0
    if arguments.end:
        print(f"node {node_id} {'would be' if arguments.dry_run else 'is'} eligible for replicas again")
        return 0
    _print_changes(changes)
    if waits:
        print(f"node {node_id} is empty; remove it with quorumlog cluster remove {node_id}")
    elif not arguments.dry_run:
        print(f"node {node_id} is being drained; see quorumlog cluster status")
    return 0


def run_reassign(arguments: argparse.Namespace) -> int:
    """Move partitions."""
    placements = _placements(arguments)
    begun: list[PlacementChange] = []
    waited = not (arguments.dry_run or arguments.no_wait)
    if arguments.no_wait and arguments.at_once != AT_ONCE:
        note_ignored("--at-once", "with --no-wait, which starts all moves")
    with open_client(arguments) as client:
        if arguments.third_replica:
            placements = _with_third_replicas(client, arguments)
        if arguments.cancel:
            placements = _cancellation(client, arguments)
        if placements is None:
            begin = _balancing(client, arguments)
        else:
            begin = _slices(client, placements, arguments)
        while slice_ := begin():
            begun.extend(slice_)
            if not waited:
                break
            _wait_until_moved(client, {(change.topic, change.partition) for change in slice_}, arguments)
        # A cancelled move may be followed by another at once, if its source is being drained.
        if waited and placements and not arguments.cancel:
            _wait_until_moved(client, set(placements), arguments)  # some may have been moving already
            if elsewhere := client.cluster.reassign(placements, validate_only=True, timeout=arguments.timeout):
                one = elsewhere[0]
                raise CommandFailed(
                    f"{one.topic}[{one.partition}] ended up on nodes {_listed(one.before)}, not on "
                    f"{_listed(one.after)}",
                    "a node was wiped during the move, or another move was requested; run the command again",
                )
    changes = _in_sum(begun)
    if arguments.output == "json":
        print_json(_report(changes, arguments, waited))
        return 0
    _print_changes(changes)
    if not changes:
        print("nothing to move")
    elif waited and arguments.cancel:
        print("the move is cancelled")
    elif waited:
        print(f"{len(changes)} partition{'s' * (len(changes) != 1)} moved")
    elif not arguments.dry_run:
        print("the reassignment has started; see quorumlog cluster status")
    return 0


def _in_sum(changes: Sequence[PlacementChange]) -> list[PlacementChange]:
    """Merge each partition's changes into one, because balancing may move it in several steps."""
    first = {(one.topic, one.partition): one for one in reversed(changes)}
    last = {(one.topic, one.partition): one for one in changes}
    return [replace(one, before=first[place].before) for place, one in last.items() if one.after != first[place].before]


def _balancing(client: Client, arguments: argparse.Namespace) -> Callable[[], Sequence[PlacementChange]]:
    """Return a function that starts the next few balancing moves, or all if the command does not wait."""
    whole = arguments.dry_run or arguments.no_wait
    balance = partial(
        client.cluster.balance,
        partitions_max=None if whole else arguments.at_once,
        validate_only=arguments.dry_run,
        timeout=arguments.timeout,
    )

    def begin() -> Sequence[PlacementChange]:
        if (begun := balance()) or whole:
            return begun
        # Moves that were already running were left alone. Wait for them last, because they may never finish.
        _wait_for_moves(client, lambda one: not one.settled, arguments)
        return balance()

    return begin


def _slices(
    client: Client, placements: Placements, arguments: argparse.Namespace
) -> Callable[[], Sequence[PlacementChange]]:
    """Return a function that starts the next few of `placements`, or all if the command does not wait."""
    whole = client.cluster.reassign(placements, validate_only=True, timeout=arguments.timeout) if placements else ()
    rest = [TopicPartition(change.topic, change.partition) for change in whole]

    def begin() -> Sequence[PlacementChange]:
        if arguments.dry_run or not rest:
            return whole if arguments.dry_run else ()
        count = len(rest) if arguments.no_wait else arguments.at_once
        some = {one: placements[one] for one in rest[:count]}
        del rest[:count]
        begun = client.cluster.reassign(some, timeout=arguments.timeout)
        # After a lost response, the retry finds nothing to change. Report the planned moves then.
        return begun or [change for change in whole if TopicPartition(change.topic, change.partition) in some]

    return begin


def _placements(arguments: argparse.Namespace) -> Placements | None:
    """Return the requested replicas of each partition, or None if they depend on the cluster's state."""
    if arguments.cancel:
        others = arguments.to or arguments.file is not None or arguments.balance or arguments.third_replica
        if arguments.partition is None or others:
            raise UsageError("--cancel takes one partition, and no nodes", "write: reassign TOPIC PARTITION --cancel")
        return None
    names_partition = arguments.partition is not None or (arguments.topic and not arguments.third_replica)
    given = {
        "TOPIC PARTITION --to NODE_ID,...": bool(arguments.to or names_partition),
        "--file PLAN.json": arguments.file is not None,
        "--balance": arguments.balance,
        "--third-replica [TOPIC]": arguments.third_replica,
    }
    if sum(given.values()) != 1:
        raise UsageError("choose exactly one way to select partitions", f"give one of: {'; '.join(given)}")
    if arguments.balance or arguments.third_replica:
        return None
    if arguments.file is not None:
        return read_plan(arguments.file)
    if arguments.topic is None or arguments.partition is None or not arguments.to:
        raise UsageError(
            "moving one partition needs TOPIC, PARTITION and --to", "write: reassign TOPIC PARTITION --to 1,2,3"
        )
    return {TopicPartition(arguments.topic, arguments.partition): arguments.to}


def _with_third_replicas(client: Client, arguments: argparse.Namespace) -> Placements:
    if arguments.topic is not None:
        client.topics.describe(arguments.topic, timeout=arguments.timeout)  # raises if it does not exist
    topics = client.topics.list(timeout=arguments.timeout)
    check = partial(client.cluster.reassign, validate_only=True, timeout=arguments.timeout)
    return third_replicas(topics, client.cluster.status(timeout=arguments.timeout), arguments.topic, check)


def _cancellation(client: Client, arguments: argparse.Namespace) -> Placements:
    """Return the placement that cancels the move of the named partition."""
    named = TopicPartition(arguments.topic, arguments.partition)
    name = printable(f"{named.topic}[{named.partition}]")
    moving = client.cluster.moving(timeout=arguments.timeout)
    move = next((one for one in moving if TopicPartition(one.topic, one.partition) == named and not one.settled), None)
    if move is None:
        raise CommandFailed(f"{name} is not being moved", "quorumlog cluster status lists the moves")
    if not move.before:
        raise CommandFailed(f"the previous nodes of {name} are not known", "name them with --to")
    if len(move.before) < move.replicas_wanted:
        note(
            f"warning: cancelling lowers the replication factor of {name} from {move.replicas_wanted} to "
            f"{len(move.before)}; to raise it again, name more nodes with --to"
        )
    return {named: move.before}


def _nodes(text: str) -> tuple[int, ...]:
    return tuple(positive_32(number) for number in text.split(","))


# ------------------------------------------------------------------------------------------------------------- waiting


def _wait(what_is_left: Callable[[float], str], arguments: argparse.Namespace, hint: str = "") -> None:
    """Poll `what_is_left(timeout)` and show its result, until that is empty. Transient errors are reported and retried.
    `hint` replaces the advice about slow moves.

    Raises:
        CommandFailed: `--timeout` was given, and has expired.
    """
    progress, say = Progress(), Waiting()
    before, since = "", monotonic()
    try:
        while True:
            try:
                left = what_is_left(max(arguments.deadline.remaining(arguments.timeout), LAST_LOOK_SECONDS))
            except QuorumlogError as error:
                if not error.retriable:
                    raise
                left = error.message
                say(Wait(error, PATIENCE_SECONDS, hopeless=False))  # nodes that are all down may be started again
            else:
                if not left:
                    return
                if left != before:
                    before, since = left, monotonic()
                elif monotonic() - since >= STALLED_SECONDS:
                    advice = hint or "copying can be slow; quorumlog doctor shows whether it is blocked"
                    say(Wait(NotYetAvailable(left, hint=advice), PATIENCE_SECONDS, hopeless=False))
                progress.show(left)
            if arguments.deadline.passed:
                raise CommandFailed(
                    f"not done within {arguments.timeout:g} s: {left}",
                    hint
                    or "moves in progress continue; run the command again for the rest, with a longer --timeout or "
                    "none; quorumlog doctor shows whether they are blocked",
                )
            sleep(POLL_SECONDS)
    finally:
        progress.clear()


def _wait_for_moves(client: Client, awaited: Callable[[MovingPartition], bool], arguments: argparse.Namespace) -> None:
    _wait(lambda seconds: _left([one for one in client.cluster.moving(timeout=seconds) if awaited(one)]), arguments)


def _wait_until_moved(client: Client, named: set[tuple[str, int]], arguments: argparse.Namespace) -> None:
    _wait_for_moves(client, lambda one: (one.topic, one.partition) in named and not one.settled, arguments)


def _left(moving: Sequence[MovingPartition]) -> str:
    examples = first_few([f"{one.topic}[{one.partition}]" for one in moving])
    left_bytes = sum(one.left_bytes or 0 for one in moving)
    figure = f" ({size(left_bytes)} left)" if left_bytes else ""
    paused_on = sorted({node_id for one in moving for node_id in one.paused_on})
    paused = f"; paused for lack of disk space on {nodes_named(paused_on)}" if paused_on else ""
    return f"not yet moved: {examples}{figure}{paused}" if moving else ""


# -------------------------------------------------------------------------------------------------------------- output


def _print_changes(changes: Sequence[PlacementChange]) -> None:
    if not changes:
        return
    print_table(("topic", "partition", "from", "to", "to copy"), [_change_row(one) for one in changes])
    by_node: Counter[int] = Counter()
    for one in changes:
        by_node.update(dict.fromkeys(set(one.after) - set(one.before), one.size_bytes or 0))
    if by_node.total():
        shares = ", ".join(f"{size(by_node[node_id])} to node {node_id}" for node_id in sorted(by_node))
        print(f"{size(by_node.total())} in all: {shares}")


def _change_row(one: PlacementChange) -> tuple[str | int | None, ...]:
    copied = None if one.copy_bytes is None else size(one.copy_bytes)
    return one.topic, one.partition, _listed(one.before), _listed(one.after), copied


def _listed(nodes: Sequence[int]) -> str:
    return ",".join(map(str, nodes))


def _report(changes: Sequence[PlacementChange], arguments: argparse.Namespace, done: bool) -> dict[str, object]:
    """Return the JSON output. `done` means that the command waited; `changes` is a plan that `--file` accepts."""
    return {
        "dry_run": arguments.dry_run,
        "done": done,
        "changes": [
            {
                "topic": one.topic,
                "partition": one.partition,
                "before": list(one.before),
                "after": list(one.after),
                "size_bytes": one.size_bytes,
                "copy_bytes": one.copy_bytes,
            }
            for one in changes
        ],
    }
