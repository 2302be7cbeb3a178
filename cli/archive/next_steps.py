"""Tells how an archived topic goes on after `backup restore` or `mirror promote`."""

import argparse
import shlex
from collections.abc import Collection

from quorumlog.aio.cluster import Cluster
from quorumlog.cli.login import TOKEN_OPTIONS
from quorumlog.common.findings.archives import ARCHIVE_ID, Report, is_archive_group
from quorumlog.common.text import printable
from quorumlog.errors import QuorumlogError
from quorumlog.proto import backup_pb2 as bp
from quorumlog.proto.backup_pb2_grpc import BackupStub
from quorumlog.proto.names import SCHEMAS_TOPIC
from quorumlog.tools.mirror.native_source import NativeSource


async def next_steps(cluster: Cluster, arguments: argparse.Namespace, topics: Collection[str]) -> list[str]:
    """Return a remark with a command for each archive of these topics. It never fails: the work is done by now."""
    names = set(topics) - {SCHEMAS_TOPIC}  # an archiver goes on with that by itself
    if not names:
        return []
    try:
        exported: bp.ExportClusterResponse = await cluster.ask_anyone(
            lambda to, t: BackupStub(to.calls).ExportCluster(bp.ExportClusterRequest(), timeout=t), arguments.timeout
        )
        places = await _reported_places(cluster, names, arguments.timeout)
    except QuorumlogError as error:
        return [f"cannot tell which topics are archived ({error.message}); those need quorumlog archive continue"]
    remarks = []
    for topic in sorted((one for one in exported.cluster.topics if one.name in names), key=lambda one: one.name):
        by_id = places.get(topic.name, {})
        if served_id := topic.configs.get(ARCHIVE_ID):
            # A standby may have a copy of the archive, in another place than its source.
            by_id[served_id] = exported.archive_place or by_id.get(served_id, "")
        for archive_id, place in sorted(by_id.items()):
            waiting = "its archiver waits until you run"
            if archive_id == served_id:
                setting = "" if exported.archive_place else "every node has the setting `archive` and "
                waiting = f"consumers of its archived records and its archiver wait until {setting}you run"
            command = ["quorumlog", "archive", "continue", place or "PLACE", topic.name, *_connection(arguments)]
            remarks.append(printable(f"topic {topic.name} is archived; {waiting}: {shlex.join(command)}"))
    return remarks


async def _reported_places(cluster: Cluster, topics: Collection[str], timeout: float) -> dict[str, dict[str, str]]:
    """By topic and archive id, the place that the archiver's commits name. It is empty for an archiver before 0.9."""
    places: dict[str, dict[str, str]] = {}
    for commits in (await NativeSource("this cluster", cluster, timeout).commits(topics, is_archive_group)).values():
        if isinstance(commits, QuorumlogError):
            raise commits
        for key, commit in commits.items():
            report = Report.from_metadata(commit.metadata)
            places.setdefault(key.topic, {})[report.archive_id] = report.place
    return places


def _connection(arguments: argparse.Namespace) -> list[str]:
    """The options with which this command has reached the cluster. None of them holds a secret."""
    values = {
        "-b": arguments.bootstrap,
        "--tls": arguments.tls,
        "--user": arguments.login_user,
        "--password-file": arguments.login_file,
        **{f"--{option}": getattr(arguments, f"login_{option}") for option in TOKEN_OPTIONS},
    }
    words = [word for option, value in values.items() if value for word in (option, str(value))]
    return [*words, "--insecure"] if arguments.login_insecure else words
