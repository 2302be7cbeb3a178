"""`quorumlog topic`."""

import argparse
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from quorumlog.aio.archived import ASKING_SECONDS
from quorumlog.cli.archive.offsets import note_archived
from quorumlog.cli.arguments import add_common, deletion_position, open_client, pair, pairs, positive_32, whole_32
from quorumlog.cli.errors import UsageError
from quorumlog.cli.losses import add_dry_run, add_guard, losses_json, print_losses, report_losses
from quorumlog.cli.operating import perform
from quorumlog.cli.output import note, plain, print_json, print_table
from quorumlog.common.text import first_few, size
from quorumlog.descriptions import ClusterStatus, TopicDescription, TopicHolders
from quorumlog.errors import Retriable
from quorumlog.tools.notation.descriptions import archived_json, holders_json, periods_text, topic_json
from quorumlog.tools.operations.topics import (
    alter_topic,
    create_topic,
    delete_records,
    delete_topic,
    replication_factor,
)

CONFIG_HELP = "a topic config, such as retention.ms=7d; repeatable; `quorumlog topic describe` lists them all"


def topic(parser: argparse.ArgumentParser) -> None:
    """Create, list, describe, alter and delete topics."""
    verbs = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)

    create = verbs.add_parser("create", help="create a topic, and wait until its partitions have leaders")
    create.add_argument("name", help="topic name")
    create.add_argument("-p", "--partitions", type=positive_32, help="number of partitions (default 1)")
    create.add_argument(
        "-r",
        "--replicas",
        type=positive_32,
        help="replication factor (default 3, or the number of nodes if that is lower)",
    )
    create.add_argument("-c", "--config", type=pair, action="append", metavar="KEY=VALUE", help=CONFIG_HELP)
    create.add_argument(
        "--if-not-exists",
        action="store_true",
        help="accept an existing topic; it then keeps at least what is asked for",
    )
    add_dry_run(create, "validate without creating the topic")
    create.set_defaults(run=run_create)

    listing = verbs.add_parser("list", help="list all topics")
    listing.set_defaults(run=run_list)

    describe = verbs.add_parser("describe", help="show the partitions, leaders, holders and configs of a topic")
    describe.add_argument("name", help="topic name")
    describe.set_defaults(run=run_describe)

    alter = verbs.add_parser("alter", help="change the configs of a topic, or add partitions")
    alter.add_argument("name", help="topic name")
    alter.add_argument(
        "-p",
        "--partitions",
        type=positive_32,
        metavar="TOTAL",
        help="raise the number of partitions to this; most keys then map to another partition",
    )
    alter.add_argument("-c", "--config", type=pair, action="append", metavar="KEY=VALUE", help=CONFIG_HELP)
    alter.add_argument("--reset", action="append", default=[], metavar="KEY", help="restore a config's default")
    add_guard(alter)
    alter.set_defaults(run=run_alter)

    delete = verbs.add_parser("delete", help="permanently delete a topic and its records")
    delete.add_argument("name", help="topic name")
    delete.add_argument("--if-exists", action="store_true", help="succeed if the topic does not exist")
    add_guard(delete)
    delete.set_defaults(run=run_delete)

    trim = verbs.add_parser("delete-records", help="permanently delete the oldest records of a topic")
    trim.add_argument("topic", metavar="name", help="topic name")
    trim.add_argument(
        "--before", type=deletion_position, required=True, metavar="end|OFFSET|@TIME", help="the first record to keep"
    )
    trim.add_argument("-p", "--partition", type=whole_32, action="append", help="only this partition; repeatable")
    add_guard(trim)
    trim.set_defaults(run=run_delete_records)

    for verb in (create, listing, describe, alter, delete, trim):
        add_common(verb)


def run_create(arguments: argparse.Namespace) -> int:
    """Create a topic."""
    configs = pairs("-c", arguments.config)
    with open_client(arguments) as client:
        result = perform(
            client,
            arguments,
            create_topic,
            arguments.name,
            partitions=arguments.partitions,
            replicas=arguments.replicas,
            configs=configs,
            if_not_exists=arguments.if_not_exists,
        )
    if result.failure is not None:
        raise result.failure
    created = result.value
    if created.before is None:
        outcome = "would be created" if arguments.dry_run else "created"
    elif created.before.configs == created.topic.configs:
        outcome = "already exists, and is unchanged"
    else:
        outcome = f"already exists, and {'would keep more' if arguments.dry_run else 'now keeps more'}"
    if arguments.output == "json":
        print_json(topic_json(created.topic))
    else:
        print(_summary(created.topic, outcome))
    return 0


def run_list(arguments: argparse.Namespace) -> int:
    """List topics."""
    with open_client(arguments) as client:
        topics = client.topics.list(timeout=arguments.timeout)
    if arguments.output == "json":
        print_json([topic_json(one) for one in topics])
    else:
        print_table(
            ("topic", "partitions", "replicas", "without leader", "configs"),
            [
                (
                    one.name,
                    len(one.partitions),
                    replication_factor(one),
                    sum(part.leader is None for part in one.partitions),
                    plain(one.configs),
                )
                for one in topics
            ],
        )
    return 0


def run_describe(arguments: argparse.Namespace) -> int:
    """Describe a topic."""
    with open_client(arguments) as client:
        described = client.topics.describe(arguments.name, timeout=arguments.timeout)
        compacted = "compact" in described.configs.get("cleanup.policy", "")
        compaction = _compaction(described.name, client.cluster.status(timeout=arguments.timeout)) if compacted else []
        held = client.topics.holders(arguments.name, timeout=arguments.timeout)
        archived = None  # unknown while a partition or a group's coordinator has no leader
        if not held.unknown_partitions:
            with suppress(Retriable):
                archived = note_archived(client, arguments.name, min(arguments.timeout, ASKING_SECONDS))
    if arguments.output == "json":
        more = holders_json(held) | archived_json(archived) | ({"compaction": compaction} if compacted else {})
        print_json(topic_json(described) | more)
        return 0
    print(f"topic {described.name}, id {described.topic_id.hex()}\n")
    print_table(
        ("partition", "leader", "leader address", "leader epoch", "replicas"),
        [
            (part.partition, part.leader, part.leader_address, part.leader_epoch, ",".join(map(str, part.replicas)))
            for part in described.partitions
        ],
    )
    if compaction:
        print()
        print_table([key.replace("_", " ") for key in compaction[0]], [list(row.values()) for row in compaction])
    _print_holders(held)
    print()
    print_table(
        ("config", "value", "default", "meaning"),
        [
            (entry.name, entry.value, "yes" if entry.is_default else "no", entry.help)
            for entry in described.config_entries
        ],
    )
    return 0


def _print_holders(held: TopicHolders) -> None:
    if held.holders:
        print()
        print_table(
            ("held for", "unread records", "size", "oldest", "writes", "to give them up"),
            [
                (
                    f"{one.kind} {one.name or '(hidden)'}",
                    one.records,
                    size(one.size_bytes),
                    f"{datetime.fromtimestamp(one.oldest_ms / 1000, UTC):%F %R} UTC",
                    "refused" if one.stops_writes else "taken",
                    one.release_command,
                )
                for one in held.holders
            ],
        )
    if held.unknown_partitions:
        partitions = first_few([str(one) for one in held.unknown_partitions])
        note(f"no leader has told whether readers hold records of partitions {partitions}")


def _compaction(name: str, status: ClusterStatus) -> list[dict[str, Any]]:
    """A row for each partition whose leader has answered."""
    leaders = [one for node in status.nodes for one in node.replicas if one.topic == name and one.role == "leader"]
    return [
        {
            "partition": one.partition,
            "compacted_offset": told.offset,
            "end_offset": one.high_watermark,
            "compacted_bytes": told.size_bytes,
            "log_bytes": one.size_bytes,
            "passes": told.passes,
            "state": told.problem or ("idle" if told.progress is None else f"compacting, {told.progress:.0%}"),
        }
        for one in sorted(leaders, key=lambda one: one.partition)
        if (told := one.compaction) is not None
    ]


def run_alter(arguments: argparse.Namespace) -> int:
    """Change configurations."""
    configs = pairs("-c", arguments.config)
    if not configs and not arguments.reset and not arguments.partitions:
        raise UsageError("nothing to change", "give -c KEY=VALUE, --reset KEY or --partitions TOTAL")
    with open_client(arguments) as client:
        result = perform(
            client,
            arguments,
            alter_topic,
            arguments.name,
            configs=configs,
            reset=arguments.reset,
            partitions=arguments.partitions,
        )
    text = _summary(result.value, "would be changed" if arguments.dry_run else "changed")
    report_losses(arguments, result.preview, topic_json(result.value), text)
    return 0


def run_delete(arguments: argparse.Namespace) -> int:
    """Delete a topic."""
    with open_client(arguments) as client:
        result = perform(client, arguments, delete_topic, arguments.name, if_exists=arguments.if_exists)
    outcome = "would be deleted" if arguments.dry_run else "deleted"
    fields = {"topic": arguments.name, "deleted": result.value and not arguments.dry_run}
    report_losses(
        arguments, result.preview, fields, f"topic {arguments.name} {outcome if result.value else 'does not exist'}"
    )
    return 0


def run_delete_records(arguments: argparse.Namespace) -> int:
    """Move the log start offsets forward."""
    with open_client(arguments) as client:
        result = perform(
            client, arguments, delete_records, arguments.topic, arguments.before, arguments.partition or ()
        )
    starts = result.value
    if arguments.output == "json":
        partitions = [{"partition": partition, "log_start_offset": start} for partition, start in starts.items()]
        fields = {"topic": arguments.topic, "partitions": partitions, "dry_run": arguments.dry_run}
        print_json(fields | losses_json(arguments, result.preview))
    else:
        column = "would start at" if arguments.dry_run else "starts at"
        print_table(("topic", "partition", column), [(arguments.topic, *entry) for entry in starts.items()])
        print_losses(arguments, result.preview)
    return 0


def _summary(changed: TopicDescription, what: str) -> str:
    configs = f", {plain(changed.configs)}{periods_text(changed.configs)}" if changed.configs else ""
    replicas = replication_factor(changed)
    return f"topic {changed.name} {what}: {len(changed.partitions)} partitions, {replicas} replicas{configs}"
