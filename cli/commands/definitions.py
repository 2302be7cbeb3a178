"""`quorumlog amqp import` and `export`."""

import argparse
import asyncio
import sys
from contextlib import AbstractAsyncContextManager, nullcontext
from pathlib import Path

from quorumlog import aio
from quorumlog.cli.arguments import CLIENT_ID, CONNECT_SECONDS
from quorumlog.cli.errors import CommandFailed
from quorumlog.cli.input_files import STDIN, located
from quorumlog.cli.losses import add_confirm, add_dry_run, losses_json, print_losses, require_confirmed
from quorumlog.cli.operating import guard_of
from quorumlog.cli.output import Progress, print_json, print_table
from quorumlog.cli.streams import reason
from quorumlog.cli.waiting import Waiting
from quorumlog.common.files import replace_file
from quorumlog.common.paths import path_argument
from quorumlog.common.text import FILE_BYTES_MAX, printable
from quorumlog.errors import QuorumlogError
from quorumlog.tools.definitions.document import SECURITY_LISTS, DefinitionsInvalid, Entry, Json, parse
from quorumlog.tools.definitions.plan import KINDS, Plan
from quorumlog.tools.definitions.transfer import carry_out, export_definitions, plan_import
from quorumlog.tools.notation.text import counted, to_json
from quorumlog.tools.operations.amqp import preview_imported_policies
from quorumlog.tools.operations.previews import Preview


def add_import_options(parser: argparse.ArgumentParser) -> None:
    """Add what `run_import` takes."""
    parser.add_argument("file", type=path_argument, help="an export of RabbitMQ or quorumlog; - for standard input")
    parser.add_argument("--vhost", help="import only this virtual host, without users; or where the file of one goes")
    about = "leave out users and permissions, which a cluster with permissions off refuses"
    parser.add_argument("--without-users", action="store_true", help=about)
    add_dry_run(parser, "change nothing, and list what would be skipped")
    add_confirm(parser)


def add_export_options(parser: argparse.ArgumentParser) -> None:
    """Add what `run_export` takes."""
    parser.add_argument("file", type=path_argument, nargs="?", help="where to write it (default: standard output)")
    parser.add_argument("--vhost", help="only this virtual host, without users and their password hashes")


def _connect(arguments: argparse.Namespace) -> AbstractAsyncContextManager[aio.Client]:
    timeout = min(CONNECT_SECONDS, arguments.timeout)
    return aio.connect(
        arguments.bootstrap, tls=arguments.tls, client_id=CLIENT_ID, timeout=timeout, on_waiting=Waiting()
    )


def run_import(arguments: argparse.Namespace) -> int:
    """Import definitions. Entries that the cluster refuses fail the command; skipped ones do not."""
    path = arguments.file
    try:
        with nullcontext(sys.stdin.buffer) if path == STDIN else path.open("rb") as source:
            data = source.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise CommandFailed(f"cannot read {path}: {reason(error)}", "name a readable definitions file") from None
    try:
        plan, preview = asyncio.run(_import(arguments, parse(data)))
    except DefinitionsInvalid as error:
        raise CommandFailed(located(path, error.message), error.hint) from None
    if arguments.output == "json":
        print_json({"dry_run": arguments.dry_run, **plan.report(), **losses_json(arguments, preview)})
    else:
        _print_report(plan, dry_run=arguments.dry_run)
        print_losses(arguments, preview)
    plan.check_enforced()  # a dry run lists what it can, and then fails as the import would
    if plan.refused:
        message = f"the cluster refused {counted(len(plan.refused), 'definition')}; the others are imported"
        raise CommandFailed(message, "remove the cause, and import the file again")
    return 0


async def _import(arguments: argparse.Namespace, document: Entry) -> tuple[Plan, Preview]:
    if arguments.without_users:
        kept = {key: value for key, value in document.fields.items() if key not in SECURITY_LISTS}
        document = Entry(document.place, kept)
    async with _connect(arguments) as client:
        plan, progress = await plan_import(client, document, arguments.vhost, arguments.timeout), Progress()
        if not arguments.dry_run:
            plan.check_enforced()  # outside the `try`, whose note says that a part was imported
        preview = await preview_imported_policies(client, guard_of(arguments), plan)
        require_confirmed(arguments, preview)
        try:
            if not arguments.dry_run:
                await carry_out(client, plan, arguments.timeout, progress.show)
        except QuorumlogError as error:
            error.add_note("the import is incomplete; once the cause is removed, running it again adds the rest")
            raise
        finally:
            progress.clear()
    return plan, preview


def _print_report(plan: Plan, *, dry_run: bool) -> None:
    rows = [(kind, count, plan.existing[kind]) for kind, count in plan.report()["imported"].items()]
    print_table(["kind", "to-import" if dry_run else "imported", "existing"], rows)
    lines = [f"{'would skip' if dry_run else 'skipped'} {one}" for one in plan.skipped]
    lines += [f"{'would import' if dry_run else 'imported'} in part {one}" for one in plan.partial]
    lines += [f"refused {one}" for one in plan.refused] + [f"warning: {one}" for one in plan.warnings]
    for line in lines + ["dry run: nothing was changed"] * dry_run:
        print(printable(line))


def run_export(arguments: argparse.Namespace) -> int:
    """Write the definitions."""

    async def fetch() -> Json:
        async with _connect(arguments) as client:
            return await export_definitions(client, arguments.vhost, arguments.timeout)

    document, path = asyncio.run(fetch()), arguments.file
    if path in (None, STDIN):
        print_json(document)
        return 0
    try:
        _write_private(path, f"{to_json(document, indent=2)}\n".encode())
    except OSError as error:
        raise CommandFailed(f"cannot write {path}: {reason(error)}", "name a file in a writable folder") from None
    counts = {kind: len(document[kind]) for kind in (*KINDS, "users") if kind in document}
    if arguments.output == "json":
        print_json({"exported": counts})
    else:
        print_table(["kind", "exported"], list(counts.items()))
    return 0


def _write_private(path: Path, data: bytes) -> None:
    """Write a file that only its owner can read, as it has password hashes. A failure leaves the old file intact."""
    if path.exists() and not path.is_file():  # such as a pipe
        path.write_bytes(data)
        return
    replace_file(path.resolve(), data)
