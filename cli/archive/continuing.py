"""`quorumlog archive continue`: decides where a restored, promoted, recovered or new topic goes on in the archive.

A *chain* is the sequence of files that holds a partition's records. Such a topic begins new chains. Their *link* is a
stored file that says which older chains they continue, and a *joint* is the offset at which one partition does so.
"""

import argparse
import asyncio
from typing import Any

from quorumlog.cli.archive.place import add_connection, add_place, open_source, store_of, topic_name
from quorumlog.cli.arguments import add_output, argument_type
from quorumlog.cli.errors import UsageError
from quorumlog.cli.losses import add_dry_run
from quorumlog.cli.output import print_json, print_table
from quorumlog.common.numbers import parse_whole
from quorumlog.tools.archiver.continuation import Choice, Continuation, plan_continuation, store_link
from quorumlog.tools.archiver.identity import read_identity
from quorumlog.tools.archiver.progress import ArchiveGroup


def add_continue(verbs: Any) -> None:
    """Add the subcommand."""
    parser = verbs.add_parser(
        "continue",
        help="say where a restored, promoted, recovered or new topic goes on in the archive",
        description="Say where a topic goes on in the archive, after a restore, a promotion or `cluster recover`, or "
        "after it was created again. Each partition goes on at its first record that the archive lacks, which this "
        "command finds by comparing all records that both have. Readers get earlier offsets from the older files. "
        "Archived records from that offset on stay in their files, but are no longer read as part of the topic. "
        "If nothing proves which files hold the offsets before the log's start, it asks for --chain or --at.",
    )
    add_place(parser)
    add = parser.add_argument
    add("topic", type=topic_name, help="the topic, which must exist in the cluster")
    add(
        "--at",
        type=argument_type(_partition_and_offset),
        action="append",
        default=[],
        metavar="PARTITION=OFFSET",
        help="go on at this offset, which may not be after the first difference; repeatable",
    )
    add("--chain", metavar="NAME", help="the chain to continue, as `archive status` names it (default: the proven one)")
    add("--unrelated", action="store_true", help="it is a new topic: begin a chain that takes nothing from older ones")
    add(
        "--redo",
        action="store_true",
        help="decide again: compare anew, and with --chain or --unrelated replace what the topic has inherited",
    )
    add_dry_run(parser, "show the offsets, and change nothing")
    add_connection(parser)
    add_output(parser)
    parser.set_defaults(run=lambda arguments: asyncio.run(_continue(arguments)))


def _partition_and_offset(text: str) -> tuple[int, int]:
    partition, equals, offset = text.partition("=")
    if not equals:
        raise ValueError(f"{text!r} is not PARTITION=OFFSET, such as 0=1500")
    return parse_whole(partition, least=0), parse_whole(offset, least=0)


async def _continue(arguments: argparse.Namespace) -> int:
    if arguments.unrelated and (arguments.at or arguments.chain):
        raise UsageError("an unrelated topic continues no chain", "leave out --unrelated, or --at and --chain")
    if arguments.redo and arguments.at:
        raise UsageError("--redo keeps all that the topic has archived itself", "leave out --at")
    chosen = dict(arguments.at)
    if len(chosen) < len(arguments.at):
        raise UsageError("--at names a partition twice", "give one offset for each")
    store = store_of(arguments)
    identity = read_identity(store, arguments.place)
    async with open_source(arguments) as source:
        group = ArchiveGroup(source, identity.group)
        choice = Choice(arguments.chain, chosen, arguments.unrelated, arguments.redo)
        planned = await plan_continuation(source, store, group, await source.topic(arguments.topic), choice)
        if planned is not None and not arguments.dry_run:
            await store_link(store, planned)
    if arguments.output == "json":
        print_json(_as_json(arguments, planned))
    else:
        _print(arguments, planned)
    return 0


def _as_json(arguments: argparse.Namespace, planned: Continuation | None) -> dict[str, Any]:
    older = None if planned is None else planned.link.continues
    return {
        "topic": arguments.topic,
        "changed": planned is not None and not arguments.dry_run,
        "chain": None if planned is None else planned.chain.name,
        "continues": None if older is None else older.name,
        "partitions": [] if planned is None else [joint._asdict() for joint in planned.joints],
    }


def _print(arguments: argparse.Namespace, planned: Continuation | None) -> None:
    if planned is None:
        print(f"topic {arguments.topic} waits for no such decision; nothing was changed")
        return
    verb = "would go on" if arguments.dry_run else "goes on"
    older = planned.link.continues
    relation = "unrelated to older ones" if older is None else f"after {older.name}"
    print(f"topic {arguments.topic} {verb} in chain {planned.chain.name}, {relation}")
    if planned.joints:
        rows = [
            (joint.partition, joint.offset, joint.archived_end, joint.archived_end - joint.offset)
            for joint in planned.joints
        ]
        print_table(("partition", "goes on at", "archived up to", "offsets left out"), rows)
