"""Warns of archives that have stalled, or fall behind.

An *archiver* is a client that copies topics to an archive, and commits its progress in a consumer group.
A dead archiver cannot report itself, so the node that coordinates its consumer group judges it by its commits.
"""

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple, override

from quorumlog.common.findings.archives import BEHIND, Report, behind_finding, stalled_finding
from quorumlog.common.text import first_few
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.groups import GroupsHandler
from quorumlog.node.groups.group import Group
from quorumlog.proto import client_pb2 as pb


class ArchiveHealth(NamedTuple):
    """One archive, which the cluster knows only by its consumer group."""

    group: str
    stalled_partitions: Counter[str]
    """By topic: how many of its partitions have stalled. Empty while the archiver works."""
    behind_partitions: Counter[str]
    """By topic: how many of the others get records faster than they are archived."""


class ArchiveWarnings(Service):
    """Judges each archive by its group's commits; see `common/findings/archives.py`."""

    def __init__(self, context: BrokerContext, groups: GroupsHandler) -> None:
        self._catalogue = context.catalogue
        self._clock = context.clock
        self._groups = groups

    def health(self) -> list[ArchiveHealth]:
        """The archives whose groups this node coordinates. The source of both the findings and the metrics."""
        return [self._health_of(group) for group in self._groups.led_archive_groups()]

    def _health_of(self, group: Group) -> ArchiveHealth:
        now_ms = self._clock.wall_ms()
        health = ArchiveHealth(group.name, stalled_partitions=Counter(), behind_partitions=Counter())
        for partition, commit in group.offsets.items():
            topic = self._catalogue.topic_by_id(partition.topic_id)
            if topic is None:
                continue
            # A *standby* topic is a mirror's copy of a topic in another cluster. Its commits are copies too, made by
            # an archiver of that cluster, so it needs none of its own until it is promoted to take writes.
            is_standby = topic.mirror is not None and not topic.mirror.promoted
            if is_standby:
                continue
            report = Report.from_metadata(commit.metadata)
            if report.is_stalled(age_seconds=(now_ms - commit.committed_at_ms) / 1000):
                health.stalled_partitions[topic.name] += 1
            elif report.state == BEHIND:
                health.behind_partitions[topic.name] += 1
        return health

    @override
    def findings(self) -> Iterator[pb.Finding]:
        for archive in self.health():
            if archive.stalled_partitions:
                yield stalled_finding(archive.group, first_few(sorted(archive.stalled_partitions)))
            if archive.behind_partitions:
                yield behind_finding(archive.group, first_few(sorted(archive.behind_partitions)))
