"""`quorumlog schedule`, `quorumlog delayed` and `quorumlog cancel`."""

import argparse
from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import partial

from quorumlog.cli.arguments import add_common, open_client, pair, positive
from quorumlog.cli.errors import CommandFailed
from quorumlog.cli.filters import add_filter, reader_of, searching
from quorumlog.cli.losses import add_dry_run, report_dry_run
from quorumlog.cli.operating import perform
from quorumlog.cli.output import note, print_json, print_table
from quorumlog.cli.people import labels_of
from quorumlog.cli.queue_names import add_vhost, resolve
from quorumlog.common.text import first_few
from quorumlog.core.handles import Handle
from quorumlog.records import Schedule
from quorumlog.sync import Client
from quorumlog.tools.notation.descriptions import delayed_json, header_previews, schedule_json
from quorumlog.tools.notation.records import content_fields
from quorumlog.tools.notation.text import counted, shortened
from quorumlog.tools.operations.schedules import (
    NewSchedule,
    ScheduleContent,
    cancel_delayed,
    delete_schedule,
    find_contents,
    put_schedule,
    topic_meant,
)


def delayed(parser: argparse.ArgumentParser) -> None:
    """List delayed messages that are not due yet, the soonest first."""
    parser.add_argument("topic", help="topic or queue that they were sent to")
    parser.add_argument("-n", "--limit", type=positive, default=100, help="at most this many (default 100)")
    parser.add_argument("--exchange", action="store_true", help="the name is that of an x-delayed-message exchange")
    add_vhost(parser)
    add_common(parser)
    add_filter(parser)
    parser.set_defaults(run=run_delayed)


def run_delayed(arguments: argparse.Namespace) -> int:
    """List delayed messages with their handles."""
    with open_client(arguments) as client:
        topic = (
            _topic_of_exchange(client, arguments) if arguments.exchange else resolve(client, arguments.topic, arguments)
        )
        with searching(arguments, reader := reader_of(arguments)) as search:
            messages = [reader.shown(one) for one in client.delayed(topic, limit=arguments.limit, **search)]
    if arguments.output == "json":
        print_json([delayed_json(one) | content_fields(one) for one in messages])
    else:
        rows = [
            (_time(one.due), one.handle, shortened(one.key), shortened(one.value) if one.readable else "(needs read)")
            for one in messages
        ]
        print_table(("due", "handle", "key", "value"), rows)
    if len(messages) == arguments.limit:
        note("there may be more; raise --limit")
    return 0


def _topic_of_exchange(client: Client, arguments: argparse.Namespace) -> str:
    vhost, name = arguments.vhost or "/", arguments.topic
    for one in client.amqp.describe(timeout=arguments.timeout).exchanges:
        if (one.vhost, one.name) == (vhost, name) and one.stored_as:
            return one.stored_as
    raise CommandFailed(f"virtual host {vhost!r} has no delayed exchange {name!r}", "see quorumlog amqp exchanges")


def cancel(parser: argparse.ArgumentParser) -> None:
    """Cancel delayed messages that are not due yet."""
    parser.add_argument("handles", nargs="+", metavar="HANDLE", help="as printed by delayed, or by produce --delay")
    add_dry_run(parser, "only look for them")
    add_common(parser)
    parser.set_defaults(run=run_cancel)


def run_cancel(arguments: argparse.Namespace) -> int:
    """Cancel each message. Raises CommandFailed if it is too late for any."""
    handles = [Handle.parse(text) for text in arguments.handles]
    with open_client(arguments) as client:
        in_time = perform(client, arguments, cancel_delayed, handles).value
    if arguments.output == "json":
        dry_run = {"dry_run": True} if arguments.dry_run else {}
        print_json([{"handle": handle, "cancelled": done} | dry_run for handle, done in in_time.items()])
    else:
        yes, no = ("would be cancelled", "not pending") if arguments.dry_run else ("cancelled", "too late")
        print_table(("handle", "result"), [(handle, yes if done else no) for handle, done in in_time.items()])
    late = len(in_time) - sum(in_time.values())
    if late and not arguments.dry_run:
        raise CommandFailed(
            f"too late for {counted(late, 'message')}", "a message can be cancelled only until it is due"
        )
    return 0


def schedule(parser: argparse.ArgumentParser) -> None:
    """Create, list, pause, run and delete cron schedules."""
    verbs = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)

    put = verbs.add_parser("put", help="create or replace a schedule")
    put.add_argument("name", help="schedule name, unique within the topic")
    put.add_argument("topic", help="topic or queue to send to")
    put.add_argument("value", help="the value of each record")
    put.add_argument("--cron", required=True, metavar="RULE", help="in quotes, such as '0 3 * * *' or @hourly")
    put.add_argument("--zone", default="UTC", help="time zone of the rule, such as Europe/Berlin (default UTC)")
    put.add_argument("--key", help="the key of each record")
    put.add_argument("-H", "--header", type=pair, action="append", default=[], metavar="NAME=VALUE", help="repeatable")
    put.add_argument(
        "--skip-if-pending", action="store_true", help="for a queue: skip a run until the previous one is done"
    )
    add_dry_run(put, "only show the schedule that it would replace")
    put.set_defaults(run=run_put)

    listing = verbs.add_parser("list", help="list schedules and their next runs")
    listing.add_argument("topic", nargs="?", help="topic or queue (default: all)")
    listing.set_defaults(run=run_list)

    delete = verbs.add_parser("delete", help="delete a schedule")
    delete.add_argument("name", help="schedule name")
    delete.add_argument("topic", nargs="?", help="topic or queue; needed if several have a schedule of that name")
    delete.add_argument("--if-exists", action="store_true", help="succeed if there is no such schedule")
    add_dry_run(delete, "only look for it")
    delete.set_defaults(run=run_delete)

    for name, done, what in (
        ("pause", "paused", "stop a schedule until it is resumed"),
        ("resume", "resumed", "let a paused schedule run again"),
        ("run", "ran", "send a schedule's record now"),
    ):
        change = verbs.add_parser(name, help=what)
        change.add_argument("name", help="schedule name")
        change.add_argument("topic", nargs="?", help="topic or queue; needed if several have a schedule of that name")
        change.set_defaults(run=partial(run_change, name, done))
        add_vhost(change)
        add_common(change)

    for verb in (put, listing, delete):
        add_vhost(verb)
        add_common(verb)


def run_put(arguments: argparse.Namespace) -> int:
    """Put a schedule, and show when it runs next."""
    new = NewSchedule(
        name=arguments.name,
        topic=arguments.topic,
        cron=arguments.cron,
        zone=arguments.zone,
        value=arguments.value,
        key=arguments.key,
        headers=arguments.header,
        skip_if_pending=arguments.skip_if_pending,
        vhost=arguments.vhost,
    )
    with open_client(arguments) as client:
        stored = perform(client, arguments, put_schedule, new).value
    if arguments.dry_run:
        return _print_replaced(arguments, stored)
    assert stored is not None
    if arguments.output == "json":
        print_json(schedule_json(stored))
    else:
        _print([stored], {})
    return 0


def _print_replaced(arguments: argparse.Namespace, old: Schedule | None) -> int:
    if old is None:
        text = f"create schedule {arguments.name}"
    else:
        text = f"replace schedule {arguments.name}, {old.cron!r} in {old.zone}, and its record"
    report_dry_run(arguments, text, name=arguments.name, replaces=None if old is None else schedule_json(old))
    return 0


def _topic(client: Client, arguments: argparse.Namespace, schedule: str | None = None) -> str | None:
    return perform(client, arguments, topic_meant, arguments.topic, arguments.vhost, schedule).value


def run_list(arguments: argparse.Namespace) -> int:
    """List schedules."""
    with open_client(arguments) as client:
        schedules = client.schedules.list(_topic(client, arguments), timeout=arguments.timeout)
        owners = labels_of(client, (one.owner for one in schedules if one.owner), arguments.timeout)
        contents = perform(client, arguments, find_contents, schedules).value if arguments.output != "json" else []
    if arguments.output == "json":
        print_json([schedule_json(one) for one in schedules])
    else:
        _print(schedules, owners, contents)
    return 0


def run_delete(arguments: argparse.Namespace) -> int:
    """Delete a schedule. Raises CommandFailed if there is none."""
    with open_client(arguments) as client:
        topic = _topic(client, arguments, arguments.name)
        deleted = perform(client, arguments, delete_schedule, arguments.name, topic).value.existed
    if not deleted and not arguments.if_exists:
        raise CommandFailed(f"no schedule {arguments.name!r}", "see quorumlog schedule list")
    if arguments.output == "json":
        print_json({"name": arguments.name, "deleted": deleted} | ({"dry_run": True} if arguments.dry_run else {}))
    else:
        verb = "would delete" if arguments.dry_run else "deleted"
        print(f"{verb} schedule {arguments.name}" if deleted else f"no schedule {arguments.name}")
    return 0


def run_change(verb: str, done: str, arguments: argparse.Namespace) -> int:
    """Pause, resume or run a schedule."""
    with open_client(arguments) as client:
        topic = _topic(client, arguments, arguments.name)
        getattr(client.schedules, verb)(arguments.name, topic, timeout=arguments.timeout)
    if arguments.output == "json":
        print_json({"name": arguments.name, done: True})
    else:
        print(f"{done} schedule {arguments.name}")
    return 0


def _time(when: datetime | None) -> str:
    return f"{when:%Y-%m-%d %H:%M:%S} UTC" if when else ""


def _content_columns(contents: Sequence[ScheduleContent]) -> dict[str, list[str]]:
    """Only those in which some schedule has a value."""
    columns = {
        "queue": [one.queue or "" for one in contents],
        "key": [shortened(one.record.key) if one.record and one.record.key else "" for one in contents],
        "headers": [first_few(header_previews(one.record)) if one.record else "" for one in contents],
    }
    return {title: cells for title, cells in columns.items() if any(cells)}


def _print(
    schedules: Sequence[Schedule], owners: Mapping[str | None, str | None], contents: Sequence[ScheduleContent] = ()
) -> None:
    further = _content_columns(contents)
    if owners:
        further = {"owner": [owners.get(one.owner) or "" for one in schedules]} | further
    rows = [
        (
            one.name,
            one.topic,
            one.cron,
            one.zone,
            "paused" if one.paused else "suspended" if one.suspended else _time(one.next_run),
            _time(one.last_run),
            str(one.skipped) if one.skip_if_pending else "",
            *(cells[at] for cells in further.values()),
        )
        for at, one in enumerate(schedules)
    ]
    print_table(("name", "topic", "cron", "zone", "next run", "last run", "skipped", *further), rows)
    if any(one.suspended for one in schedules):
        note("warning: a schedule is suspended if its owner is deleted or lacks write, or a storage limit is reached")
