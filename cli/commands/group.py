"""`quorumlog group`."""

import argparse

from quorumlog.archive.location import Location
from quorumlog.cli.archive.offsets import add_archive_option, offsets_with_archive
from quorumlog.cli.arguments import add_common, open_client, position, whole_32
from quorumlog.cli.output import note, print_json, print_table
from quorumlog.common.text import printable
from quorumlog.core.refusals import needing
from quorumlog.descriptions import GroupDescription
from quorumlog.errors import ArchiveDamaged, UnknownGroup
from quorumlog.proto.names import ROCKETMQ_GROUP
from quorumlog.records import TopicPartition
from quorumlog.sync import Client
from quorumlog.tools.forms.positions import Position, choose_offsets, lookup_for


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
    reset.add_argument("-d", "--dry-run", action="store_true", help="show the offsets without setting them")
    reset.set_defaults(run=run_reset)

    delete = verbs.add_parser("delete", help="delete a group and its offsets; the group must have no members")
    delete.add_argument("group", help="consumer group name")
    delete.add_argument("-t", "--topic", help="delete only its offsets in this topic; members may read other topics")
    delete.set_defaults(run=run_delete)

    for verb in (listing, describe, reset, delete):
        add_common(verb)


def run_list(arguments: argparse.Namespace) -> int:
    """List groups."""
    with open_client(arguments) as client:
        groups = client.groups.list(timeout=arguments.timeout)
    if arguments.output == "json":
        print_json([{"group": one.group, "state": one.state, "members": one.members} for one in groups])
    else:
        print_table(("group", "state", "members"), [(one.group, one.state, one.members) for one in groups])
    return 0


def run_describe(arguments: argparse.Namespace) -> int:
    """Describe a group."""
    with open_client(arguments) as client:
        described = client.groups.describe(arguments.group, timeout=arguments.timeout)
    for at in described.offsets:
        if at.offset is not None and at.offset > at.high_watermark and not at.lag:
            note(f"warning: {at.topic}[{at.partition}] ends before the committed offset; see quorumlog doctor")
    if arguments.output == "json":
        print_json(group_json(described))
        return 0
    name = printable(described.group)
    missed = f", missed {described.missed} records that were deleted unread" if described.missed else ""
    print(f"group {name}, {described.state}, epoch {described.group_epoch}, lag {described.lag}{missed}\n")
    print_table(
        ("member", "client", "epoch", "partitions", "revoking"),
        [
            (member.member_id, member.client_id, member.member_epoch, _places(member.owned), _places(member.releasing))
            for member in described.members
        ],
    )
    print()
    fields = ["topic", "partition", "offset", "high_watermark", "lag", *(["missed"] if described.missed else [])]
    print_table(
        [field.replace("_", " ") for field in fields],
        [[getattr(at, field) for field in fields] for at in described.offsets],
    )
    return 0


def run_reset(arguments: argparse.Namespace) -> int:
    """Set a group's offsets."""
    with open_client(arguments) as client:
        with needing("read", arguments.group):
            offsets = resolve_offsets(client, arguments, arguments.to, arguments.archive)
        is_new = not _exists(client, arguments)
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
            }
        )
    else:
        print_table(("topic", "partition", "offset"), [(arguments.topic, *entry) for entry in offsets.items()])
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
    known = client.offsets(arguments.topic, at=lookup_for(to), timeout=arguments.timeout)
    if archive is not None:
        chosen = [number for number in known if number in (arguments.partition or known)]
        try:
            known |= offsets_with_archive(client, archive, arguments.topic, chosen, lookup_for(to), arguments.timeout)
        except ArchiveDamaged:
            if to.offset is None:
                raise
            known |= dict.fromkeys(chosen, 0)  # an offset is how a group gets past a damaged oldest file
    ends = {} if to.offset is None else client.offsets(arguments.topic, at="latest", timeout=arguments.timeout)
    return choose_offsets(arguments.topic, to, arguments.partition or (), known, ends)


def run_delete(arguments: argparse.Namespace) -> int:
    """Delete a group."""
    with open_client(arguments) as client:
        client.groups.delete(arguments.group, topic=arguments.topic, timeout=arguments.timeout)
    if arguments.output == "json":
        only = {} if arguments.topic is None else {"topic": arguments.topic}
        print_json({"group": arguments.group, **only, "deleted": True})
    elif arguments.topic is None:
        print(f"group {printable(arguments.group)} deleted")
    else:
        print(f"offsets of group {printable(arguments.group)} in topic {arguments.topic} deleted")
    return 0


def _places(partitions: tuple[TopicPartition, ...]) -> str:
    return " ".join(str(place) for place in sorted(partitions))


def group_json(described: GroupDescription) -> dict[str, object]:
    """Return a group with stable keys; a null `offset` was never committed."""
    return {
        "group": described.group,
        "state": described.state,
        "group_epoch": described.group_epoch,
        "lag": described.lag,
        "missed": described.missed,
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
        "offsets": [
            {
                "topic": at.topic,
                "partition": at.partition,
                "offset": at.offset,
                "high_watermark": at.high_watermark,
                "lag": at.lag,
                "missed": at.missed,
            }
            for at in described.offsets
        ],
    }


def _place_json(place: TopicPartition) -> dict[str, object]:
    return {"topic": place.topic, "partition": place.partition}
