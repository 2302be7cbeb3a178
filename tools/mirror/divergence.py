"""Notices that the source of a promoted topic is still in use. What it gets is not copied."""

from collections.abc import Iterable
from copy import copy
from itertools import zip_longest

from quorumlog.proto import mirror_pb2 as mp
from quorumlog.proto.internal_pb2 import UpdateMirror
from quorumlog.records import TopicPartition
from quorumlog.tools.backup.remote import for_each
from quorumlog.tools.mirror.source import Source, ask_leaders
from quorumlog.tools.mirror.target import Target


class DivergenceWatch:
    """Watches the sources of promoted topics. Its findings are kept while the source does not answer."""

    def __init__(self, source: Source, target: Target) -> None:
        self.found: dict[str, str] = {}
        """How each topic had diverged at the last check."""
        self._source = source
        self._target = target
        self._promoted_at: dict[int, int] = {}
        """The offset at which each partition was promoted, by Raft group id."""

    async def look(self, topics: Iterable[mp.MirroredTopic], *, store: bool) -> None:
        """Compare the promoted topics with the source. Raises QuorumlogError."""
        promoted = {topic.name: topic for topic in topics if topic.mirror.promoted}
        listed = await self._source.topics() if promoted else {}
        there = {name: listed[name] for name in promoted.keys() & listed}
        ends, found, updates = await ask_leaders(self._source.ends, there), {}, []
        for name, topic in promoted.items():
            mirror, report = topic.mirror, copy(topic.mirror.report)
            keys = [TopicPartition(name, number) for number in range(len(there[name].leaders) if name in there else 0)]
            if not keys or any(key not in ends for key in keys):
                how = mirror.diverged
            elif not self._is_original(topic, there[name].topic_id):
                how = "it is promoted, and the source has a new topic of this name, which is not copied"
            else:
                pairs = list(zip_longest((ends[key] for key in keys), await self._copied_ends(topic), fillvalue=0))
                report.source_ends[:], report.copied_ends[:] = map(max, pairs), (copied for _, copied in pairs)
                lag = sum(report.source_ends) - sum(report.copied_ends)
                how = f"it is promoted, but the source has {lag} more offsets, which are not copied" if lag else ""
            if how:
                found[name] = how
            if how != mirror.diverged:
                updates.append(UpdateMirror.Topic(topic_id=topic.topic_id, report=report, diverged=how))
        self.found = found
        if store:
            await self._target.update(updates)

    def _is_original(self, topic: mp.MirroredTopic, source_id: bytes) -> bool:
        mirror = topic.mirror
        return mirror.source_cluster_id == self._source.cluster_id and mirror.source_topic_id in (b"", source_id)

    async def _copied_ends(self, topic: mp.MirroredTopic) -> list[int]:
        """Read the copied end offsets from the logs, because the last report may be older than the promotion."""

        async def ask(number: int) -> None:
            if (group_id := topic.group_ids[number]) not in self._promoted_at:
                key, request = TopicPartition(topic.name, number), mp.MirrorLogRequest(group_id=group_id)
                self._promoted_at[group_id] = (await self._target.log(key, request)).end_offset

        await for_each(range(len(topic.group_ids)), ask)
        return [self._promoted_at[group_id] for group_id in topic.group_ids]
