"""Makes room at the limits on groups and queues, so that abandoned groups do not lock new ones out.

Throw-away groups go first. Then goes the group that has been away longest and has no backlog.
"""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final, NamedTuple

from quorumlog.common.mirrors.holds import is_mirror_group
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader_rpc import LeaderRpc
from quorumlog.node.broker.groups import GroupsHandler
from quorumlog.node.broker.readers.commits import CommitCalls, groups_of
from quorumlog.node.broker.readers.releases import ReleaseReports
from quorumlog.node.broker.unread.group_expiry import GROUPS_PER_STEP, GroupExpiry, must_stay
from quorumlog.node.containment import RequestOwner
from quorumlog.node.groups.group import Group
from quorumlog.node.groups.state import GroupsState
from quorumlog.node.groups.throw_away import Standing, standing_of
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.metadata.topics import GROUPS_TOPIC
from quorumlog.node.util.tasks import Callback, Refused, check
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import ReadersAnswer, ReadersQuery, ReleaseGroup, ReleaseGroupAnswer

SURVEY_SECONDS: Final = 10.0
"""For how long a survey's candidates, or their absence, count."""
GROUPS_PER_CANDIDATE: Final = 1000
"""A survey looks at all groups. So the more there are, the more lasting ones it may list."""
RELEASE_SECONDS: Final = 10.0
RESEND_SECONDS: Final = (1.0, 2.0)


class _Unused(NamedTuple):
    """A group without members."""

    group: Group
    is_throw_away: bool
    away_hours: int
    committed_at_ms: int
    """Orders the groups that left in the same hour."""


class GroupRoom:
    """Any node chooses a group by its own replicas of `__groups`. The group's coordinator decides."""

    def __init__(
        self,
        context: BrokerContext,
        groups: GroupsHandler,
        expiry: GroupExpiry,
        commits: CommitCalls,
        releases: ReleaseReports,
    ) -> None:
        self._context = context
        self._groups = groups
        self._expiry = expiry
        self._commits = commits
        self._releases = releases
        self._candidates: deque[str] = deque()
        """The groups that may go, by the last survey. The first goes first."""
        self._survey_ends_at = -inf
        """Until then the candidates count, in seconds of the monotonic clock."""
        self._is_surveying = False
        self._rpc = LeaderRpc(
            context,
            ("release_group", ReleaseGroup),
            ("release_group_answer", ReleaseGroupAnswer),
            lambda request, reply: context.tasks.answer(ReleaseGroupAnswer, self._serve(request), reply),
            resend_seconds=RESEND_SECONDS,
        )
        context.registry.make_room_for_group = self._make_room_for_group
        context.registry.make_room_for_queue = self._make_room_for_queue

    def _make_room_for_group(self, refusal: pb.Error) -> pb.Error | None:
        context = self._context
        if context.catalogue.feature_level < FeatureLevel.SOFT_HOLDS:  # until 0.10
            return refusal
        if context.clock.now() < self._survey_ends_at:
            if not self._candidates:
                return refusal
            self._release_first(self._candidates, lambda _: None)
            if not self._candidates:
                self._survey_ends_at = -inf
            return None
        if not self._is_surveying:
            self._is_surveying = True
            context.containment.run(RequestOwner("the search for unused groups"), context.tasks.spawn, self._survey())
        return make_error(pb.NOT_YET_AVAILABLE, f"{refusal.message}; the node looks for an unused group to delete")

    async def _survey(self) -> None:
        try:
            unused: list[_Unused] = []
            for state in self._local_states():
                for position, group in enumerate(list(state.index.empty.values()), 1):
                    is_throw_away = standing_of(group, state.hours) is Standing.THROW_AWAY
                    unused.append(_Unused(group, is_throw_away, state.hours - group.last_active_hour, _last_ms(group)))
                    if position % GROUPS_PER_STEP == 0:
                        await self._context.tasks.sleep(0)
            unused.sort(key=lambda one: (-one.away_hours, one.committed_at_ms))
            throw_aways = [one.group.name for one in unused if one.is_throw_away]
            self._candidates = deque(throw_aways or await self._without_backlog([one.group for one in unused]))
            self._survey_ends_at = self._context.clock.now() + SURVEY_SECONDS
        finally:
            self._is_surveying = False

    def _local_states(self) -> list[GroupsState]:
        partitions = self._context.catalogue.topics[GROUPS_TOPIC].partitions
        replicas = (self._context.multi.replicas.get(partition.group_id) for partition in partitions)
        return [groups_of(replica) for replica in replicas if replica is not None]

    async def _without_backlog(self, groups: Sequence[Group]) -> list[str]:
        backlogs = self._expiry.new_backlogs()
        found: list[str] = []
        with suppress(Refused):  # a leader is missing
            for position, group in enumerate(groups, 1):
                # A mirror's group has no members, and mostly no backlog, even while the mirror runs.
                is_needed = must_stay(group) or is_mirror_group(group.name)
                if not is_needed and not await backlogs.records_of(group):
                    found.append(group.name)
                if len(found) > len(groups) // GROUPS_PER_CANDIDATE:
                    break
                if position % GROUPS_PER_STEP == 0:
                    await self._context.tasks.sleep(0)
        return found

    async def _make_room_for_queue(self, queues: Sequence[pb.Queue]) -> bool:
        if self._context.catalogue.feature_level < FeatureLevel.SOFT_HOLDS:  # until 0.10
            return False
        names = [queue.group for queue in sorted(queues, key=lambda queue: queue.queue_id)]
        answers = await Callback[Sequence[ReadersAnswer]](partial(self._commits.ask, ReadersQuery(share_groups=names)))
        standings = {name: standing for one in answers for name, standing in one.share_standings.items()}
        away_hours = {
            name: state.hours - state.groups[name].last_active_hour
            for state in self._local_states()
            for name in state.groups.keys() & names
        }
        throw_aways = [name for name in names if standings.get(name) == Standing.THROW_AWAY]
        # Real services can reach these limits, so one that is only restarting must not lose its place.
        long_gone = [name for name in names if away_hours.get(name, 0) > self._expiry.retention_hours]
        long_gone.sort(key=away_hours.__getitem__, reverse=True)
        return await Callback[bool](partial(self._release_first, deque(dict.fromkeys(throw_aways + long_gone))))

    def _release_first(self, names: deque[str], done: Callable[[bool], None]) -> None:
        """Take names until a coordinator has deleted one. That is the cluster's act, so it needs no permission."""

        def try_next(answer: ReleaseGroupAnswer | None = None) -> None:
            if answer is not None and not answer.error.code:
                done(True)
            elif not names:
                done(False)
            else:
                request = ReleaseGroup(group=names.popleft())
                self._rpc.start(self._groups.raft_group_of(request.group), request, RELEASE_SECONDS, try_next)

        done = self._context.containment.bind(done)
        self._context.containment.run(RequestOwner("making room for a group"), try_next)

    async def _serve(self, request: ReleaseGroup) -> ReleaseGroupAnswer:
        # until 0.10: a node of 0.8 also asks for its disk.
        check(self._context.catalogue.require(FeatureLevel.SOFT_HOLDS, "making room"))
        await self._context.metadata.current()
        at = self._groups.coordinator_of(request.group)
        is_share = not isinstance(at, pb.Error) and at.is_share_group(request.group)
        records = await self._expiry.end(request.group, self._expiry.new_backlogs(), with_backlog=True)
        self._releases.report(pb.READER_SHARE_GROUP if is_share else pb.READER_GROUP, request.group, records)
        return ReleaseGroupAnswer()


def _last_ms(group: Group) -> int:
    return max((one.committed_at_ms for one in group.offsets.values()), default=0)
