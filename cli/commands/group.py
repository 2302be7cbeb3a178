"""`quorumlog group`."""

import argparse
from collections.abc import Mapping
from typing import Any, Final

from quorumlog.aio.admin import leaders_seconds
from quorumlog.aio.cluster import Deadline
from quorumlog.aio.managing import losses
from quorumlog.aio.managing.group_progress import Progress, progress_of
from quorumlog.aio.managing.groups import UNKNOWN_GROUPS, describe_group, list_groups, member_of
from quorumlog.archive.location import Location
from quorumlog.cli.archive.offsets import add_archive_option, check_group_rewind, note_archived, offsets_with_archive
from quorumlog.cli.arguments import add_common, open_client, position, whole_32
from quorumlog.cli.losses import add_guard, check_losses, losses_json, print_losses, report_losses
from quorumlog.cli.output import note, note_unknown, or_unknown, print_json, print_table
from quorumlog.common.findings.archives import is_archive_group
from quorumlog.common.text import printable
from quorumlog.core.refusals import needing
from quorumlog.errors import ArchiveDamaged, Retriable, UnknownGroup
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.names import ROCKETMQ_GROUP
from quorumlog.records import TopicPartition
from quorumlog.sync import Client
from quorumlog.tools.forms.positions import Position, choose_offsets, look_up, lookup_for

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
        listing = list_groups(client._session.client._cluster, Deadline(arguments.timeout))
        groups, failure = client._session.call(listing, None)
    rows: list[dict[str, Any]] = [
        {"group": one.group, "state": one.state, "members": one.members, "archiver": is_archive_group(one.group)}
        for one in groups
    ]
    if failure is not None:
        note_unknown([UNKNOWN_GROUPS])
        rows.append(dict.fromkeys((*_LISTED, "archiver")) | {"unknown": [UNKNOWN_GROUPS]})
    if arguments.output == "json":
        print_json(rows)
    else:
        # An archiver commits without joining, so its group would look abandoned.
        rows = [row | {"state": "archiver", "members": ""} if row["archiver"] else row for row in rows]
        print_table(_LISTED, [[or_unknown(row[field]) for field in _LISTED] for row in rows])
    if failure is not None:
        raise failure
    return 0


def run_describe(arguments: argparse.Namespace) -> int:
    """Describe a group."""
    with open_client(arguments) as client:
        cluster = client._session.client._cluster
        try:
            asking = describe_group(cluster, arguments.group, Deadline(arguments.timeout))
            described = client._session.call(asking, None)
        except Retriable:
            _print_unknown_group(arguments)
            raise  # even whether it exists is unknown, and scripts learn that from the exit code
        # Waiting for a missing leader must not use up the time for asking the others.
        waiting = leaders_seconds(arguments.timeout)
        deadline = Deadline(waiting + arguments.timeout)
        progress = client._session.call(progress_of(cluster, described, deadline, waiting), None)
    for at in progress.known:
        if at.offset is not None and at.offset > at.high_watermark and not at.lag:
            note(f"warning: {at.topic}[{at.partition}] ends before the committed offset; see quorumlog doctor")
    if archived := sum(at.archived for at in progress.known):
        fix = "its consumers need archive= or --archive"
        note(f"{archived:,} records of its lag are in an archive that the nodes do not serve; {fix}")
    note_unknown(progress.unknown(arguments.group))
    if arguments.output == "json":
        print_json(_group_json(arguments.group, described, progress))
        return 0
    name = printable(arguments.group)
    rows = progress.rows()
    missed = sum(row["missed"] or 0 for row in rows)
    at_least = "at least " if progress.total("missed") is None else ""
    remark = f", missed {at_least}{missed} records that were deleted unread" if missed else ""
    lag = or_unknown(progress.total("lag"))
    state = "archiver" if is_archive_group(arguments.group) else described.state
    print(f"group {name}, {state}, epoch {described.group_epoch}, lag {lag}{remark}\n")
    print_table(
        ("member", "client", "epoch", "partitions", "revoking"),
        [
            (member.member_id, member.client_id, member.member_epoch, _places(member.owned), _places(member.releasing))
            for member in map(member_of, described.members)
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


def _print_unknown_group(arguments: argparse.Namespace) -> None:
    unknown = [{"what": f"anything about {arguments.group}", "reason": "its coordinator does not answer"}]
    note_unknown(unknown)
    if arguments.output == "json":
        fields = dict.fromkeys(("state", "group_epoch", "lag", "missed", "members", "offsets"))
        print_json({"group": arguments.group, **fields, "unknown": unknown})
    else:
        print(f"group {printable(arguments.group)}, state unknown, lag unknown")


def run_reset(arguments: argparse.Namespace) -> int:
    """Set a group's offsets."""
    with open_client(arguments) as client:
        with needing("read", arguments.group):
            offsets = resolve_offsets(client, arguments, arguments.to, arguments.archive)
            if arguments.archive is None and arguments.to.reaches_back:
                check_group_rewind(client, arguments, offsets)
        is_new = not _exists(client, arguments)
        preview = check_losses(client, arguments, losses.reset_group(arguments.group, arguments.topic, offsets))
        if not arguments.dry_run:
            client.groups.reset(arguments.group, arguments.topic, to=offsets, timeout=arguments.timeout)
    if is_new:
        outcome = "does not exist and would be" if arguments.dry_run else "did not exist and was"
        note(f"warning: group {arguments.group} {outcome} created; check the name with quorumlog group list")
    if arguments.output == "json":
        print_json(
            {
                "group": arguments.group,
                "topic": arguments.topic,
                "offsets": [{"partition": number, "offset": offset} for number, offset in offsets.items()],
                "dry_run": arguments.dry_run,
                "new_group": is_new,
                **losses_json(arguments, preview),
            }
        )
    else:
        print_table(("topic", "partition", "offset"), [(arguments.topic, *entry) for entry in offsets.items()])
        print_losses(arguments, preview)
    return 0


def _exists(client: Client, arguments: argparse.Namespace) -> bool:
    try:
        with needing("read"):
            described = client.groups.describe(arguments.group, timeout=arguments.timeout)
    except UnknownGroup:
        return False
    return described.state != ROCKETMQ_GROUP  # which has no offsets, so a reset creates another group of its name


def resolve_offsets(
    client: Client, arguments: argparse.Namespace, to: Position, archive: Location | None = None
) -> dict[int, int]:
    """Return the offset that a position means in each chosen partition of the topic."""
    session = client._session
    known = session.call(look_up(session.client._cluster, arguments.topic, to, Deadline(arguments.timeout)), None)
    if archive is not None:
        chosen = [number for number in known if number in (arguments.partition or known)]
        try:
            known |= offsets_with_archive(client, archive, arguments.topic, chosen, lookup_for(to), arguments.timeout)
        except ArchiveDamaged:
            if to.offset is None:
                raise
            known |= dict.fromkeys(chosen, 0)  # an offset is how a group gets past a damaged oldest file
    ends = {} if to.offset is None else client.offsets(arguments.topic, at="latest", timeout=arguments.timeout)
    if archive is None and to.offset is not None and to.offset < max(known.values()):
        note_archived(client, arguments.topic, arguments.timeout)
    return choose_offsets(arguments.topic, to, arguments.partition or (), known, ends)


def run_delete(arguments: argparse.Namespace) -> int:
    """Delete a group."""
    with open_client(arguments) as client:
        with needing("delete"):
            preview = check_losses(client, arguments, losses.delete_group(arguments.group, arguments.topic))
        if not arguments.dry_run:
            client.groups.delete(arguments.group, topic=arguments.topic, timeout=arguments.timeout)
    result = {"group": arguments.group, "deleted": not arguments.dry_run}
    what = f"group {arguments.group}"
    if arguments.topic is not None:
        result["topic"] = arguments.topic
        what = f"offsets of {what} in topic {arguments.topic}"
    report_losses(arguments, preview, result, f"{what} {'would be deleted' if arguments.dry_run else 'deleted'}")
    return 0


def _places(partitions: tuple[TopicPartition, ...]) -> str:
    return " ".join(str(place) for place in sorted(partitions))


def _group_json(name: str, described: pb.DescribeGroupResponse, progress: Progress) -> dict[str, object]:
    """Return a group with stable keys; a null `offset` was never committed, unless its `missed` is unknown too."""
    return {
        "group": name,
        "state": described.state,
        "group_epoch": described.group_epoch,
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
            for member in map(member_of, described.members)
        ],
        "offsets": progress.rows(),
        "unknown": progress.unknown(name),
    }


def _place_json(place: TopicPartition) -> dict[str, object]:
    return {"topic": place.topic, "partition": place.partition}
