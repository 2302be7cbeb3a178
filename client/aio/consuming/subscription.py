"""How a consumer gets its partitions: topic lookup, discovery of new topics, and joining its group."""

import asyncio
import re
import zlib
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Literal

from quorumlog.aio.background import Background
from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.consuming.discovery import TopicWatcher
from quorumlog.aio.consuming.fetcher import Fetcher
from quorumlog.aio.consuming.membership import Callback, Membership
from quorumlog.archive.store import Store
from quorumlog.core.consumer.fetch_requests import FetchSettings
from quorumlog.core.consumer.fetcher import FetchCore
from quorumlog.core.consumer.group_member import Member
from quorumlog.core.consumer.positions import Partitions
from quorumlog.core.metadata import Topic
from quorumlog.core.refusals import needing
from quorumlog.errors import Closed, QuorumlogError, UnknownPartition
from quorumlog.records import Offset, TopicPartition
from quorumlog.util.clock import monotonic_function
from quorumlog.util.process import PROCESS, check_process, machine_name

# With no answer for this long something is wrong, not slow.
_OPEN_SECONDS = 30.0

Commit = Literal["after", "manual"]


@dataclass(frozen=True, slots=True)
class ConsumerSettings:
    """Options of a consumer, in seconds and bytes; see `aio.Client.consumer` for what they mean."""

    topics: tuple[str, ...]
    fetch: FetchSettings
    group: str | None = None
    pattern: re.Pattern[str] | None = None
    wait_for_topics: bool = False
    partitions: Partitions | None = None
    commit: Commit = "after"
    session_timeout: float | None = None
    release_timeout: float | None = 30.0
    on_assign: Callback | None = None
    on_revoke: Callback | None = None
    on_lost: Callback | None = None
    archive: Store | None = None

    def includes(self, topic: str) -> bool:
        """Whether the consumer reads a topic of this name."""
        is_named = topic in self.topics or topic in (self.partitions or ())
        return is_named or (self.pattern is not None and self.pattern.fullmatch(topic) is not None)


class Subscription:
    """The base of `Consumer`. It starts the fetcher and the group membership."""

    def __init__(self, cluster: Cluster, settings: ConsumerSettings) -> None:
        self._cluster = cluster
        self._settings = settings
        self._process = PROCESS.generation
        self._core = FetchCore(
            settings.fetch,
            cluster.cache,
            cluster.rng,
            machine_name(),
            coordinated=settings.group is not None or settings.pattern is not None,
            clock=monotonic_function(),
        )
        self._fetcher: Fetcher | None = None
        self._membership: Membership | None = None
        self._member: Member | None = None
        self._restart_key = 0
        self._opening: asyncio.Task[None] | None = None
        self._watching: Background[None] | None = None
        self._closed = False
        self._stopping = False
        self._nothing_to_read = False
        self._loop: asyncio.AbstractEventLoop | None = None

    async def _opened(self, deadline: Deadline) -> bool:
        """Wait until the consumer is open. False if `deadline` passes with no known error.

        The next call waits for the same attempt, so many short waits are as good as a long one.
        """
        self._cluster.pool.check_loop()
        self._loop = asyncio.get_running_loop()
        while self._fetcher is None:
            self._check_usable()
            if self._stopping:
                return False
            opening = self._opening
            if opening is None:
                opening = self._opening = asyncio.ensure_future(self._open())
            await asyncio.wait([opening], timeout=deadline.left())
            if not opening.done():
                return False
            if self._opening is opening:
                self._opening = None
            if opening.cancelled():
                continue
            error = opening.exception()
            patient = isinstance(error, QuorumlogError) and error.retriable and deadline.at is None
            if error is not None and not patient:
                raise error
        return True

    async def _open(self) -> None:
        deadline = Deadline(_OPEN_SECONDS)
        settings = self._settings
        if settings.pattern is not None or settings.wait_for_topics:
            await self._discover(deadline)
        elif settings.partitions is not None:
            await self._take(settings.partitions, deadline)
        else:
            with needing("read", settings.group):
                topics = [await self._cluster.topic(name, deadline.left()) for name in settings.topics]
            self._core.first_counts = {topic.topic_id: len(topic.leaders) for topic in topics}
            if settings.group is None:
                await self._take({topic.name: range(len(topic.leaders)) for topic in topics}, deadline)
            else:
                self._join(settings.group, settings.topics)
        self._fetcher = self._new_fetcher()
        self._fetcher.wake()
        has_stop = settings.fetch.stop is not None or settings.fetch.stop_offset is not None
        if settings.group is None and settings.partitions is None and not has_stop:
            self._cluster.cache.listeners.add(self)
            for topic in self._cluster.cache.topics.values():
                self._on_topic(topic)

    def _new_fetcher(self) -> Fetcher:
        if self._settings.archive is None:
            return Fetcher(self._cluster, self._core)
        from quorumlog.aio.consuming.archive_fetcher import ArchiveFetcher
        from quorumlog.aio.consuming.archive_source import ArchiveSource

        source = ArchiveSource(self._settings.archive, self._settings.includes)
        return ArchiveFetcher(self._cluster, self._core, source)

    def _on_topic(self, topic: Topic) -> None:
        """Read partitions that were added to a topic. A group gets them from its coordinator instead."""
        first = self._core.cursors.get(TopicPartition(topic.name, 0))
        if first is not None and first.topic_id == topic.topic_id and not self._closed:
            self._take_missing(topic)
            self._changed()

    def _take_missing(self, topic: Topic) -> None:
        for partition in range(len(topic.leaders)):
            if (tp := TopicPartition(topic.name, partition)) not in self._core.cursors:
                self._core.add(tp, topic.topic_id, None)

    async def _discover(self, deadline: Deadline) -> None:
        settings = self._settings
        if not settings.wait_for_topics:
            for name in settings.topics:
                with needing("read"):
                    await self._cluster.topic(name, deadline.left())
        watcher = TopicWatcher(self._cluster, settings.partitions or settings.topics, settings.pattern)
        await watcher.start(deadline.left())
        self._core.first_counts = {topic.topic_id: len(topic.leaders) for topic in watcher.topics.values()}
        self._core.first_topics = {topic.topic_id for topic in watcher.topics.values()}
        if settings.partitions is None and settings.fetch.stop is None and settings.fetch.stop_offset is None:
            self._subscribe(watcher.topics)
            self._watching = Background(partial(watcher.watch, self._subscribe))
            self._watching.add_done_callback(lambda _: self._changed())
            return
        # With a stop or explicit partitions, the set of topics is fixed at the start.
        while settings.wait_for_topics and watcher.missing:
            await watcher.poll()
        self._nothing_to_read = not watcher.topics
        if settings.partitions is None:
            self._subscribe(watcher.topics)
        else:
            await self._take(settings.partitions, Deadline(_OPEN_SECONDS))

    def _subscribe(self, topics: Mapping[str, Topic]) -> None:
        settings, core = self._settings, self._core
        ids = {topic.topic_id for topic in topics.values()}
        if self._member is not None and self._membership is not None:
            if topics.keys() - self._member.topics:  # the coordinator itself takes deleted topics away
                self._membership.subscribe(topics)
        elif settings.group is not None:
            if topics:
                self._join(settings.group, topics)
        else:
            for tp in [tp for tp, cursor in core.cursors.items() if cursor.topic_id not in ids]:
                core.remove(tp)
            for topic in topics.values():
                self._take_missing(topic)
        self._changed()

    async def _take(self, wanted: Partitions, deadline: Deadline) -> None:
        with needing("read"):
            topics = [(await self._cluster.topic(name, deadline.left()), chosen) for name, chosen in wanted.items()]
        for topic, partitions in topics:
            name = topic.name
            for partition in partitions:
                if not 0 <= partition < len(topic.leaders):
                    raise UnknownPartition(
                        f"topic {name} has no partition {partition}, only 0 to {len(topic.leaders) - 1}",
                        hint=f"see quorumlog topic describe {name}",
                        code="UNKNOWN_PARTITION",
                    )
        for topic, partitions in topics:
            for partition in partitions:
                position = partitions[partition] if isinstance(partitions, Mapping) else None
                if isinstance(position, int):
                    position = Offset(position)
                self._core.add(TopicPartition(topic.name, partition), topic.topic_id, position)

    def _pair_with(self, transactional_id: str, siblings: Collection[Subscription]) -> None:
        """Let the group recognize this consumer after a restart, if transactions can commit for it. Thread-safe."""
        if self._settings.commit == "manual" and not self._restart_key:
            taken = {one._restart_key for one in siblings if one._settings.group == self._settings.group}
            key = zlib.crc32(transactional_id.encode(errors="replace"))
            while key in taken:  # or the group would take a busy sibling for a crashed predecessor
                key = (key + 1) & 0xFFFF_FFFF
            self._restart_key = key
            if self._loop is not None and not self._loop.is_closed():
                self._loop.call_soon_threadsafe(self._send_restart_key)

    def _send_restart_key(self) -> None:
        if self._member is not None and self._membership is not None:
            self._member.restart_key = self._restart_key
            self._membership.rejoin_if_changed()

    def _join(self, group: str, topics: Collection[str]) -> None:
        settings = self._settings
        instance_id = self._cluster.rng.getrandbits(64)
        self._member = Member(group, topics, self._cluster.client_id, settings.session_timeout, instance_id)
        self._member.restart_key = self._restart_key
        self._membership = Membership(
            self._cluster,
            self._member,
            self._core,
            auto_commit=settings.commit == "after",
            release_timeout=settings.release_timeout,
            on_assign=settings.on_assign,
            on_revoke=settings.on_revoke,
            on_lost=settings.on_lost,
            on_change=self._changed,
        )

    def _may_get_more(self) -> bool:
        """Whether a group member may have more to read, although each of its partitions is at its stop."""
        return self._membership is not None and self._membership.expects_partitions

    def _ask_for_more(self) -> None:
        """Begin to settle `_may_get_more`."""
        assert self._membership is not None
        self._membership.call_roll()

    async def _cancel_searches(self) -> None:
        """End the searches for topics."""
        searches = (self._opening, self._watching)
        if cancelled := [search for search in searches if search is not None and search.cancel()]:
            await asyncio.wait(cancelled)

    def _stop_requested(self) -> bool:
        return self._stopping

    def _interrupt(self) -> None:
        """Wake a reader that waits for topics or records."""
        if self._opening is not None:
            self._opening.cancel()
        self._changed()

    def _changed(self) -> None:
        if self._fetcher is not None:
            self._fetcher.news.set()
            self._fetcher.wake()

    def _check_usable(self) -> None:
        check_process(self._process, "consumer")
        if self._closed:
            self._cluster.pool.check_not_ended()
            raise Closed("the consumer is closed", hint="open another one: client.consumer(...)")
