"""`quorumlog group`."""

import argparse
from collections.abc import Mapping, Sequence
from typing import Any, Final

from quorumlog.cli.archive.offsets import add_archive_option
from quorumlog.cli.arguments import add_common, open_client, position, whole_32
from quorumlog.cli.losses import add_guard, losses_json, print_losses, report_losses
from quorumlog.cli.operating import perform
from quorumlog.cli.output import or_unknown, print_json, print_table
from quorumlog.common.findings.archives import is_archive_group
from quorumlog.common.text import printable
from quorumlog.records import TopicPartition
from quorumlog.tools.operations.action import Unknown
from quorumlog.tools.operations.groups import DescribedGroup, delete_group, describe_group, list_groups, reset_group

_LISTED: Final = ("group", "state", "members")


def group(parser: argparse.ArgumentParser) -> None:
    """List, describe, reset and delete consumer groups."""
    verbs = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)

    listing = verbs.add_parser("list", help="list all consumer groups")
    listing.set_defaults(run=run_list)

    describe = verbs.add_parser("describe", help="show the members, committed offsets and lag of a group")
    describe.add_argument("group", help="consumer group name")
    describe.set_defaults(run=run_describe)

    reset = verbs.add_parser("reset", help="set a group's offsets for a topic; the group must have no members")
    reset.add_argument("group", help="consumer group name")
    reset.add_argument("-t", "--topic", required=True, help="topic name")
    reset.add_argument(
        "--to",
        type=position,
        required=True,
        metavar="start|end|OFFSET|@TIME",
        help="the new position; @TIME is like @-1h or @2026-01-31",
    )
    reset.add_argument("-p", "--partition", type=whole_32, action="append", help="only this partition; repeatable")
    add_archive_option(reset, "let --to reach into the files of `archive run`, for consumers that read them")
    add_guard(reset)
    reset.set_defaults(run=run_reset)

    delete = verbs.add_parser("delete", help="delete a group and its offsets; the group must have no members")
    delete.add_argument("group", help="consumer group name")
    delete.add_argument("-t", "--topic", help="delete only its offsets in this topic; members may read other topics")
    add_guard(delete)
    delete.set_defaults(run=run_delete)

    for verb in (listing, describe, reset, delete):
        add_common(verb)


def run_list(arguments: argparse.Namespace) -> int:
    """List groups. If some may be missing, a last row stands for them, since a pipe drops the exit code."""
    with open_client(arguments) as client:
        listed = perform(client, arguments, list_groups)
    rows: list[dict[str, Any]] = [
        {"group": one.group, "state": one.state, "members": one.members, "archiver": is_archive_group(one.group)}
        for one in listed.value
    ]
    if listed.unknown:
        rows.append(dict.fromkeys((*_LISTED, "archiver")) | {"unknown": listed.unknown})
    if arguments.output == "json":
        print_json(rows)
    else:
        # An archiver commits without joining, so its group would look abandoned.
        rows = [row | {"state": "archiver", "members": ""} if row["archiver"] else row for row in rows]
        print_table(_LISTED, [[or_unknown(row[field]) for field in _LISTED] for row in rows])
    if listed.failure is not None:
        raise listed.failure
    return 0


def run_describe(arguments: argparse.Namespace) -> int:
    """Describe a group."""
    with open_client(arguments) as client:
        result = perform(client, arguments, describe_group, arguments.group, watches=True)
    if result.failure is not None:
        _print_unknown_group(arguments, result.unknown)
        raise result.failure  # even whether it exists is unknown, and scripts learn that from the exit code
    described = result.value
    assert described is not None
    if arguments.output == "json":
        print_json(_group_json(arguments.group, described) | {"unknown": result.unknown})
        return 0
    progress = described.progress
    name = printable(arguments.group)
    rows = progress.rows()
    missed = sum(row["missed"] or 0 for row in rows)
    at_least = "at least " if progress.total("missed") is None else ""
    remark = f", missed {at_least}{missed} records that were deleted unread" if missed else ""
    lag = or_unknown(progress.total("lag"))
    state = "archiver" if is_archive_group(arguments.group) else "stuck" if described.is_stuck else described.state
    print(f"group {name}, {state}, epoch {described.epoch}, lag {lag}{remark}\n")
    print_table(
        ("member", "client", "epoch", "partitions", "revoking"),
        [
            (member.member_id, member.client_id, member.member_epoch, _places(member.owned), _places(member.releasing))
            for member in described.members
        ],
    )
    print()
    counts = ["high_watermark", "lag", *(["missed"] if missed else [])]
    print_table(
        ["topic", "partition", "offset", *(field.replace("_", " ") for field in counts)],
        [[row["topic"], row["partition"], _position(row), *(or_unknown(row[one]) for one in counts)] for row in rows],
    )
    return 0


def _position(row: Mapping[str, int | None]) -> int | str | None:
    return row["offset"] if row["start"] is None else f"{row['start']} (start)"


def _print_unknown_group(arguments: argparse.Namespace, unknown: Sequence[Unknown]) -> None:
    if arguments.output == "json":
        fields = dict.fromkeys(("state", "stuck", "group_epoch", "lag", "missed", "members", "offsets"))
        print_json({"group": arguments.group, **fields, "unknown": unknown})
    else:
        print(f"group {printable(arguments.group)}, state unknown, lag unknown")


def run_reset(arguments: argparse.Namespace) -> int:
    """Set a group's offsets."""
    with open_client(arguments) as client:
        result = perform(
            client,
            arguments,
            reset_group,
            arguments.group,
            arguments.topic,
            arguments.to,
            partitions=arguments.partition or (),
            archive=arguments.archive,
        )
    offsets = result.value.offsets
    if arguments.output == "json":
        print_json(
            {
                "group": arguments.group,
                "topic": arguments.topic,
                "offsets": [{"partition": number, "offset": offset} for number, offset in offsets.items()],
                "dry_run": arguments.dry_run,
                "new_group": result.value.is_new,
                **losses_json(arguments, result.preview),
            }
        )
    else:
        print_table(("topic", "partition", "offset"), [(arguments.topic, *entry) for entry in offsets.items()])
        print_losses(arguments, result.preview)
    return 0


def run_delete(arguments: argparse.Namespace) -> int:
    """Delete a group."""
    with open_client(arguments) as client:
        preview = perform(client, arguments, delete_group, arguments.group, arguments.topic).preview
    result = {"group": arguments.group, "deleted": not arguments.dry_run}
    what = f"group {arguments.group}"
    if arguments.topic is not None:
        result["topic"] = arguments.topic
        what = f"offsets of {what} in topic {arguments.topic}"
    report_losses(arguments, preview, result, f"{what} {'would be deleted' if arguments.dry_run else 'deleted'}")
    return 0


def _places(partitions: tuple[TopicPartition, ...]) -> str:
    return " ".join(str(place) for place in sorted(partitions))


def _group_json(name: str, described: DescribedGroup) -> dict[str, object]:
    """Return a group with stable keys; a null `offset` was never committed, unless its `missed` is unknown too."""
    progress = described.progress
    return {
        "group": name,
        "state": described.state,
        "stuck": described.is_stuck,
        "group_epoch": described.epoch,
        "lag": progress.total("lag"),
        "missed": progress.total("missed"),
        "members": [
            {
                "member_id": member.member_id,
                "client_id": member.client_id,
                "member_epoch": member.member_epoch,
                "topics": list(member.topics),
                "owned": [_place_json(place) for place in sorted(member.owned)],
                "releasing": [_place_json(place) for place in sorted(member.releasing)],
            }
            for member in described.members
        ],
        "offsets": progress.rows(),
    }


def _place_json(place: TopicPartition) -> dict[str, object]:
    return {"topic": place.topic, "partition": place.partition}
