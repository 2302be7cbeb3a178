"""`quorumlog archive status`."""

import argparse
import asyncio
import math
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from typing import Any

from quorumlog.archive.chain import Chain
from quorumlog.archive.lives import read_lives
from quorumlog.archive.names import ChainId, list_chains, list_partitions, list_topics
from quorumlog.archive.store import Store, is_archive
from quorumlog.archive.survey import ChainSurvey, Surveyor
from quorumlog.cli.archive.place import add_connection, add_place, open_source, store_of, topic_name
from quorumlog.cli.arguments import add_output
from quorumlog.cli.errors import FAILED, CommandFailed
from quorumlog.cli.output import Cell, Progress, print_json, print_table
from quorumlog.common.findings.archives import BEHIND, Report, behind_finding, stalled_finding
from quorumlog.common.text import first_few, printable, size
from quorumlog.errors import ArchiveDamaged, QuorumlogError, UnknownTopic
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.archiver.iceberg.pointer import read_pointer
from quorumlog.tools.archiver.identity import read_identity
from quorumlog.tools.archiver.progress import ArchiveGroup
from quorumlog.tools.archiver.standing import PartitionStanding, standing_of
from quorumlog.util.clock import wall_ms

VERIFY_BYTES = 32 << 20
"""Without `--verify`, files are read in full until this much was read."""


@dataclass(slots=True)
class PartitionStatus:
    """One partition of one chain, as the JSON shows it.

    `start` and `end` bound the archived offsets, and `gaps` are those that an operator has accepted as lost. The rest
    comes from the cluster: `local_start` and `local_end` bound its log, and `lag` counts the offsets not yet archived.
    """

    partition: int
    files: int = 0
    verified_files: int = 0
    records: int = 0
    size_bytes: int = 0
    start: int | None = None
    end: int | None = None
    last_append_ms: int | None = None
    gaps: list[dict[str, int]] = field(default_factory=list)
    local_start: int | None = None
    local_end: int | None = None
    lag: int | None = None
    lag_seconds: float | None = None
    """How long the oldest record that is not archived has waited."""
    held_by: str | None = None
    """Which queue or group keeps archived records from being deleted in the cluster, and why."""


@dataclass(slots=True)
class ChainStatus:
    """One chain: a folder of a topic's files. A topic gets a new one when it is restored or created again.

    It is `current` if the cluster's topic is archived to it. `continues` names the chain that has its earlier offsets.
    """

    topic: str
    chain: str
    current: bool = False
    continues: str | None = None
    partitions: dict[int, PartitionStatus] = field(default_factory=dict)


@dataclass(slots=True)
class Status:
    """All that the command has found."""

    chains: dict[ChainId, ChainStatus] = field(default_factory=dict)
    problems: list[QuorumlogError] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    def chain(self, chain_id: ChainId) -> ChainStatus:
        """Return the entry of a chain, which is added if it is new."""
        return self.chains.setdefault(chain_id, ChainStatus(chain_id.topic, chain_id.name))

    def distinct_problems(self) -> list[QuorumlogError]:
        """Each problem once. Reading the files and comparing them with the cluster may find the same damage."""
        return list({problem.message: problem for problem in self.problems}.values())


def add_status(verbs: Any) -> None:
    """Add the subcommand."""
    parser = verbs.add_parser(
        "status",
        help="show files, lag, gaps and damage; exits with 1 if there is a problem",
        description="Show what each partition's files hold, and name damaged and missing files. If the cluster "
        "answers, also show the lag, what holds a trim back, and whether archiving has stopped or falls behind. It "
        f"reads every file's footer, and the first {size(VERIFY_BYTES)} of files in full. Exits with 1 if there is a "
        "problem.",
    )
    add_place(parser)
    parser.add_argument("topics", type=topic_name, nargs="*", default=[], metavar="topic", help="default: all")
    parser.add_argument("--verify", action="store_true", help="read every file in full, and check its checksums")
    add_connection(parser)
    add_output(parser)
    parser.set_defaults(run=_status)


def _status(arguments: argparse.Namespace) -> int:
    store = store_of(arguments)
    chains = {topic: list_chains(store, topic) for topic in arguments.topics or list_topics(store)}
    # A topic without chains is left out, unless the user has named it.
    topics = [topic for topic in chains if chains[topic] or arguments.topics]
    if not arguments.topics and not topics and not is_archive(store):
        raise CommandFailed(
            f"there is no archive at {store.location}", "check the place, or start quorumlog archive run"
        )
    status = Status()
    surveyor = Surveyor(math.inf if arguments.verify else VERIFY_BYTES)
    for topic in topics:
        if not chains[topic]:
            status.warnings.append(f"topic {topic!r} has no files")
        for chain_id in chains[topic]:
            _survey(store, surveyor, chain_id, status)
        try:
            lives = read_lives(store, topic)
            for chain_id, link in lives.links.items():
                if link is not None:
                    older = link.continues if link.life == chain_id else link.life
                    status.chain(chain_id).continues = None if older is None else older.name
            lives.check_links(store)
        except ArchiveDamaged as error:
            status.problems.append(error)
        if (pointer := read_pointer(store, topic)) is not None and not pointer.is_current:
            status.warnings.append(
                f"the Iceberg table of {topic!r} is not current, so its queries fail; see the archiver"
            )
    group = read_identity(store, arguments.place).group
    asyncio.run(_compare_with_cluster(arguments, store, group, topics, status))
    if arguments.output == "json":
        print_json(_as_json(store, group, status))
    else:
        _print(status)
    return FAILED if status.problems else 0


def _survey(store: Store, surveyor: Surveyor, chain_id: ChainId, status: Status) -> None:
    """Read a chain's files. Add what they hold, and any damage, to `status`."""
    chain = status.chain(chain_id)
    progress = Progress()
    try:
        for partition in list_partitions(store, chain_id):
            progress.show(f"reading the files of {chain_id.topic}[{partition}]")
            survey = surveyor.survey(Chain(store, chain_id, partition))
            chain.partitions[partition] = _surveyed(survey)
            status.problems += survey.damage
    finally:
        progress.clear()


def _surveyed(survey: ChainSurvey) -> PartitionStatus:
    return PartitionStatus(
        partition=survey.chain.partition,
        files=survey.files,
        verified_files=survey.verified_files,
        records=survey.records,
        size_bytes=survey.size_bytes,
        start=None if survey.oldest is None else survey.oldest.start,
        end=None if survey.newest is None else survey.newest.end,
        last_append_ms=None if survey.newest is None else survey.newest.append_time_ms,
        gaps=[{"start": gap.start, "end": gap.stop} for gap in survey.gaps],
    )


async def _compare_with_cluster(
    arguments: argparse.Namespace, store: Store, group_name: str, topics: list[str], status: Status
) -> None:
    """Add what the cluster knows, such as the lag. An archive is of use without it, so a failure only warns."""
    try:
        async with open_source(arguments) as source:
            group = ArchiveGroup(source, group_name)
            existing_topics = set()
            for topic in topics:
                try:
                    standing = await standing_of(source, store, group, topic)
                except UnknownTopic:
                    status.warnings.append(f"topic {topic!r} does not exist in the cluster")
                    continue
                existing_topics.add(topic)
                status.problems += standing.problems
                for number, partition in standing.partitions.items():
                    chain = status.chain(partition.chain)
                    chain.current = True
                    _add_standing(chain.partitions.setdefault(number, PartitionStatus(number)), partition)
            await _judge_archiver(group, arguments.topics, existing_topics, status)
    except QuorumlogError as error:
        has_some_lag = any(chain.current for chain in status.chains.values())
        lag = "the lag of the other topics" if has_some_lag else "the lag"
        status.warnings.append(f"{lag} is unknown, because the cluster did not answer: {error}")


async def _judge_archiver(group: ArchiveGroup, named_topics: list[str], expected: set[str], status: Status) -> None:
    """Judge the archiver's reports by the rules of `doctor`. Without `named_topics`, judge those of all topics.

    Warn if an `expected` topic has none. On a standby, which `doctor` skips, these are the primary's mirrored reports.
    """
    unknown = "it is unknown whether an archiver runs"
    try:
        commits = [one for one in await group.fetch() if not named_topics or one.partition.topic in named_topics]
    except QuorumlogError as error:
        status.warnings.append(f"{unknown}: {error}")
        return
    if not commits:
        status.warnings.append(f"{unknown}: group {group.name} has no reports from one")
    elif unreported := expected - {commit.partition.topic for commit in commits}:
        status.warnings.append(f"{unknown} for {first_few(sorted(unreported))}: group {group.name} has no reports")
    elif not all(commit.HasField("age_ms") for commit in commits):
        status.warnings.append(f"{unknown}: its reports are mirrored")
    stalled_topics: set[str] = set()
    behind_topics: set[str] = set()
    for commit in commits:
        report = Report.from_metadata(commit.metadata)
        # Without an age, only a reported failure counts.
        if report.is_stalled(age_seconds=commit.age_ms / 1000) or _is_outdated(commit.partition, report, status):
            stalled_topics.add(commit.partition.topic)
        elif report.state == BEHIND:
            behind_topics.add(commit.partition.topic)
    for topics, make_finding in (stalled_topics, stalled_finding), (behind_topics, behind_finding):
        if topics:
            found = make_finding(group.name, first_few(sorted(topics)))
            status.problems.append(QuorumlogError(f"{found.subject}: {found.message}", hint=found.fix, code=found.code))


def _is_outdated(place: pb.TopicPartition, report: Report, status: Status) -> bool:
    """Whether a report is from before `archive continue`, so that no archiver has run since."""
    current = [chain for chain, found in status.chains.items() if found.current and chain.topic == place.topic]
    return bool(current and report.path) and not any(report.path.startswith(f"{one.folder}/") for one in current)


def _add_standing(partition: PartitionStatus, standing: PartitionStanding) -> None:
    """Fill in the fields that come from the cluster. `standing` compares the partition's log with its files."""
    if standing.local is not None:
        partition.local_start = standing.local.start
        partition.local_end = standing.local.stop
    partition.lag = standing.lag
    if standing.lag is not None:
        waited_ms = 0 if standing.waiting_since_ms is None else wall_ms() - standing.waiting_since_ms
        partition.lag_seconds = max(0, waited_ms) / 1000
    partition.held_by = standing.held_by


def _partitions(chain: ChainStatus) -> list[PartitionStatus]:
    return [chain.partitions[number] for number in sorted(chain.partitions)]


def _as_json(store: Store, group: str, status: Status) -> dict[str, Any]:
    return {
        "place": store.location,
        "group": group,
        "chains": [
            asdict(chain) | {"partitions": list(map(asdict, _partitions(chain)))} for chain in status.chains.values()
        ],
        "problems": [
            {"code": _code(problem), "message": problem.message, "hint": problem.hint}
            for problem in status.distinct_problems()
        ],
        "warnings": status.warnings,
    }


def _code(problem: QuorumlogError) -> str:
    return "ARCHIVE_DAMAGED" if isinstance(problem, ArchiveDamaged) else problem.code


def _print(status: Status) -> None:
    for chain in status.chains.values():
        current = ", current" if chain.current else ""
        continues = f", continues {chain.continues}" if chain.continues else ""
        print(printable(f"{chain.topic}: chain {chain.chain}{current}{continues}"))
        header = (
            "partition",
            "files",
            "records",
            "size",
            "start",
            "end",
            "last append",
            "local start",
            "lag",
            "waiting",
        )
        print_table(header, list(map(_row, _partitions(chain))))
        for one in _partitions(chain):
            for gap in one.gaps:
                print(f"partition {one.partition}: accepted gap from offset {gap['start']} to {gap['end'] - 1}")
        for reason in sorted({one.held_by for one in chain.partitions.values() if one.held_by}):
            print(printable(f"--local leaves archived records in the cluster, because {reason}"))
        print()
    partitions = [one for chain in status.chains.values() for one in chain.partitions.values()]
    files = sum(one.files for one in partitions)
    unverified = files - sum(one.verified_files for one in partitions)
    if unverified:
        print(f"of {unverified} of {files} files only the footer was read; --verify reads them in full")
    for warning in status.warnings:
        print(printable(f"warning: {warning}"))
    for problem in status.distinct_problems():
        print(printable(f"problem: {problem}"))
    if not status.problems:
        verdict = "no problems in the files" if status.warnings else "no problems"
        print(verdict if files else "the archive has no files yet")


def _row(one: PartitionStatus) -> list[Cell]:
    appended = None if not one.last_append_ms else datetime.fromtimestamp(one.last_append_ms // 1000, UTC)
    return [
        one.partition,
        one.files,
        one.records,
        size(one.size_bytes),
        one.start,
        one.end,
        None if appended is None else f"{appended:%Y-%m-%dT%H:%M:%SZ}",
        one.local_start,
        one.lag,
        f"{one.lag_seconds:.0f} s" if one.lag else None,
    ]
