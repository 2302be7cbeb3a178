"""`quorumlog outbox`."""

import argparse
import asyncio
import inspect
import signal
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import asdict
from datetime import timedelta
from functools import partial

from quorumlog import aio, sql
from quorumlog.aio import sql as async_sql
from quorumlog.aio.sql.backlog import read_status
from quorumlog.aio.sql.dialects import DIALECTS
from quorumlog.aio.sql.drivers import Database, database_of, resolved, run_blocking
from quorumlog.aio.sql.failures import is_database_error
from quorumlog.aio.sql.ownership import describe_adoption
from quorumlog.aio.sql.publisher import adopt
from quorumlog.aio.sql.relaying import BATCH_SIZE, KEEP_SENT
from quorumlog.aio.sql.schema import script
from quorumlog.aio.sql.sent import count_expired, keep_ms_of, move_back
from quorumlog.aio.sql.store import ensure_identity, read_identity
from quorumlog.cli.arguments import CLIENT_ID, add_bootstrap, add_output, duration, moment, period, positive
from quorumlog.cli.errors import CommandFailed
from quorumlog.cli.loading import load_function
from quorumlog.cli.losses import add_dry_run
from quorumlog.cli.operating import wait_for
from quorumlog.cli.output import note, print_json, print_table
from quorumlog.cli.working.options import set_up_logging
from quorumlog.common.text import printable
from quorumlog.errors import QuorumlogError
from quorumlog.sync import connect
from quorumlog.tools.notation.text import counted, shortened
from quorumlog.util.signals import handling_async

Open = Callable[[], object]


def outbox(parser: argparse.ArgumentParser) -> None:
    """Relay a database's outbox to the cluster, or show what waits in it."""
    verbs = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)

    relay = verbs.add_parser("relay", help="send each committed row exactly once; of several relays, one is active")
    relay.add_argument("name", help="one name for each database; the relay uses the topic NAME.outbox")
    relay.add_argument(
        "--batch-size", type=positive, default=BATCH_SIZE, metavar="N", help=f"rows at once (default {BATCH_SIZE})"
    )
    relay.add_argument("--until-idle", action="store_true", help="exit when no row can be sent")
    relay.add_argument(
        "--keep-sent",
        type=lambda text: None if text == "none" else period(text),
        default=KEEP_SENT,
        metavar="PERIOD|none",
        help=f"keep sent rows this long, for resend (default {KEEP_SENT})",
    )
    add_dry_run(relay, "count the kept rows that --keep-sent would delete; send nothing")
    add_bootstrap(relay)
    relay.set_defaults(run=partial(_run, _relay))

    status = verbs.add_parser("status", help="count unsent rows, and list refused ones; needs no cluster")
    status.add_argument("name", nargs="?", help="warn unless a relay of this name is active")
    add_output(status)
    status.set_defaults(run=partial(_run, _status))

    resend = verbs.add_parser("resend", help="put sent rows back into the outbox, as after a restore")
    resend.add_argument(
        "--since", required=True, type=_since, metavar="WHEN", help="an age such as 2h, or a date and time"
    )
    resend.set_defaults(run=partial(_run, _resend))

    adoption = verbs.add_parser("adopt", help="give a relay's name to a database that replaces the one that had it")
    adoption.add_argument("name", help="the relay's name")
    add_dry_run(adoption, "only show which database has the name")
    add_bootstrap(adoption)
    adoption.set_defaults(run=partial(_run, _adopt))

    schema = verbs.add_parser("schema", help="print the SQL that creates the tables")
    schema.add_argument("dialect", choices=list(DIALECTS), help="the kind of database")
    schema.set_defaults(run=_schema)

    for verb in (relay, status, resend, adoption):
        about = "a function, plain or async, that opens a database connection"
        verb.add_argument("--connect", required=True, metavar="MODULE:FUNCTION", help=about)


def _run(command: Callable[[Open, argparse.Namespace], None], arguments: argparse.Namespace) -> int:
    hint = "for the function connect in ./database.py, write --connect database:connect"
    try:
        command(load_function("--connect", arguments.connect, hint), arguments)
    except Exception as error:
        if isinstance(error, QuorumlogError | BrokenPipeError) or not is_database_error(error):
            raise
        raise CommandFailed(f"database error: {' '.join(str(error).split())}", f"check {arguments.connect}") from error
    return 0


def _relay(open_database: Open, arguments: argparse.Namespace) -> None:
    if arguments.dry_run:
        keep_ms = keep_ms_of(arguments.keep_sent)
        expired = _use(open_database, partial(count_expired, keep_ms=keep_ms)) if keep_ms else 0
        print(f"would delete {counted(expired, 'kept row')}")
        return
    cluster = {"bootstrap": arguments.bootstrap, "tls": arguments.tls, "client_id": CLIENT_ID, "lazy": True}
    options = {
        "name": arguments.name,
        "batch_size": arguments.batch_size,
        "until_idle": arguments.until_idle,
        "keep_sent": arguments.keep_sent,
    }

    async def relay_async() -> None:
        async with aio.connect(**cluster) as client:
            task = asyncio.ensure_future(async_sql.relay(client, open_database, **options))
            with handling_async(lambda _: task.cancel(), [signal.SIGTERM]), suppress(asyncio.CancelledError):
                await task

    set_up_logging()
    if inspect.iscoroutinefunction(open_database):
        asyncio.run(relay_async())
    else:
        with connect(**cluster) as client:
            sql.relay(client, open_database, **options)


def _use[T](open_database: Open, work: Callable[[Database], Awaitable[T]]) -> T:
    is_async = inspect.iscoroutinefunction(open_database)

    async def use() -> T:
        database = database_of(await resolved(open_database()) if is_async else open_database(), blocking=not is_async)
        try:
            return await work(database)
        finally:
            await database.close()

    return asyncio.run(use()) if is_async else run_blocking(use())


def _since(text: str) -> float | timedelta:
    with suppress(argparse.ArgumentTypeError):
        return moment(text)
    with suppress(argparse.ArgumentTypeError, OverflowError):
        return timedelta(seconds=duration(text))
    raise argparse.ArgumentTypeError(f"{text!r} is not an age or a time: write 2h, or 2030-01-31T09:00Z")


def _resend(open_database: Open, arguments: argparse.Namespace) -> None:
    async def move(database: Database) -> int:
        async with database.transaction():
            return await move_back(database, arguments.since)

    count = _use(open_database, move)
    print(f"rows put back for the relay to send: {count}")
    if not count:
        note("warning: no rows are kept from that time; see the relay's --keep-sent")


def _adopt(open_database: Open, arguments: argparse.Namespace) -> None:
    name = arguments.name
    identity = _use(open_database, read_identity if arguments.dry_run else partial(ensure_identity, name=name))
    with connect(arguments.bootstrap, tls=arguments.tls, client_id=CLIENT_ID) as client:
        if arguments.dry_run:
            print(printable(f"would {wait_for(client, describe_adoption, name, identity)}"))
            return
        wait_for(client, adopt, name, identity)
    print(printable(f"the name {name} now belongs to {identity.location}"))


def _schema(arguments: argparse.Namespace) -> int:
    print(script(DIALECTS[arguments.dialect]))
    return 0


def _status(open_database: Open, arguments: argparse.Namespace) -> None:
    found = _use(open_database, read_status)
    if arguments.name not in (None, found.relay):
        note(f"warning: no relay called {arguments.name} is active")
    elif found.ready and not found.relay:
        note("warning: rows wait, and no relay is active")
    if arguments.output == "json":
        errors = [
            asdict(row) | {"key": None if row.key is None else row.key.decode(errors="backslashreplace")}
            for row in found.errors
        ]
        print_json(asdict(found) | {"errors": errors})
        return
    counts = found.ready, found.delayed, found.refused, found.held_back, f"{found.oldest_age:.1f} s", found.relay
    print_table(("ready", "delayed", "refused", "held back", "oldest", "active relay"), [counts])
    if found.errors:
        print()
        rows = [(row.number, row.id, row.topic, shortened(row.key), row.error) for row in found.errors]
        print_table(("number", "refused id", "topic", "key", "error"), rows)
