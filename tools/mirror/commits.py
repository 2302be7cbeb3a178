"""Copies the commits of consumer groups."""

import zlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from quorumlog.common.mirrors.holds import is_mirror_group
from quorumlog.common.mirrors.problems import add_problem
from quorumlog.common.text import first_few
from quorumlog.core.versions import GROUP_STARTS_LEVEL
from quorumlog.errors import QuorumlogError, from_wire
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import MirrorReport
from quorumlog.records import TopicPartition
from quorumlog.tools.backup.remote import PARALLEL, for_each
from quorumlog.tools.mirror.differences import GroupOffsets
from quorumlog.tools.mirror.source import GROUPS_AT_ONCE, Commit, Source
from quorumlog.tools.mirror.target import CommitBatch, Target
from quorumlog.util.clock import monotonic

RENEW_SECONDS: Final = 600.0
"""Unchanged commits are stored again this often, or their groups would expire here."""
NAMES_MAX: Final = 3
"""How many failed groups a report names."""

_Groups = dict[str, dict[TopicPartition, Commit]]


class CommitCopier:
    """Sends what differs, and reads it back: the target ignores a commit where the group has made its own."""

    def __init__(
        self, source: Source, target: Target, wanted: Callable[[str], bool], on_progress: Callable[[], Awaitable[None]]
    ) -> None:
        self._source = source
        self._target = target
        self._wanted = wanted
        self._on_progress = on_progress
        self._renew_at = 0.0
        self._failed: dict[str, QuorumlogError] = {}

    async def copy(
        self, topic_ids: Mapping[str, bytes], reports: Mapping[str, MirrorReport], feature_level: int, *, list_all: bool
    ) -> dict[str, dict[str, GroupOffsets]]:
        """Returns the offsets in both clusters, by topic and group; with `list_all` also of groups that are left out.

        No commit goes beyond `copied_ends` of its report, where groups and failures are noted.
        """
        self._failed, listed = {}, (lambda _: True) if list_all else self._wanted
        there, here = _Groups(), _Groups()
        try:
            there = await self._read(self._source, topic_ids, listed)
            here = await self._read(self._target.reader, topic_ids, listed)
            wanted = {group: _count_and_cap(group, there[group], reports) for group in there if self._wanted(group)}
            if feature_level < GROUP_STARTS_LEVEL:
                for commits in wanted.values():
                    commits.update({key: one._replace(is_start=False, is_kept=False) for key, one in commits.items()})
            if await self._store(wanted, here, topic_ids):
                here = await self._read(self._target.reader, topic_ids, listed)
            failure = _describe_failures(self._failed) if self._failed else ""
        except QuorumlogError as error:
            failure = f"commits are not copied: {error}"
        for name in topic_ids if failure else ():
            add_problem(reports[name], "COMMITS_NOT_COPIED", failure)
        return {} if failure else self._by_topic(there, here)

    async def _read(self, cluster: Source, topic_ids: Mapping[str, bytes], listed: Callable[[str], bool]) -> _Groups:
        groups = _Groups()

        def is_consumer(group: str) -> bool:
            return listed(group) and not is_mirror_group(group)

        for group, commits in (await cluster.commits(topic_ids.keys(), is_consumer) if topic_ids else {}).items():
            if not isinstance(commits, QuorumlogError):
                groups[group] = commits
            elif self._wanted(group):
                self._failed[group] = commits
        await self._on_progress()
        return groups

    async def _store(self, wanted: _Groups, here: _Groups, topic_ids: Mapping[str, bytes]) -> bool:
        """Returns whether anything was sent."""
        if monotonic() >= self._renew_at:
            here, self._renew_at = {}, monotonic() + RENEW_SECONDS
        changed = defaultdict[str, list[pb.OffsetAndEpoch]](list)
        for group, commits in wanted.items():
            known = here.get(group, {})
            for key, commit in commits.items() - known.items():
                if known.get(key) == commit._replace(is_kept=True):
                    continue  # the group has also been used here
                partition = pb.TopicPartition(topic_id=topic_ids[key.topic], partition=key.partition)
                changed[group].append(
                    pb.OffsetAndEpoch(
                        partition=partition, offset=commit.offset, metadata=commit.metadata, is_start=commit.is_start
                    )
                )
        kept = {group for group in changed if any(one.is_kept for one in wanted[group].values())}
        batches = await self._target.commit_batches(changed, kept) if changed else []

        async def store(batch: CommitBatch) -> None:
            try:
                for group, refusal in (await self._target.commit(batch)).items():
                    self._failed[group] = from_wire(refusal)
            except QuorumlogError as error:
                self._failed.update({one.group: error for one in batch.groups})
            else:
                await self._on_progress()

        largest = max((len(batch.groups) for batch in batches), default=1)
        await for_each(batches, store, max(PARALLEL, GROUPS_AT_ONCE // largest))
        return bool(changed)

    def _by_topic(self, there: _Groups, here: _Groups) -> dict[str, dict[str, GroupOffsets]]:
        topics = defaultdict[str, dict[str, GroupOffsets]](dict)
        for side in there, here:
            for group, commits in side.items():
                for key, commit in commits.items():
                    if commit.is_start and key not in there.get(group, {}):
                        continue  # this cluster has seen the partition being added, which Kafka does not note
                    if (offsets := topics[key.topic].get(group)) is None:
                        offsets = topics[key.topic][group] = GroupOffsets({}, {}, self._wanted(group))
                    (offsets.there if side is there else offsets.here)[key.partition] = commit.offset
        return topics


def _describe_failures(failed: Mapping[str, QuorumlogError]) -> str:
    names = sorted(failed)
    groups = f"{'groups' if len(names) > 1 else 'group'} {first_few([repr(name) for name in names], NAMES_MAX)}"
    return f"the commits of {groups} are not copied: {failed[names[0]]}"


def _count_and_cap(
    group: str, commits: Mapping[TopicPartition, Commit], reports: Mapping[str, MirrorReport]
) -> dict[TopicPartition, Commit]:
    capped = {}
    for name in {key.topic for key in commits}:
        reports[name].groups += 1
    for key, commit in commits.items():
        if key.partition < len((report := reports[key.topic]).copied_ends):
            # Added, not XORed: equal changes of two partitions would cancel out.
            crc = zlib.crc32(f"{group} {key.partition} {commit.offset}".encode())
            report.commits_crc = (report.commits_crc + crc) % (1 << 32)
            capped[key] = commit._replace(offset=min(commit.offset, report.copied_ends[key.partition]))
    return capped
