"""Makes a quorumlog source keep the tombstones that the copy still lacks, by commits to a consumer group there."""

import contextlib
from collections.abc import Collection, Mapping
from typing import Final

from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.managing.groups import Groups, ask_coordinator, describe_group
from quorumlog.common.mirrors.holds import GROUP_PREFIX, RENEW_SECONDS, hold_group
from quorumlog.errors import NotAuthorized, QuorumlogError, UnknownGroup, from_wire
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mirror_pb2 as mp
from quorumlog.tools.mirror.source import Note
from quorumlog.tools.mirror.target import REQUEST_ITEMS, Target
from quorumlog.tools.mirror.tombstones import is_compacted
from quorumlog.util.clock import monotonic

CALL_SECONDS: Final = 3.0
RETRY_SECONDS: Final = 3.0
DENIED_RETRY_SECONDS: Final = 600.0
"""Long, because the source logs each denial."""


async def group_of(target: Target) -> str:
    """The name of the mirror's group at its source."""
    if not target.cluster.cache.cluster_id:
        await target.cluster.list_topics(target.timeout)
    return hold_group(target.name, target.cluster.cache.cluster_id)


class TombstoneHold:
    """Keeps the group's commits at the copied ends of the stored reports. No failure of it stops the mirror."""

    def __init__(self, source: Cluster, target: Target, note: Note) -> None:
        self._source = source
        self._target = target
        self._note = note
        self._committed: dict[str, list[int]] | None = None
        """The topics in which the group has commits, with those that this run has sent. None: not read yet."""
        self._renew_at = 0.0
        self._commit_at = 0.0
        self._release_at = 0.0
        """After a failure, these two delay the next attempt."""
        self._told = ""
        """The last failure that the operator was told of."""

    async def update(
        self, followed: Mapping[str, mp.MirroredTopic], source_configs: Mapping[str, Mapping[str, str]]
    ) -> None:
        """Hold the followed topics that need it, and release the rest. One without `source_configs` stays as it is."""
        wanted = [one for name, one in followed.items() if _waits_for_readers(source_configs.get(name, {}))]
        unknown = followed.keys() - source_configs.keys()
        if monotonic() >= self._release_at:
            await self.release(keep=unknown | {one.name for one in wanted})
        if not wanted or monotonic() < self._commit_at:
            return
        try:
            await self._commit(wanted)
        except QuorumlogError as error:
            fix = f"; grant its user read and delete on the groups {GROUP_PREFIX}*" * isinstance(error, NotAuthorized)
            self._tell(f"the source may remove tombstones before they are copied: {error.message}{fix}")
            self._commit_at = _retry_at(error)

    async def release(self, keep: Collection[str]) -> None:
        """Delete the commits in all other topics, and with the last of them the group."""
        group = ""
        try:
            group = await group_of(self._target)
            committed = await self._read(group)
            for name in sorted(committed.keys() - set(keep)):
                with contextlib.suppress(UnknownGroup):
                    topic = name if len(committed) > 1 else None
                    await Groups(self._source).delete(group, topic=topic, timeout=CALL_SECONDS)
                del committed[name]
        except QuorumlogError as error:
            self._release_at = _retry_at(error)
            if self._committed:
                left = f"the source may keep tombstones for topics that are no longer copied: {error.message}"
                self._tell(f"{left}; run there: quorumlog group delete {group}")

    async def _read(self, group: str) -> dict[str, list[int]]:
        if self._committed is None:
            names = set[str]()
            with contextlib.suppress(UnknownGroup):
                described = await describe_group(self._source, group, Deadline(CALL_SECONDS))
                names = {one.partition.topic for one in described.offsets}
            self._committed = {name: [] for name in names}
        return self._committed

    async def _commit(self, topics: Collection[mp.MirroredTopic]) -> None:
        group = await group_of(self._target)
        committed = await self._read(group)
        is_due = monotonic() >= self._renew_at
        changed = [one for one in topics if is_due or committed.get(one.name) != _copied_ends(one)]
        ends = {one.name: _copied_ends(one) for one in changed}
        offsets = [
            pb.OffsetAndEpoch(
                partition=pb.TopicPartition(topic_id=one.mirror.source_topic_id, topic=one.name, partition=number),
                offset=end,
            )
            for one in changed
            for number, end in enumerate(ends[one.name])
        ]
        for start in range(0, len(offsets), REQUEST_ITEMS):
            await self._send(pb.CommitOffsetsRequest(group=group, offsets=offsets[start : start + REQUEST_ITEMS]))
        committed.update(ends)
        if is_due:
            self._renew_at = monotonic() + RENEW_SECONDS

    async def _send(self, request: pb.CommitOffsetsRequest) -> None:
        response: pb.CommitOffsetsResponse = await ask_coordinator(
            self._source,
            request.group,
            lambda to, t: to.groups.CommitOffsets(request, timeout=t),
            Deadline(CALL_SECONDS),
        )
        for result in response.results:
            if result.error.code:
                raise from_wire(result.error)

    def _tell(self, problem: str) -> None:
        if problem != self._told:
            self._told = problem
            self._note(problem)


def _retry_at(error: QuorumlogError) -> float:
    return monotonic() + (DENIED_RETRY_SECONDS if isinstance(error, NotAuthorized) else RETRY_SECONDS)


def _waits_for_readers(configs: Mapping[str, str]) -> bool:
    """A `delete.retention.ms` that is set waits for nobody."""
    return is_compacted(configs) and "delete.retention.ms" not in configs


def _copied_ends(topic: mp.MirroredTopic) -> list[int]:
    """For every partition; 0 for one that no report has yet."""
    ends = list(topic.mirror.report.copied_ends)
    return ends + [0] * (len(topic.group_ids) - len(ends))
