"""`quorumlog archive restore`."""

import argparse
import asyncio
from typing import Any

from quorumlog.archive.selection import Selection
from quorumlog.cli.archive.place import add_connection, add_place, open_source, store_of, topic_name
from quorumlog.cli.arguments import add_allow_open, add_output, argument_type, positive_32
from quorumlog.cli.errors import UsageError
from quorumlog.cli.output import Progress, note, print_json
from quorumlog.tools.archiver.protection import check_restore_target
from quorumlog.tools.archiver.restore import Restore, RestoreRequest, RestoreResult
from quorumlog.tools.notation.positions import Position, parse_position
from quorumlog.tools.notation.text import counted
from quorumlog.util.durations import timestamp_ms

NOTES_MAX = 10


def add_restore(verbs: Any) -> None:
    """Add the subcommand."""
    parser = verbs.add_parser(
        "restore",
        help="bring a range of the archive back as a topic, for clients that cannot read the files",
        description="Bring a range of the archive back as a new topic, for clients that cannot read the files. "
        "Records keep their partition, order, key, headers and timestamp; offsets count from 0. A time selects by "
        "each record's timestamp. Records that are not archived yet are left out. The new topic keeps its records "
        "until you delete it. If the command is interrupted, run it again with the same range: it goes on, and stores "
        "nothing twice.",
    )
    add_place(parser)
    add = parser.add_argument
    add("topic", type=topic_name, help="the archived topic, which need not exist in the cluster")
    add("--as", dest="target", type=topic_name, required=True, metavar="NAME", help="the topic to create")
    add(
        "--from",
        dest="start",
        type=argument_type(_bound),
        default=Position(word="earliest"),
        metavar="TIME|OFFSET",
        help="the first time or offset, such as 2027-03-01 (local), 2027-03-01T12:00Z, @UNIX_TIME, @-7d or 1500; "
        "an offset applies to every partition (default: the oldest record)",
    )
    add(
        "--to",
        dest="end",
        type=argument_type(_bound),
        default=Position(word="latest"),
        metavar="TIME|OFFSET",
        help="the first time or offset that is left out (default: the end of the archive)",
    )
    add("--replicas", type=positive_32, metavar="N", help="of the new topic (default: as for topic create)")
    add("--chain", metavar="NAME", help="an earlier life of the topic, as `archive status` names it")
    add("--skip-gaps", action="store_true", help="go on after offsets that were lost, instead of failing")
    add("--skip-schemas", action="store_true", help="do not add the records' schemas to the cluster's registry")
    add_allow_open(parser)
    add_connection(parser)
    add_output(parser)
    parser.set_defaults(run=lambda arguments: asyncio.run(_restore(arguments)))


def _bound(text: str) -> Position:
    """Parse `--from` or `--to`: an offset, "earliest", "latest", or a time after @. A date or "now" needs no @."""
    is_date = text[:4].isdecimal() and not text.isdecimal()
    return parse_position(f"@{text}" if is_date or text == "now" else text)


def _selection(start: Position, end: Position) -> Selection:
    """The offsets and times from `--from` up to `--to`. Raises UsageError if that range is empty."""
    offsets, times_ms = Selection()  # two ranges, which at first include everything
    if start.offset is not None:
        offsets = range(start.offset, offsets.stop)
    if end.offset is not None:
        offsets = range(offsets.start, end.offset)
    if start.time is not None:
        times_ms = range(timestamp_ms("--from", start.time), times_ms.stop)
    if end.time is not None:
        times_ms = range(times_ms.start, timestamp_ms("--to", end.time))
    if not offsets or not times_ms or start.word == "latest" or end.word == "earliest":
        raise UsageError("--from is not before --to", "--to is the first time or offset that is left out")
    return Selection(offsets, times_ms)


async def _restore(arguments: argparse.Namespace) -> int:
    request = RestoreRequest(
        topic=arguments.topic,
        target=arguments.target,
        selection=_selection(arguments.start, arguments.end),
        chain=arguments.chain,
        replicas=arguments.replicas,
        skip_gaps=arguments.skip_gaps,
        skip_schemas=arguments.skip_schemas,
    )
    store = store_of(arguments)
    progress = Progress()

    def show(result: RestoreResult) -> None:
        progress.show(f"{counted(result.written_earlier + result.written, 'record')} restored")

    try:
        async with open_source(arguments) as source:
            if not arguments.allow_open:
                await check_restore_target(source, store)
            result = await Restore(source, store, request, show).run()
    finally:
        progress.clear()
    _print(request, result, as_json=arguments.output == "json")
    return 0


def _print(request: RestoreRequest, result: RestoreResult, *, as_json: bool) -> None:
    records = result.written_earlier + result.written
    if as_json:
        print_json(
            {
                "topic": request.target,
                "partitions": result.partitions,
                "records": records,
                "written": result.written,
                "notes": result.notes,
            }
        )
        return
    for text in result.notes[:NOTES_MAX]:
        note(text)
    if len(result.notes) > NOTES_MAX:
        note(f"--output json has {len(result.notes) - NOTES_MAX} more notes")
    earlier = f", {result.written_earlier} of them from an earlier run" if result.written_earlier else ""
    print(f"topic {request.target} has {counted(records, 'record')} of {request.topic}{earlier}")
