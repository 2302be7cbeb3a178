"""Keeps one absent device from holding all devices' messages on disk.

All share one log, and retention can only cut its start. So once sessions hold records that are past their retention,
a compaction pass copies forward the few that they are owed. The others can then be dropped. Offsets do not change.
"""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from typing import Final, NamedTuple

from quorumlog.common.mqtt_shares import is_share_queue
from quorumlog.node.broker.cleanup.compaction import READ_BYTES, Compactor, CopyOrder
from quorumlog.node.broker.cleanup.held_messages import Gains, GainSearch, Thresholds
from quorumlog.node.broker.core.resources.batch_limits import OPEN_LIMITS
from quorumlog.node.broker.mqtt.keeper import RETRY_SECONDS, Keeper
from quorumlog.node.broker.mqtt.session_readers import name_of
from quorumlog.node.broker.readers.floor import Floor
from quorumlog.node.broker.readers.holds import Holds
from quorumlog.node.broker.readers.reader import Reader
from quorumlog.node.compaction.queue_cleaner import QueuePassPlan
from quorumlog.node.groups.throw_away import Standing
from quorumlog.node.mqtt.expiry import is_throw_away
from quorumlog.node.mqtt.owed import OwedRecords, first_owed
from quorumlog.node.queues.replicated.state import QueueState
from quorumlog.node.queues.unsettled import Unsettled
from quorumlog.node.replica.records import extent_of
from quorumlog.node.replica.searches import Missed
from quorumlog.node.util.drops import Drop
from quorumlog.node.util.tasks import Callback, Refused, pause
from quorumlog.proto import client_pb2 as pb

THRESHOLDS: Final = Thresholds(freed_bytes=16 << 10)
"""A pass copies at most a fraction of what it frees, so even a small one is worth it."""
PAUSE_SECONDS_MIN: Final = 10.0
SESSIONS_PER_SECOND: Final = 200
"""A check may look at all sessions. The pause after it keeps the average below this rate."""
SESSIONS_PER_SLICE: Final = 256
"""How many sessions are examined before yielding to the event loop."""


class _Forecast(NamedTuple):
    """What a pass was expected to do."""

    freed_bytes: int
    owed_count: int
    """An upper bound for the records that it must copy."""


@dataclass(slots=True)
class _Owed:
    """What the sessions are owed below the end of a pass."""

    firm: OwedRecords
    soft: OwedRecords
    """To throw-away sessions that have left."""
    soft_count: int = 0
    """At most how many messages those lose if they get no copies."""
    most: Reader | None = None
    """The firm session that is owed most."""


class OverdueCompaction:
    """Plans the passes over `mqtt`, for one term of its keeper. The node's `Compactor` runs them."""

    def __init__(self, floor: Floor, holds: Holds, compactor: Compactor, keeper: Keeper) -> None:
        self._floor = floor
        self._holds = holds
        self._compactor = compactor
        self._keeper = keeper
        self._leader = keeper.leader
        self._check_at = 0.0
        """When the next check may begin, in seconds of the monotonic clock; infinite while one runs."""
        self._declined: _Forecast | None = None
        """Set if the last pass found too much to copy. The next waits until the gain doubles or the copy halves."""
        self._is_too_much: bool | None = None
        """For `Hold.is_too_much_to_copy`: the outcome of the last pass, and before that the first check's forecast."""
        self._most_owed: Reader | None = None
        """For `Hold.most_owed`, by the last forecast."""
        self._missed_end = 0
        """Below this offset, the messages that passes have taken from throw-away sessions are counted."""

    def tick(self, now: float) -> None:
        hold = self._holds.by_leader.get(self._leader)
        if hold is None:
            return
        hold.is_too_much_to_copy = self._is_too_much
        hold.most_owed = self._most_owed
        if now >= self._check_at:
            self._check_at = inf
            self._keeper.context.tasks.spawn(self._check(hold.deletion.before_offset))

    async def _check(self, expired_end: int) -> None:
        with suppress(Refused):
            await self._begin_pass(expired_end)
            self._is_too_much = bool(self._is_too_much)  # it may have found no need for a pass
        pause_seconds = max(PAUSE_SECONDS_MIN, len(self._keeper.state.by_key) / SESSIONS_PER_SECOND)
        if self._is_too_much is None:  # on a filling disk, writes wait for this
            pause_seconds = RETRY_SECONDS
        self._check_at = self._keeper.context.clock.now() + pause_seconds

    async def _begin_pass(self, expired_end: int) -> None:
        """Begin a pass over the records below `expired_end`, if one pays. Raises Refused."""
        context = self._keeper.context
        replica = self._leader.replica
        configs = self._configs()
        extent = extent_of(replica)
        start = extent.log_start_offset
        # Other readers need every record from their position on.
        if min(expired_end, self._floor.estimate(self._leader, self._is_copied_for)) <= extent.dirty_offset:
            return
        readers = await self._floor.readers(self._leader)
        end = min((expired_end, *(one.offset for one in readers if not self._is_copied_for(one))))
        # A shared subscription would need a copy of every record that its queue has not looked at yet.
        end = min((end, *(state.scanned for state, _ in self._shares())))
        # Throw-away sessions that have given way get no copies, so the pass ends where they hold again.
        has_given_way = self._floor.given_up(self._leader) > extent.dirty_offset
        if has_given_way:
            end = min(end, self._floor.given_up(self._leader))
        if end <= extent.dirty_offset:
            return
        search = GainSearch(extent, start, [end])
        gains = await Callback[Gains | Missed](partial(context.multi.searches.submit, replica, search.run))
        if isinstance(gains, Missed) or gains.freed_bytes[end] < THRESHOLDS.freed_bytes:
            return
        owed = await self._owed_below(end)

        # Nothing is awaited from here on, so the plan has the log and the queues as they are.
        partition = replica.partition
        assert partition is not None
        is_unchanged = (replica.log_start_offset, partition.compaction.passes) == (start, extent.compaction.passes)
        behind = [one for one in self._floor.known(self._leader) if one.offset < end]
        standings = {one.name: one.standing for one in behind}
        sharing = (one for one in behind if one.kind == pb.READER_MQTT_SHARE and one.standing is Standing.FIRM)
        self._most_owed = max(filter(None, (owed.most, *sharing)), key=_count_unread, default=None)
        shares = [(state, queue) for state, queue in self._shares() if queue.name in standings]
        sessions = [owed.firm] if has_given_way else [owed.firm, owed.soft]
        owed_count = sum(one.count_max for one in sessions) + _count_waiting(state for state, _ in shares)
        forecast = _Forecast(gains.freed_bytes[end], owed_count)
        firm_shares = (state for state, queue in shares if standings[queue.name] is Standing.FIRM)
        firm_count = owed.firm.count_max + _count_waiting(firm_shares)
        seems_too_much = THRESHOLDS.ratio * firm_count > end - start
        if self._is_too_much is None:
            self._is_too_much = seems_too_much
        if not (self._keeper.is_active and is_unchanged and self._is_promising(forecast)):
            return
        segments = list(partition.compaction.segments_from(start))
        dirty = replica.log.plan_read(extent.dirty_offset, 0, READ_BYTES)
        plan = QueuePassPlan(
            log_start_offset=start,
            segment_indexes=[segment.index for segment in segments],
            segment_ends=[segment.end_offset for segment in segments],
            dirty=replace(dirty, limit_offset=end, first_index=gains.first_index, last_index=replica.applied),
            queues=[],
            other_readers=[*sessions, *(Unsettled(state, queue.policy) for state, queue in shares)],
            aborted=partition.transactions.aborted,
            copy_bytes_max=forecast.freed_bytes // THRESHOLDS.ratio,
            limits=OPEN_LIMITS,
        )

        def is_still_right() -> bool:
            return self._configs() == configs and self._floor.estimate(self._leader, self._is_copied_for) >= end

        def on_declined() -> None:
            self._declined = forecast
            self._is_too_much = seems_too_much or firm_count == owed_count  # soft readers must cause no refusal

        def on_done() -> None:
            self._is_too_much = False
            if has_given_way:  # a client that returns cannot tell this gap from other devices' messages
                context.drops[Drop.MQTT_MISSED] += owed.soft_count
                self._missed_end = end

        self._declined = None
        self._compactor.copy_forward(self._leader, plan, CopyOrder(is_still_right, on_declined, on_done))

    def _configs(self) -> dict[str, str]:
        topic = self._keeper.context.catalogue.topic_by_id(self._leader.replica.descriptor.topic_id)
        return {} if topic is None else dict(topic.configs)

    def _is_promising(self, forecast: _Forecast) -> bool:
        if (old := self._declined) is None:
            return True
        return forecast.freed_bytes >= 2 * old.freed_bytes or 2 * forecast.owed_count < old.owed_count

    def _shares(self) -> list[tuple[QueueState, pb.Queue]]:
        """The queues of shared subscriptions whose messages a pass can tell."""
        queues = self._keeper.context.catalogue.queues_of(self._leader.replica.descriptor.topic_id)
        return [(state, queue) for queue in queues if (state := self._share_state(queue)) is not None]

    def _share_state(self, queue: pb.Queue) -> QueueState | None:
        partition = self._leader.replica.partition
        assert partition is not None
        return partition.queues.by_id.get(queue.queue_id) if is_share_queue(queue) and not queue.tags_version else None

    def _is_copied_for(self, reader: Reader) -> bool:
        """Whether a pass keeps what this reader needs, and so may go beyond its position."""
        if reader.kind != pb.READER_MQTT_SHARE:
            return reader.kind == pb.READER_MQTT_SESSION
        queue = self._keeper.context.catalogue.queues.get(reader.name)
        return queue is not None and self._share_state(queue) is not None

    async def _owed_below(self, end: int) -> _Owed:
        owed = _Owed(OwedRecords(end), OwedRecords(end))
        for number, key in enumerate(list(self._keeper.state.by_key), 1):
            state = self._keeper.state
            session = state.by_key.get(key)
            offset = None if session is None else first_owed(state, session, self._leader.replica.log_start_offset)
            if session is not None and offset is not None and offset < end:
                backlog = self._keeper.matcher.backlog_of(session)
                if session.hub or not is_throw_away(session):
                    owed.firm.add(state, session)
                    count = backlog.count(offset, end, matched=state.matched)
                    if owed.most is None or count > _count_unread(owed.most):
                        owed.most = Reader(pb.READER_MQTT_SESSION, name_of(key), offset, unread_max=count)
                else:
                    owed.soft.add(state, session)
                    owed.soft_count += backlog.count(max(offset, self._missed_end), end, matched=state.matched)
            if not number % SESSIONS_PER_SLICE:
                await pause()
        return owed


def _count_unread(reader: Reader) -> int:
    return reader.unread_max or 0


def _count_waiting(states: Iterable[QueueState]) -> int:
    return sum(backlog.count for state in states for backlog in state.backlogs.values())
