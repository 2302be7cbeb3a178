"""Has the nodes serve the records that `--local` deletes, as soon as all of them read this archive."""

from collections.abc import Callable, Iterable
from functools import cache
from math import inf
from typing import Final

from quorumlog.common.findings.archives import ARCHIVE_ID, REMOTE_STORAGE
from quorumlog.descriptions import TopicDescription
from quorumlog.errors import QuorumlogError
from quorumlog.tools.archiver.source import Source
from quorumlog.util.clock import monotonic

RETRY_SECONDS: Final = 60.0


class Serving:
    """A refusal is no failure of the run: groups then hold their records in the cluster. `note` tells the user."""

    def __init__(self, source: Source, note: Callable[[str], None]) -> None:
        self._source = source
        self._tell_once = cache(note)
        self._retry_at: dict[bytes, float] = {}
        """By topic id, in monotonic seconds."""

    async def offer(self, topics: Iterable[TopicDescription]) -> None:
        """Call it before each trim."""
        for topic in topics:
            is_due = monotonic() >= self._retry_at.get(topic.topic_id, 0.0)
            if is_due and not topic.mirrored and topic.configs.get(ARCHIVE_ID, "") != self._source.archive_id:
                # Nodes that serve another archive of this topic would refuse for ever, unless they were changed.
                self._retry_at[topic.topic_id] = inf if ARCHIVE_ID in topic.configs else monotonic() + RETRY_SECONDS
                try:
                    await self._offer(topic)
                except QuorumlogError as error:
                    self._tell_once(f"warning: {topic.name}: the nodes do not serve this archive: {error}")

    async def _offer(self, topic: TopicDescription) -> None:
        if not await self._source.may_serve(topic):
            return
        if topic.configs.get(REMOTE_STORAGE) == "false":
            self._tell_once(f"{topic.name}: the nodes do not serve its archive until {REMOTE_STORAGE}=false is reset")
            return
        await self._source.serve(topic)
        self._tell_once(f"{topic.name}: set {REMOTE_STORAGE}=true; now the nodes serve its archived records")
