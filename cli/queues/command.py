"""`quorumlog queue`: creates, inspects and empties work queues."""

import argparse
import os
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from operator import itemgetter
from typing import Any, cast

from quorumlog.aio.activity.types import ConsumerInfo
from quorumlog.aio.queueing.names import (
    is_work_queue,
)
from quorumlog.cli.arguments import (
    ClientCommand,
    add_common,
    argument_type,
    pair,
    pairs,
    period,
    position,
    positive,
    whole,
    with_client,
)
from quorumlog.cli.errors import UsageError
from quorumlog.cli.losses import add_guard, report_losses
from quorumlog.cli.operating import perform
from quorumlog.cli.output import Cell, note, or_unknown, print_json, print_table
from quorumlog.cli.people import labels_of
from quorumlog.cli.queue_names import add_vhost
from quorumlog.cli.queues.messages import add_message_commands, report
from quorumlog.common.mqtt_shares import is_share_queue
from quorumlog.common.queues.backoff import retry_seconds
from quorumlog.common.queues.key_hashes import hash_of_key
from quorumlog.common.text import printable
from quorumlog.common.units import in_words
from quorumlog.core.queues.setting_kinds import SWITCH, TAGS
from quorumlog.core.queues.settings import SETTING_NAMES, SETTINGS, QueueChanges, QueueInfo
from quorumlog.errors import QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.names import EARLIEST_LOCAL
from quorumlog.sync import Client
from quorumlog.tools.operations.queue_counts import describe_queue, list_queues
from quorumlog.tools.operations.queues import alter_queue, create_queue, delete_queue, resume_queue


def queue(parser: argparse.ArgumentParser) -> None:
    """Create, inspect, purge, redrive and delete work queues."""
    commands = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)

    def add(name: str, command: ClientCommand, what: str) -> argparse.ArgumentParser:
        one = commands.add_parser(name, help=what, description=f"{what.capitalize()}.")
        if name != "list":
            one.add_argument("name", help="queue name")
        if name != "create":
            add_vhost(one)
        add_common(one)
        one.set_defaults(run=with_client(command))
        return one

    create = add("create", _create, "create a queue, with its own topic or attached to one")
    _add_settings(create)
    create.add_argument("--priorities", type=whole, metavar="N", help="deliver by priority, from N down to 0")
    create.add_argument("--ordered-by", choices=("key",), help="run messages with the same key one after another")
    create.add_argument(
        "--remember",
        type=period,
        metavar="PERIOD",
        help="run each id once, and keep its outcome this long",
    )
    create.add_argument("--topic", help="attach to this existing topic")
    create.add_argument(
        "--tag", action="append", default=[], help="with --topic: only records with this tag; repeatable"
    )
    create.add_argument(
        "--start",
        type=_start,
        default="start",
        metavar="start|earliest-local|end|@TIME",
        help="with --topic (default start); earliest-local leaves out the records that only an archive has",
    )
    create.add_argument(
        "--follow-retention", action="store_true", help="with --topic: let a set retention delete unsettled records"
    )
    create.add_argument("-p", "--partitions", type=positive, help="of its own topic (default 1)")
    create.add_argument("-r", "--replicas", type=positive, help="of its own topic (default 3)")
    create.add_argument(
        "-c", "--config", type=pair, action="append", metavar="KEY=VALUE", help="of its own topic; repeatable"
    )
    create.add_argument(
        "--if-not-exists",
        action="store_true",
        help="accept an existing queue; it then keeps at least what is asked for",
    )
    alter = add("alter", _alter, "change the settings of a queue")
    _add_settings(alter)
    tags = alter.add_mutually_exclusive_group()
    tags.add_argument("--tag", action="append", help="replace the tags of an attached queue; repeatable")
    tags.add_argument("--all-tags", dest="tag", action="store_const", const=[], help="remove its tag filter")
    add_guard(alter)
    add("list", _list, "list queues with their counts")
    add("describe", _describe, "show the counts and settings of a queue")
    add_message_commands(add)
    resume = add("resume", _resume, "end the pauses that workers have asked for")
    resume.add_argument("-k", "--key", type=os.fsencode, help="only the pause of this key")
    delete = add("delete", _delete, "delete a queue with its messages")
    delete.add_argument("--if-exists", action="store_true", help="succeed if there is no such queue")
    add_guard(delete)


def _add_settings(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("settings", argument_default=argparse.SUPPRESS)
    # The flags that take a value come first. Tags have flags of their own, which differ between create and alter.
    for setting in sorted(SETTINGS, key=lambda setting: bool(setting.kind.choices)):
        flag = "--" + setting.name.replace("_", "-")
        if setting.kind is SWITCH:
            group.add_argument(flag, action=argparse.BooleanOptionalAction, help=setting.help)
        elif setting.kind.choices:
            group.add_argument(flag, choices=setting.kind.choices, help=setting.help)
        elif setting.kind is not TAGS:
            metavar = setting.kind.form + ("|none" if setting.allows_none else "")
            group.add_argument(flag, type=argument_type(setting.parse), metavar=metavar, help=setting.help)


def _settings(arguments: argparse.Namespace) -> QueueChanges:
    settings = {name: value for name, value in vars(arguments).items() if name in SETTING_NAMES}
    for setting in SETTINGS:
        if settings.get(setting.name) in setting.kind.choices:  # argparse has checked its text, but not parsed it
            settings[setting.name] = setting.parse(settings[setting.name])
    if arguments.tag is not None:
        settings["tags"] = arguments.tag
    return cast("QueueChanges", settings)


def _start(text: str) -> object:
    return text if text == EARLIEST_LOCAL else position(text)


def _create(client: Client, arguments: argparse.Namespace) -> None:
    start = arguments.start
    if start != EARLIEST_LOCAL and start.offset is not None:
        raise UsageError("a queue cannot start at an offset", "use --start start, earliest-local, end or @TIME")
    flags = {name: getattr(arguments, name) for name in ("priorities", "ordered_by", "remember", "topic")}
    flags |= {"follow_retention": arguments.follow_retention or None}
    info = perform(
        client,
        arguments,
        create_queue,
        arguments.name,
        _settings(arguments),
        **{name: value for name, value in flags.items() if value is not None},
        start=start if start == EARLIEST_LOCAL else start.word or start.time,
        partitions=arguments.partitions,
        replicas=arguments.replicas,
        configs=pairs("--config", arguments.config),
        if_not_exists=arguments.if_not_exists,
    ).value
    dead = f"go to {info.dead_letters}" if info.dead_letters else "are dropped"
    report(arguments, asdict(info), f"queue {info.name} reads topic {info.topic}; dead letters {dead}{_expiry(info)}")


def _alter(client: Client, arguments: argparse.Namespace) -> None:
    if not (settings := _settings(arguments)):
        raise UsageError("no setting to alter was given", "see quorumlog queue alter --help")
    result = perform(client, arguments, alter_queue, arguments.name, arguments.vhost, settings)
    if (info := result.value.info) is None:
        report_losses(
            arguments, result.preview, {"name": result.value.stored_as}, f"would alter queue {arguments.name}"
        )
    else:
        report(arguments, asdict(info), f"altered queue {arguments.name}{_expiry(info)}")


def _resume(client: Client, arguments: argparse.Namespace) -> None:
    key_hash = None if arguments.key is None else hash_of_key(arguments.key)
    ended = perform(client, arguments, resume_queue, arguments.name, arguments.vhost, key_hash).value
    report(arguments, {"ended": ended}, f"pauses ended in queue {arguments.name}: {ended}")


def _expiry(info: QueueInfo) -> str:
    return "" if info.ttl is None else f"; messages expire after {in_words(info.ttl)}"


def _topic_cell(queue: dict[str, Any]) -> str | None:
    if queue["lease"] is None:  # only work queues have one
        return "(transient)" if queue["topic"] is None else "(stream)"
    return str(queue["topic"]) if queue["name"] == queue["amqp_name"] else None


def _print_counts(queues: list[dict[str, Any]]) -> None:
    columns = ["ready", "leased", "delayed", "dead", "workers"]
    columns += ["missed"] if any(one["follow_retention"] for one in queues) else []
    columns += ["limited_by"] if any(one["limited_by"] for one in queues) else []
    hosts = ["vhost"] if any(one["vhost"] != "/" for one in queues) else []
    rows = [
        (
            one["amqp_name"],
            _topic_cell(one),
            *(one[name] if name == "limited_by" else or_unknown(one[name]) for name in columns),
            or_unknown(one["oldest_age"]) or None,
            *(one[name] for name in hosts),
        )
        for one in queues
    ]
    print_table(("queue", "topic", *(name.replace("_", " ") for name in columns), "oldest (s)", *hosts), rows)
    for one in queues:
        for problem in one["problems"]:
            print(printable(f"problem: {one['amqp_name']} {problem}"))


def _list(client: Client, arguments: argparse.Namespace) -> None:
    listed = perform(client, arguments, list_queues, arguments.vhost).value
    queues = [counted.fields | {"unknown": counted.unknown} for counted in listed]
    if arguments.output == "json":
        print_json(sorted(queues, key=itemgetter("name")))
    else:
        _print_counts(sorted(queues, key=itemgetter("vhost", "amqp_name")))


def _describe(client: Client, arguments: argparse.Namespace) -> None:
    counted = perform(client, arguments, describe_queue, arguments.name, arguments.vhost).value
    queue = counted.activity
    found: dict[str, Any] = counted.fields | {"unknown": counted.unknown}
    found["retry_seconds"] = retry_seconds(found["max_attempts"], found["backoff"]) if found["max_attempts"] else None
    if arguments.output == "json":
        print_json(found)
        return
    _print_counts([found])
    consumers: list[ConsumerInfo] = []
    if queue is not None and queue.consumers:
        with suppress(QuorumlogError):  # the rest is worth showing without them
            consumers = client.activity.consumers(queue.name, vhost=queue.vhost, timeout=arguments.timeout)
    names = (*SETTING_NAMES, "priorities", "ordered_by", "remember", "partitions")
    rows = {name.replace("_", "-"): _setting(found[name]) for name in names if queue is None or is_work_queue(queue)}
    if owner := found["owner"]:
        rows["owner"] = _setting(labels_of(client, [owner], arguments.timeout)[owner])
    if "max-attempts" in rows:
        rows["retries-last"] = "no retries" if found["max_attempts"] == 1 else _roughly(found["retry_seconds"])
        is_declared_by_amqp = queue is not None and queue.amqp is not None
        policy = pb.QueuePolicy(follows_retention=found["follow_retention"])
        is_mqtt_share = is_share_queue(pb.Queue(name=found["name"], topic=found["topic"], policy=policy))
        if is_declared_by_amqp or is_mqtt_share or any(one.protocol == "amqp" for one in consumers):
            rows["note"] = "AMQP and MQTT consumers have no lease, and retry at once, without the backoff"
    if found["follow_retention"]:
        rows |= {"follow-retention": "yes", "group": _setting(found["group"])}
    if queue is not None and queue.keeps_exhausted:
        rows["dead-letters"] = f"{found['dead_letters'] or 'a queue added at first use'}, only after the last attempt"
    if queue is not None and queue.amqp is not None:
        if (exchange := queue.amqp.arguments.get("x-dead-letter-exchange")) is not None:
            rows["dead-letters"] = f"exchange {exchange!r}"
        rows |= {"stored-as": _setting(queue.stored_as), "policy": _setting(queue.amqp.policy)}
        rows |= {name: str(value) for name, value in queue.amqp.arguments.items()}
    print()
    print_table(("setting", "value"), list(rows.items()))
    if found["totals"]:
        print()
        print_table(("since creation", "messages"), list(found["totals"].items()))
    _print_keys(found)
    _print_workers(consumers)


def _print_keys(found: dict[str, Any]) -> None:
    if found["paused_for"]:
        print(f"\na job has paused the queue for {_roughly(found['paused_for'])} more")
    if not (found["fair_by"] or found["paused_keys"]):
        return
    if found["keys"] is None:
        note("its keys are unknown: they need the permission to read the queue, and a leader for each partition")
    elif found["keys"]:
        print()
        print_table(("key", "waiting", "running", "paused"), [_key_cells(one) for one in found["keys"]])
    if found["paused_keys"]:
        print(f"paused keys in all: {found['paused_keys']}")
    if found["is_listing_keys"]:
        note("the leader has not sorted the whole backlog by key yet, so more jobs wait than are shown for the keys")


def _key_cells(one: dict[str, Any]) -> Sequence[Cell]:
    key = "(no key)" if one["key"] is None else one["key"] or '""'
    paused = f"for {_roughly(one['paused_for'])}" if one["paused_for"] else None
    return key, one["waiting"], one["running"], paused


def _print_workers(consumers: list[ConsumerInfo]) -> None:
    held = Counter[tuple[str, str, int | None]]()
    for one in consumers:  # a worker is one for each partition
        held[one.client, one.host or one.address, one.pid] += one.held
    if held:
        print()
        print_table(("worker", "host", "pid", "held"), [(*worker, count) for worker, count in held.items()])


def _roughly(seconds: float | None) -> str:
    if seconds is None:
        return "forever"
    unit, length = ("s", 1) if seconds < 600 else ("m", 60) if seconds < 36_000 else ("h", 3600)
    return f"about {seconds / length:.{1 if 0 < seconds < 10 else 0}f}{unit}"


def _setting(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, tuple):
        return ",".join(map(_setting, value))
    return f"{value:.12g}s" if isinstance(value, float) else "none" if value is None else str(value)


def _delete(client: Client, arguments: argparse.Namespace) -> None:
    result = perform(client, arguments, delete_queue, arguments.name, arguments.vhost, if_exists=arguments.if_exists)
    if result.value:
        verb = "would delete" if arguments.dry_run else "deleted"
        report_losses(arguments, result.preview, {"deleted": not arguments.dry_run}, f"{verb} queue {arguments.name}")
    else:
        report(arguments, {"deleted": False}, f"queue {arguments.name} does not exist")
