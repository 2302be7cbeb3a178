"""`quorumlog backup`."""

import argparse
import asyncio
import math
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from pathlib import Path
from typing import Any

from quorumlog import aio
from quorumlog.cli.archive.next_steps import next_steps
from quorumlog.cli.arguments import (
    CLIENT_ID,
    add_allow_open,
    add_bootstrap,
    add_output,
    argument_type,
    duration,
    open_cluster,
    pair,
    pairs,
    positive_32,
)
from quorumlog.cli.errors import FAILED, CommandFailed, ExtraMissing, UsageError
from quorumlog.cli.losses import add_dry_run, note_periods, report_dry_run
from quorumlog.cli.output import Progress, note, print_json, print_table
from quorumlog.common.files import is_missing
from quorumlog.common.paths import is_remote, path_argument
from quorumlog.common.text import printable, size
from quorumlog.errors import QuorumlogError
from quorumlog.proto.backup_pb2 import RecordBackupRequest
from quorumlog.proto.client_pb2 import LastBackup, Queue
from quorumlog.proto.names import MQTT_MESSAGES, MQTT_RETAINED, check_topic_name
from quorumlog.s3.errors import StoreError
from quorumlog.s3.settings import BucketUrl, parse_url
from quorumlog.tools.backup.create import BackupRun
from quorumlog.tools.backup.folder import Backup, Folder, size_of
from quorumlog.tools.backup.listing import list_backups
from quorumlog.tools.backup.mqtt import Keeping
from quorumlog.tools.backup.remote import OnProgress, Remote
from quorumlog.tools.backup.restore import RestoreRun, verify
from quorumlog.tools.backup.selection import ALL_QUEUES, Selection
from quorumlog.tools.backup.store import BackupError
from quorumlog.tools.backup.upkeep import prune, pruned_by_next
from quorumlog.tools.notation.text import counted
from quorumlog.util.clock import wall_ms

LIST_COLUMNS = {
    "number": "number",
    "created_at": "created",
    "topics": "topics",
    "queues": "queues",
    "groups": "groups",
    "size_bytes": "size",
    "state": "state",
}
"""Titles by JSON key."""


def backup(parser: argparse.ArgumentParser) -> None:
    """Back up a running cluster, and restore it into a new one."""
    verbs = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)

    create = verbs.add_parser("create", help="add a backup to a folder or bucket, copying only what is new")
    create.add_argument("--keep", type=positive_32, metavar="N", help="then delete all but the newest N intact backups")
    create.add_argument(
        "--verify",
        action=argparse.BooleanOptionalAction,
        default=True,
        help="read back new files and a rotating 30th of the old, and replace damaged ones (the default)",
    )
    create.add_argument("--verify-all", action="store_true", help="read back every file, and replace damaged ones")
    create.add_argument(
        "--warn-after",
        type=_age_limit,
        default="26h",
        metavar="DURATION",
        help="doctor and the alerts warn if no backup follows within this time, or `never` (default 26h)",
    )
    add_dry_run(create, "list the backups that --keep would delete; make no backup")
    create.set_defaults(run=run_create)

    listing = verbs.add_parser("list", help="list a folder's backups; exit code 1 if one is damaged; needs no cluster")
    listing.add_argument("--verify", action="store_true", help="check the content of each file, not only its size")
    listing.set_defaults(run=run_list)

    check = verbs.add_parser("verify", help="check every file of a backup; needs no cluster")
    check.set_defaults(run=run_verify)

    restore = verbs.add_parser("restore", help="restore a cluster, topic or queue, or continue an interrupted restore")
    only = restore.add_mutually_exclusive_group()
    only.add_argument("--topic", type=_name, metavar="NAME", help="only this topic; the cluster may be in use")
    only.add_argument("--queue", type=_name, metavar="NAME", help="only this queue; the cluster may be in use")
    only.add_argument("--queues", action="store_true", help="all queues and the AMQP topology, as a standby needs")
    restore.add_argument("--vhost", type=_name, metavar="NAME", help="the virtual host of an AMQP queue (default /)")
    restore.add_argument("--as", dest="new_name", type=_name, metavar="NAME", help="a new name for the topic or queue")
    restore.add_argument(
        "--keep-mqtt-as",
        type=_topic_name,
        metavar="NAME",
        help="if MQTT clients have already published to this cluster, move their messages to this new topic",
    )
    restore.add_argument("--skip-offsets", action="store_true", help="leave out the committed offsets of groups")
    restore.add_argument("--skip-schemas", action="store_true", help="leave the cluster's schema registry as it is")
    restore.add_argument(
        "--replicas", type=positive_32, metavar="N", help="for every topic (default: as before, at most one per node)"
    )
    restore.add_argument(
        "-c",
        "--config",
        type=pair,
        action="append",
        metavar="KEY=VALUE",
        help="set this on every topic, such as retention.ms=-1; repeatable",
    )
    add_allow_open(restore)
    restore.set_defaults(run=run_restore)

    for verb in (check, restore):
        verb.add_argument("--number", type=positive_32, metavar="N", help="which backup (default: the newest)")
    for verb in (create, restore):
        add_bootstrap(verb)
    for verb in (create, listing, check, restore):
        verb.add_argument(
            "--timeout", type=duration, default=60.0, metavar="DURATION", help="for each request (default 60s)"
        )
        verb.add_argument("folder", type=folder_argument, help="the backup folder: a path, or s3://BUCKET/PREFIX")
        add_output(verb)


def folder_argument(text: str) -> Path | BucketUrl:
    """A local path, or a folder in a bucket."""
    if not is_remote(text):
        return path_argument(text)
    if (url := parse_url(text)) is None:
        raise argparse.ArgumentTypeError(  # without the text, which may have a password
            "this URL or remote address is not supported; use a local path, or s3://BUCKET/PREFIX "
            "with the keys and endpoint in AWS_* variables"
        )
    return url


def _age_limit(text: str) -> int:
    """Parse an age limit into milliseconds; 0 for no limit."""
    return 0 if text == "never" else math.ceil(min(duration(text) * 1000, 1 << 62))


@argument_type
def _topic_name(text: str) -> str:
    check_topic_name(text + MQTT_RETAINED.removeprefix(MQTT_MESSAGES) if text else text)
    if text in (MQTT_MESSAGES, MQTT_RETAINED):
        raise ValueError(f"{text!r} is one of MQTT's own topics: choose a free name")
    return text


def _name(text: str) -> str:
    """An unset shell variable must not turn the restore of one topic into that of all."""
    if not text or text != text.encode(errors="replace").decode():
        raise argparse.ArgumentTypeError("the name is empty, or not valid UTF-8")
    return text


def _selection(arguments: argparse.Namespace) -> Selection | None:
    if arguments.vhost and not arguments.queue:
        raise UsageError("--vhost needs --queue", "add --queue NAME")
    if name := arguments.topic or arguments.queue:
        return Selection(
            "topic" if arguments.topic else "queue", name, arguments.new_name or name, arguments.vhost or "/"
        )
    if arguments.new_name:
        raise UsageError("--as renames one topic or queue", "add --topic NAME or --queue NAME")
    return ALL_QUEUES if arguments.queues else None


def run_create(arguments: argparse.Namespace) -> int:
    if arguments.verify_all and not arguments.verify:
        raise UsageError("--verify-all contradicts --no-verify", "leave out one of them")
    if arguments.keep and not arguments.verify:
        raise UsageError("--keep deletes backups only after it has verified the newer ones", "leave out --no-verify")
    if arguments.dry_run:
        return _preview_pruning(arguments)

    async def create() -> tuple[BackupRun, Backup]:
        async with _connect(arguments) as remote:
            run = BackupRun(remote, folder, on_progress)
            created = await run.run(verify_all=arguments.verify_all)
            if arguments.verify:
                await _record(remote, folder, created, arguments.warn_after, run.notes)
            return run, created

    with _open(arguments, write=True, verifies=arguments.verify) as (folder, on_progress):
        run, created = asyncio.run(create())
        try:
            run.notes += [f"warning: {one}" for one in prune(folder, arguments.keep, run.in_use)]
        except (BackupError, StoreError) as error:
            for line in (*run.notes, f"backup {created.number} is complete, but old files are left"):
                error.add_note(line)
            raise
        finally:
            _save_rotation(folder, run)
    return _report(arguments, "created", created, run.notes, run.copied_bytes)


def _preview_pruning(arguments: argparse.Namespace) -> int:
    old = []
    is_new = isinstance(arguments.folder, Path) and is_missing(arguments.folder)
    if arguments.keep and not is_new:
        with _open(arguments, write=False, lock=False) as (folder, _):
            old = [_summary(folder.load(number)) for number in pruned_by_next(folder, arguments.keep)]
    listed = "".join(f"; backup {one['number']} of {one['created_at']}" for one in old)
    report_dry_run(arguments, f"add a backup, and delete up to {counted(len(old), 'backup')}{listed}", deleted=old)
    return 0


def _save_rotation(folder: Folder, run: BackupRun) -> None:
    """The backup is good even if this fails."""
    if run.rotation is None:
        return
    try:
        folder.save_rotation(run.rotation)
    except (BackupError, StoreError, OSError) as error:
        run.notes.append(f"warning: the next run will verify the same files again: {error}")


async def _record(remote: Remote, folder: Folder, created: Backup, warn_after_ms: int, notes: list[str]) -> None:
    """The backup is good even if the cluster cannot be told of it."""
    last = LastBackup(location=printable(folder.location), number=created.number, warn_after_ms=warn_after_ms)
    age_ms = max(0, wall_ms() - created.contents.created_at_ms)
    try:
        await remote.record_backup(RecordBackupRequest(backup=last, age_ms=age_ms))
    except QuorumlogError as error:
        notes.append(f"warning: doctor and the alerts may not know of this backup: {error.message}")


def run_list(arguments: argparse.Namespace) -> int:
    with _open(arguments, write=False, lock=False) as (folder, _):
        rows: list[dict[str, Any]] = [
            dict.fromkeys(LIST_COLUMNS)
            | (_summary(one.backup) if one.backup else {})
            | {"number": one.number, "state": one.state, "problem": one.problem or None}
            for one in list_backups(folder, verify=arguments.verify)
        ]
    if arguments.output == "json":
        print_json(rows)
    else:
        shown = (row | {"size_bytes": row["size_bytes"] and size(row["size_bytes"])} for row in rows)
        print_table(list(LIST_COLUMNS.values()), [[row[key] for key in LIST_COLUMNS] for row in shown])
    if not rows:
        note(f"warning: {folder.location} has no complete backup")
    elif not arguments.verify:
        note("only the sizes of data files were checked; --verify checks their content")
    for row in (damaged := [row for row in rows if row["problem"]]):
        note(f"backup {row['number']} cannot be restored: {row['problem']}")
    return FAILED if damaged else 0


def run_verify(arguments: argparse.Namespace) -> int:
    with _open(arguments, write=False) as (folder, on_progress):
        chosen = folder.load(arguments.number)
        with folder.reading(chosen.number):
            verify(folder, chosen, on_progress)
    return _report(arguments, "verified", chosen, [])


def run_restore(arguments: argparse.Namespace) -> int:
    configs = pairs("--config", arguments.config)
    selection = _selection(arguments)
    note_periods(configs)

    def connect_client() -> aio.Connecting:
        return aio.connect(arguments.bootstrap, tls=arguments.tls, client_id=CLIENT_ID)

    async def restore() -> RestoreRun:
        async with _connect(arguments) as remote:
            run = RestoreRun(remote, folder, chosen, on_progress, skip_schemas=arguments.skip_schemas)
            if not arguments.allow_open:
                await run.check_protection(whole=selection is None)
            if selection is not None:
                await run.select(selection)
            keeping = Keeping(arguments.keep_mqtt_as, connect_client) if arguments.keep_mqtt_as else None
            await run.run(arguments.replicas, configs, keeping)
            restored = [topic.name for topic in run.backup.contents.cluster.topics]
            run.notes += await next_steps(remote.cluster, arguments, restored)
            return run

    with _open(arguments, write=False) as (folder, on_progress):
        chosen = folder.load(arguments.number)
        if arguments.skip_offsets:
            chosen.contents.ClearField("groups")
        with folder.reading(chosen.number):
            run = asyncio.run(restore())
    run.backup.contents.cluster.queues.extend(Queue(name=one.name) for one in run.attached)  # to count them
    return _report(arguments, "restored", run.backup, run.notes)


def _folder(place: Path | BucketUrl, timeout: float, verifies: bool) -> Folder:
    if isinstance(place, Path):
        return Folder(place, verifies=verifies)
    try:
        from quorumlog.tools.backup.s3.bucket import Bucket
    except ModuleNotFoundError:
        raise ExtraMissing("a backup in S3", "s3") from None
    return Folder(Bucket(place, timeout), verifies=verifies)


@contextmanager
def _open(
    arguments: argparse.Namespace, *, write: bool, lock: bool = True, verifies: bool = True
) -> Iterator[tuple[Folder, OnProgress]]:
    folder, progress = _folder(arguments.folder, arguments.timeout, verifies), Progress()
    try:
        with folder.locked(write=write) if lock else nullcontext():
            yield folder, lambda stage, done: progress.show(f"{stage}, {size(done)}")
    except QuorumlogError:  # some are OSErrors too
        raise
    except OSError as error:
        hint = "check the folder's path, permissions and free space, then run the command again"
        raise CommandFailed(f"{error.filename or folder.location}: {error.strerror}", hint) from None
    finally:
        progress.clear()


@asynccontextmanager
async def _connect(arguments: argparse.Namespace) -> AsyncIterator[Remote]:
    async with open_cluster(arguments) as cluster:
        yield Remote(cluster, arguments.timeout)


def _summary(one: Backup) -> dict[str, Any]:
    return {
        "number": one.number,
        "created_at": one.created_at,
        "topics": len(one.contents.cluster.topics),
        "queues": len(one.contents.cluster.queues),
        "groups": len(one.contents.groups),
        "size_bytes": sum(map(size_of, one.files)),
    }


def _report(
    arguments: argparse.Namespace, verb: str, done: Backup, notes: list[str], copied_bytes: int | None = None
) -> int:
    for line in notes:
        note(line)
    summary = _summary(done)
    if arguments.output == "json":
        copied = {} if copied_bytes is None else {"copied_bytes": copied_bytes}
        print_json(summary | copied)
    else:
        listed = ", ".join(counted(summary[f"{noun}s"], noun) for noun in ("topic", "queue", "group"))
        new = "" if copied_bytes is None else f" ({size(copied_bytes)} copied)"
        print(f"{verb} backup {done.number} of {done.created_at}: {listed}, {size(summary['size_bytes'])}{new}")
    return 0
