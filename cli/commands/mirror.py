"""`quorumlog mirror`."""

import argparse
import asyncio
import contextvars
import random
import re
import signal
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from importlib.util import find_spec
from typing import Any

from quorumlog.aio.cluster import Cluster
from quorumlog.aio.credentials import Credentials, password_from_file
from quorumlog.aio.rpc.tls import ClientTls
from quorumlog.cli.archive.next_steps import next_steps
from quorumlog.cli.arguments import (
    CLIENT_ID,
    add_allow_open,
    add_bootstrap,
    add_output,
    duration,
    open_cluster,
    pair,
    pairs,
    positive_32,
)
from quorumlog.cli.errors import FAILED, ExtraMissing, UsageError
from quorumlog.cli.losses import add_confirm, add_dry_run, losses_json, note_periods, print_losses, require_confirmed
from quorumlog.cli.output import Cell, Progress, ServiceProgress, note, print_json, print_table
from quorumlog.common.mirrors.health import NO_STANDBY, health_of, lag_of, way_back
from quorumlog.common.paths import path_argument
from quorumlog.common.text import printable, size
from quorumlog.errors import InvalidRequest
from quorumlog.proto import mirror_pb2 as mp
from quorumlog.proto.names import SCHEMAS_TOPIC
from quorumlog.tools.backup.protection import check_protected
from quorumlog.tools.mirror.native_source import NativeSource
from quorumlog.tools.mirror.promote import forget, lost_deletions, no_mirror, promote, prove
from quorumlog.tools.mirror.properties import KafkaLogin, read_login
from quorumlog.tools.mirror.reports import NOT_COPIED, differences_in, warnings_of
from quorumlog.tools.mirror.run import MirrorRun
from quorumlog.tools.mirror.source import Source
from quorumlog.tools.mirror.target import Target
from quorumlog.tools.mirror.topics import Options, Survey
from quorumlog.tools.notation.text import counted
from quorumlog.util.addresses import parse_addresses
from quorumlog.util.signals import handling_async

KAFKA = "kafka://"
KAFKA_PORT = 9092


def mirror(parser: argparse.ArgumentParser) -> None:
    """Follow a Kafka or quorumlog cluster, keeping offsets and commits."""
    verbs = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)

    run = verbs.add_parser("run", help="copy until all topics are promoted; continues where it stopped")
    add = run.add_argument
    add("name", type=_name, help="a name for this mirror")
    add("--from", dest="source", required=True, metavar="ADDRESS", help="kafka://HOST:PORT, or HOST:PORT of quorumlog")
    for flag, what in (
        ("--topics", "topics to copy (default: all)"),
        ("--exclude", "topics to leave out"),
        ("--groups", "groups whose commits to copy (default: all)"),
    ):
        add(flag, type=_pattern, action="append", default=[], metavar="REGEX", help=f"{what}; repeatable")
    add("--source-config", type=path_argument, metavar="FILE", help="Kafka: client properties with TLS and SASL")
    add("--source-tls", type=path_argument, metavar="FOLDER", help="quorumlog: like --tls, for the source")
    add("--source-user", metavar="NAME", help="quorumlog: like --user, for the source")
    add("--source-password-file", dest="login_source_file", metavar="FILE", help="its password")
    add("--replicas", type=positive_32, default=0, metavar="N", help="of new topics (default: 3, at most one per node)")
    add("-c", "--config", type=pair, action="append", metavar="KEY=VALUE", help="set this on every topic; repeatable")
    add_dry_run(run, "check both clusters, list the topics and what --config would destroy; change nothing")
    add_confirm(run)
    add_allow_open(run)
    run.set_defaults(run=lambda arguments: asyncio.run(_run(arguments)), output="table")

    status = verbs.add_parser("status", help="show lag, last contact and problems; exits with 1 if there are any")
    status.add_argument("name", type=_name, nargs="?", help="the mirror (default: all)")
    status.set_defaults(run=lambda arguments: asyncio.run(_status(arguments)))

    switch = verbs.add_parser("promote", help="wait for the last records, compare with the source, then allow writes")
    switch.add_argument("--force", action="store_true", help="promote even if records are lost or skipped")
    add_dry_run(switch, "wait and compare, but promote nothing")
    add_confirm(switch)
    switch.set_defaults(run=lambda arguments: asyncio.run(_promote(arguments)))

    end = verbs.add_parser("forget", help="stop reporting on promoted topics; their records stay")
    add_dry_run(end, "only count the topics")
    end.set_defaults(run=lambda arguments: asyncio.run(_forget(arguments)))

    for verb in (switch, end):
        verb.add_argument("name", type=_name, help="the mirror")
        verb.add_argument("topics", nargs="*", default=[], metavar="topic", help="default: all")
    for verb in (run, status, switch, end):
        add_bootstrap(verb)
        verb.add_argument(
            "--timeout", type=duration, default=30.0, metavar="DURATION", help="for each step (default 30s)"
        )
    for verb in (status, switch, end):
        add_output(verb)


def _name(text: str) -> str:
    if not re.fullmatch(r"\w[\w.-]{0,63}", text, re.ASCII):
        raise argparse.ArgumentTypeError("use up to 64 letters, digits, '.', '_' and '-'")
    return text


def _pattern(text: str) -> re.Pattern[str]:
    try:
        # A list, as MirrorMaker takes it; but not the comma of {1,3}.
        return re.compile(re.sub(r"\s*,\s*(?!\d*\})", "|", text.strip()))
    except re.error as error:
        raise argparse.ArgumentTypeError(f"{text!r} is no regular expression such as 'orders.*': {error}") from None


def _selector(wanted: Sequence[re.Pattern[str]], excluded: Sequence[re.Pattern[str]] = ()) -> Callable[[str], bool]:
    def matches(patterns: Sequence[re.Pattern[str]], name: str) -> bool:
        return any(pattern.fullmatch(name) for pattern in patterns)

    return lambda name: (not wanted or matches(wanted, name)) and not matches(excluded, name)


def _source(arguments: argparse.Namespace) -> Source:
    given, user, password_file = arguments.source.strip(), arguments.source_user, arguments.login_source_file
    is_kafka = given.startswith(KAFKA)
    try:
        addresses = parse_addresses(given.replace(KAFKA, ""), KAFKA_PORT) if is_kafka else parse_addresses(given)
    except InvalidRequest:
        addresses = []
    if not addresses:  # not quoted, because it may hold a password
        hint = f"write {KAFKA}HOST:PORT,... or HOST:PORT,...; a login goes into --source-config or --source-user"
        raise UsageError("--from is not a list of addresses", hint)
    if is_kafka:
        if user or password_file or arguments.source_tls:
            raise UsageError("a Kafka source takes its TLS and login only from --source-config", "put them there")
        if find_spec("aiokafka") is None:
            raise ExtraMissing("a Kafka source", "mirror")
        from quorumlog.tools.mirror.kafka_source import KafkaSource

        config = read_login(arguments.source_config) if arguments.source_config else KafkaLogin()
        return KafkaSource(addresses, config, arguments.timeout)
    if arguments.source_config:
        raise UsageError(
            "--source-config is for a Kafka source", f"write --from {KAFKA}HOST:PORT, or use --source-user"
        )
    if bool(user) != bool(password_file):
        raise UsageError("--source-user and --source-password-file need each other", "give both")
    login = Credentials(user, password_from_file(password_file), arguments.login_insecure) if user else None
    tls = ClientTls(arguments.source_tls) if arguments.source_tls else None
    # In an empty context, or the source would be sent the target's password.
    cluster = contextvars.Context().run(Cluster, addresses, CLIENT_ID, random.Random(), tls=tls, login=login)
    return NativeSource(",".join(addresses), cluster, arguments.timeout)


@asynccontextmanager
async def _target(arguments: argparse.Namespace) -> AsyncIterator[Target]:
    async with open_cluster(arguments) as cluster:
        yield Target(cluster, arguments.name or "", arguments.timeout)


async def _run(arguments: argparse.Namespace) -> int:
    topics, groups = _selector(arguments.topics, arguments.exclude), _selector(arguments.groups)
    # Only its name leaves the registry out, not a pattern that happens to match.
    excluded = {name for pattern in arguments.exclude for name in pattern.pattern.replace("\\", "").split("|")}
    schemas = SCHEMAS_TOPIC not in excluded and not arguments.source.strip().startswith(KAFKA)
    options = Options(topics, groups, arguments.replicas, pairs("--config", arguments.config), schemas)
    note_periods(options.configs)
    source = _source(arguments)
    display = ServiceProgress()

    def on_progress(copied_bytes: int, lag: int) -> None:
        display.show(f"{size(copied_bytes)} copied, lag {lag}")

    try:
        async with _target(arguments) as target:
            run = MirrorRun(source, target, options, display.note, on_progress)
            survey = await run.check(dry_run=arguments.dry_run)
            if not arguments.allow_open:
                await check_protected(target.cluster, target.timeout, await source.protection(), "the source")
            preview = await run.preview(survey)
            require_confirmed(arguments, preview)
            if arguments.dry_run:
                exit_code = _print_plan(survey)
                print_losses(arguments, preview)
                return exit_code
            note(f"mirror {target.name}: following {counted(len(survey.there), 'topic')} of {source.address}")
            running = asyncio.create_task(run.run())
            with handling_async(lambda _: running.cancel(), [signal.SIGTERM]):
                await asyncio.gather(running, return_exceptions=True)
                if running.cancelled():
                    await run.report_stop()
                else:
                    running.result()
                    display.note(f"mirror {target.name}: all topics are promoted, and nothing is copied any more")
            return 0
    finally:
        display.clear()
        await source.close()


def _print_plan(survey: Survey) -> int:
    rows = [
        (
            name,
            len(topic.leaders),
            "create" if name in survey.created else "continue",
            ", ".join(survey.configs_not_copied[name]),
        )
        for name, topic in survey.there.items()
        if name not in survey.problems
    ]
    print_table(("topic", "partitions", "action", "configs not copied"), rows)
    for name, problem in survey.problems.items():
        note(f"{name}: {problem}")
    return FAILED if survey.problems else 0


def _described(topic: mp.MirroredTopic, now_ms: int) -> dict[str, Any]:
    state, report = topic.mirror, topic.mirror.report
    health = health_of(state, now_ms)
    warnings = [health.warning, *warnings_of(report), *(() if state.promoted else report.details.losses)]
    return {
        "mirror": state.name,
        "source": state.source,
        "topic": topic.name,
        "state": "promoted" if state.promoted else health.state,
        "diverged": health.state == "diverged",
        "lag": lag_of(report),
        "lag_is_current": health.lag_is_current,
        "groups": report.groups,
        "lag_seconds": health.lag_seconds,
        "last_contact_seconds": health.contact_seconds,
        "missed_offsets": report.missed,
        "partitions": [
            {"partition": number, "source_end": there, "copied_end": here}
            for number, (there, here) in enumerate(zip(report.source_ends, report.copied_ends, strict=False))
        ],
        "problems": [one.message + (f" ({way_back(state.name)})" if state.promoted else "") for one in health.problems],
        "problem_codes": [one.code for one in health.problems],
        "warnings": [line for line in warnings if line],
        "own_configs": list(state.own_configs),
    }


def _ago(topic: dict[str, Any]) -> str:
    return "never" if (seconds := topic["last_contact_seconds"]) is None else f"{seconds:.0f} s ago"


def _row(topic: dict[str, Any]) -> Sequence[Cell]:
    lag = topic["lag"]
    if not topic["lag_is_current"]:
        lag = f"unknown (was {lag})" if lag else "unknown"
    return topic["mirror"], topic["source"], topic["topic"], topic["state"], lag, topic["groups"], _ago(topic)


async def _status(arguments: argparse.Namespace) -> int:
    async with _target(arguments) as target:
        response = await target.describe()
    if arguments.name and not response.topics:
        raise no_mirror(arguments.name)
    topics = [_described(one, response.now_ms) for one in sorted(response.topics, key=lambda one: one.name)]
    missing = [
        line for one in response.topics if not one.mirror.promoted for line in one.mirror.report.topics_not_copied
    ]
    promoted = {one["mirror"] for one in topics if one["state"] == "promoted"}
    promoted -= {one["mirror"] for one in topics if one["diverged"]}  # their problems already say what to do
    warnings = [f"{NO_STANDBY} ({way_back(name)})" for name in sorted(promoted)]
    if arguments.output == "json":
        print_json({"topics": topics, "problems": missing, "warnings": warnings, "not_copied": NOT_COPIED})
    elif topics:
        print_table(("mirror", "source", "topic", "state", "lag", "groups", "last contact"), list(map(_row, topics)))
        for topic in topics:
            for line in (*topic["problems"], *topic["warnings"]):
                print(printable(f"{topic['topic']}: {line}"))
            if topic["own_configs"] and topic["state"] != "promoted":
                print(printable(f"{topic['topic']}: set here, so not copied: {', '.join(topic['own_configs'])}"))
        print(*map(printable, warnings + missing), f"not copied: {', '.join(NOT_COPIED)}", sep="\n")
    else:
        print("there are no mirrors")
    return FAILED if missing or any(topic["problems"] for topic in topics) else 0


async def _promote(arguments: argparse.Namespace) -> int:
    progress = Progress()
    try:
        async with _target(arguments) as target:
            proven = await prove(target, arguments.topics, force=arguments.force, on_wait=progress.show)
            progress.clear()
            preview = lost_deletions(() if arguments.force else proven)
            require_confirmed(arguments, preview)
            if not arguments.dry_run:
                await promote(target, proven)
            response = await target.describe()
            promoted = [] if arguments.dry_run else [one.name for one in proven]
            steps = await next_steps(target.cluster, arguments, promoted)
    finally:
        progress.clear()
    reports = {one.name: one.mirror.report for one in proven}
    topics = [
        _described(one, response.now_ms) | {"differences": differences_in(reports[one.name])}
        for one in response.topics
        if one.name in reports
    ]
    for one in response.topics:
        if one.mirror.diverged and one.name not in reports:
            note(f"{one.name}: {one.mirror.diverged}")
    if not all(report.HasField("details") for report in reports.values()):
        note("the comparison may be incomplete: upgrade this cluster and mirror run")
    if arguments.output == "json":
        for step in steps:
            note(step)
        print_json({"topics": topics} | losses_json(arguments, preview))
        return 0
    for topic in topics:
        lag = f"; last known lag {'unknown' if topic['lag'] is None else topic['lag']}, last contact {_ago(topic)}"
        print(f"{'would promote' if arguments.dry_run else 'promoted'} {topic['topic']}{lag * arguments.force}")
        for line in dict.fromkeys((*topic["problems"], *topic["differences"], *topic["warnings"])):
            note(f"{topic['topic']}: {line}")
    if topics:
        note(f"not copied: {', '.join(NOT_COPIED)}")
    else:
        print("already promoted: nothing was copied since then, and nothing was compared")
    for step in steps:
        note(step)
    print_losses(arguments, preview)
    return 0


async def _forget(arguments: argparse.Namespace) -> int:
    async with _target(arguments) as target:
        names = await forget(target, arguments.topics, dry_run=arguments.dry_run)
        if not arguments.dry_run and any(not one.mirror.promoted for one in (await target.describe()).topics):
            note("restart quorumlog mirror run with --exclude for these topics, or it reports them as not copied")
    if arguments.output == "json":
        print_json({"topics": names, "dry_run": arguments.dry_run})
    else:
        verb = "would forget" if arguments.dry_run else "has forgotten"
        print(f"mirror {target.name} {verb} {counted(len(names), 'topic')}")
    return 0
