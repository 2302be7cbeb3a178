"""The methods with which a program commits, moves and inspects a consumer's positions."""

from collections.abc import Iterable, Mapping
from typing import Any

from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.consuming.record_inbox import RecordInbox
from quorumlog.aio.consuming.record_sends import RecordSends
from quorumlog.aio.consuming.subscription import ConsumerSettings, Subscription
from quorumlog.aio.offsets import list_offsets
from quorumlog.core.consumer.commits import Committable, positions_of
from quorumlog.core.consumer.positions import to_offset, to_partition
from quorumlog.core.handled import Inbox
from quorumlog.core.refusals import needing
from quorumlog.errors import InvalidRequest, TimedOut, UnknownPartition
from quorumlog.records import Offset, TopicPartition
from quorumlog.util.durations import Timeout, limit

Pausable = TopicPartition | Iterable[TopicPartition] | None


class Positioning(Subscription):
    """The base of `Consumer`, which delivers the records."""

    _sends: RecordSends
    """What the program has sent for its records. A commit waits for that."""
    _entries: RecordInbox
    """The inbox entries of its records. A commit is refused until their database has committed them."""

    def __init__(self, cluster: Cluster, settings: ConsumerSettings) -> None:
        super().__init__(cluster, settings)
        self._ended = False
        """Whether it has closed itself, at its stop."""

    async def open(self, *, timeout: Timeout = None) -> None:
        """Look up the topics and start joining the group. The first read does this too.

        Raises:
            UnknownTopic, UnknownPartition: a topic or partition does not exist.
            ConnectionFailed: no node has answered for 30 seconds.
            TimedOut: `timeout` expired. The lookup continues in the background.
        """
        self._check_usable()
        deadline = Deadline(limit("timeout", timeout))
        if not await self._opened(deadline) and not self._stopping:
            raise TimedOut(
                f"the topics were not looked up within {deadline.timeout:g} s",
                hint="call open() again, or run quorumlog doctor",
            )

    async def commit(self, offsets: Committable | None = None, *, timeout: Timeout = 30.0) -> None:
        """Wait until what the reader has sent is stored, commit, and wait until the commit is replicated.

        Args:
            offsets: the last record that was processed, a list of records, or `{TopicPartition: next offset}`. An
                offset ahead of the consumer's position also moves it there. None commits the current position of every
                partition: after the record being handled, or where `seek` put it. In a rebalance callback, the record
                being handled is left out.
            timeout: how long to wait.

        Raises:
            InvalidRequest: there is no group, an offset is beyond the end of its partition, or a record's entry of
                `quorumlog.sql.first_time` is not committed.
            DeliveryFailed: one of those sends has failed, and the program had not seen that. Nothing was committed.
            Fenced: a partition is not assigned any more. Its records are delivered again; the others are committed.
            TimedOut: no answer within `timeout`.
            Closed: the consumer is closed, or was closed before the answer came.
        """
        if self._settings.group is None:
            raise InvalidRequest("a consumer without a group has nothing to commit to", hint="give group=...")
        deadline = Deadline(limit("timeout", timeout))
        positions = None if offsets is None else positions_of(offsets)
        if (inbox := self._inbox_for_commit(positions)) is not None:
            await inbox.check_async()
        # A closed consumer may still commit in `on_revoke`, or to make sure after it has closed itself.
        if self._membership is None or not (self._ended or self._membership.calls_back):
            await self.open(timeout=timeout)
        if self._membership is not None:
            await self._check_ends(positions, deadline)
            await self._sends.confirm(deadline)
            await self._membership.commit(deadline.left(), positions)
        elif positions:
            raise _not_assigned(next(iter(positions)))

    def _inbox_for_commit(self, positions: Mapping[TopicPartition, Offset] | None) -> Inbox | None:
        if self._membership is None or self._membership.calls_back:  # a callback runs beside the current record
            return None
        return self._entries.covered_by(positions)

    async def _check_ends(self, positions: Mapping[TopicPartition, Offset] | None, deadline: Deadline) -> None:
        """Refuse to commit beyond the end of a partition: the group could not read on from there."""
        cursors = self._core.cursors
        if positions is None:
            positions = {tp: cursor.reading.position for tp, cursor in cursors.items() if cursor.reading.sought}
        for tp, position in positions.items():
            if tp in cursors and position.offset > max(0, cursors[tp].high_watermark):
                with needing("read"):
                    topic = await self._cluster.topic(tp.topic, deadline.left())
                (end,) = (await list_offsets(self._cluster, topic, [tp.partition], "latest", deadline)).values()
                if position.offset > end.offset:
                    raise InvalidRequest(
                        f"cannot commit offset {position.offset}: {tp} ends at {end.offset}",
                        hint="commit the offset of the next record to read",
                    )

    def seek(self, topic: str, partition: int, offset: int, *, leader_epoch: int | None = None) -> None:
        """Continue an assigned partition from `offset`, and clear its error. Call `commit` to store the position.

        Args:
            offset: of the next record to read.
            leader_epoch: of the record before `offset`, to detect a log that has diverged since.

        Raises:
            UnknownPartition: the partition is not assigned to this consumer.
            InvalidRequest: `offset` is invalid.
        """
        self._check_usable()
        cursor = self._core.cursors.get(TopicPartition(topic, partition))
        if cursor is None:
            raise _not_assigned(TopicPartition(topic, partition))
        cursor.move(to_offset("offset", Offset(offset, leader_epoch)))
        cursor.reading.sought = True
        self._entries.forget()
        self._changed()

    def pause(self, partitions: Pausable = None) -> None:
        """Stop fetching and delivering partitions until `resume`. The consumer keeps them and stays in its group.

        Args:
            partitions: one or several. None pauses all, including those that are assigned later.

        Raises:
            UnknownPartition: one is not assigned to this consumer.
        """
        self._check_usable()
        chosen = _partitions_of(partitions)
        for tp in chosen or ():
            if tp not in self._core.cursors:
                raise _not_assigned(tp)
        self._core.set_paused(chosen, True)
        self._changed()

    def resume(self, partitions: Pausable = None) -> None:
        """Continue paused partitions from where they stopped. None resumes all."""
        self._check_usable()
        self._core.set_paused(_partitions_of(partitions), False)
        self._changed()

    def paused(self) -> set[TopicPartition]:
        """Return the assigned partitions that are paused."""
        return set(filter(self._core.is_paused, self.assignment()))

    def assignment(self) -> set[TopicPartition]:
        """Return the partitions that are assigned to this consumer."""
        return set(self._core.cursors)

    def positions(self) -> dict[TopicPartition, int]:
        """Return the offset of the next record in each partition, or -1 if it is not known yet."""
        cursors = self._core.cursors.copy()  # any thread may call this while the event loop changes the dict
        return {tp: cursor.next_offset() for tp, cursor in cursors.items()}

    def lag(self) -> dict[TopicPartition, int]:
        """Return the number of unread records in each partition, as of the last fetch."""
        return {
            tp: max(0, cursor.high_watermark - cursor.next_offset())
            for tp, cursor in self._core.cursors.copy().items()
            if cursor.high_watermark >= 0 and cursor.resolved
        }


def _not_assigned(tp: TopicPartition) -> UnknownPartition:
    return UnknownPartition(f"{tp} is not assigned to this consumer", hint="see consumer.assignment()")


def _partitions_of(given: Any) -> list[TopicPartition] | None:
    if given is None:
        return None
    single = isinstance(given, (str, int)) or (isinstance(given, tuple) and any(isinstance(one, str) for one in given))
    return [to_partition(given)] if single else list(map(to_partition, given))
