"""Ends unused groups that nobody will miss: throw-away ones, and those without a topic. A set retention ends any.

None of them ends while it has a backlog.
"""

import logging
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final, override

from quorumlog.common.findings.archives import is_archive_group
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.groups import GroupsHandler
from quorumlog.node.broker.readers.commits import groups_of
from quorumlog.node.broker.share_groups.positions import PositionCalls
from quorumlog.node.broker.share_groups.service import ShareGroupsHandler
from quorumlog.node.broker.unread.backlogs import GroupBacklogs
from quorumlog.node.groups.group import Group
from quorumlog.node.groups.settings import GroupSettings
from quorumlog.node.groups.throw_away import Standing, standing_of
from quorumlog.node.metadata.topics import GROUPS_TOPIC
from quorumlog.node.util.tasks import Callback, Refused, check
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error

LOOKS_PER_HOUR: Final = 60
GROUPS_PER_STEP: Final = 500
"""A sweep gives the event loop back after so many groups."""

log = logging.getLogger(__name__)


def must_stay(group: Group) -> bool:
    """An archiver's group is all that tells of a dead archiver, which may have turned retention off."""
    return is_archive_group(group.name) and bool(group.offsets)


class GroupExpiry(Service):
    """Sweeps the groups that this node coordinates, once an hour."""

    def __init__(
        self,
        context: BrokerContext,
        settings: GroupSettings,
        groups: GroupsHandler,
        share_groups: ShareGroupsHandler,
        positions: PositionCalls,
    ) -> None:
        self.new_backlogs = partial(GroupBacklogs, context.catalogue, positions, share_groups)
        self.retention_hours = settings.retention_hours
        self._context = context
        self._settings = settings
        self._groups = groups
        self._share_groups = share_groups
        self._swept_hours: dict[LeaderTerm, int] = {}
        """For each partition of `__groups` that is led here: its clock at the last sweep."""
        self._next_look = 0.0
        self._is_sweeping = False

    @override
    def on_leader(self, leader: LeaderTerm) -> None:
        """The first sweep follows the term's first hour."""
        if leader.replica.descriptor.topic == GROUPS_TOPIC:
            self._swept_hours[leader] = groups_of(leader.replica).hours

    @override
    def on_resigned(self, leader: LeaderTerm) -> None:
        """See `Service`."""
        self._swept_hours.pop(leader, None)

    @override
    def tick(self, now: float) -> None:
        """Sweep the partitions of `__groups` in which an hour has ended."""
        if self._is_sweeping or now < self._next_look:
            return
        self._next_look = now + self._settings.hour_seconds / LOOKS_PER_HOUR
        hours = {leader: groups_of(leader.replica).hours for leader in self._swept_hours}
        if due := [leader for leader in hours if hours[leader] != self._swept_hours[leader]]:
            self._swept_hours = hours
            self._is_sweeping = True
            self._context.tasks.spawn(self._sweep(due))

    async def _sweep(self, leaders: Sequence[LeaderTerm]) -> None:
        """What fails is tried again after the next hour."""
        backlogs = self.new_backlogs()
        retention_hours = self.retention_hours
        states = [groups_of(leader.replica) for leader in leaders]
        try:
            unused = [
                (state, group)
                for state in states
                for group in state.index.empty.values()
                if group.has_expired(state.hours, retention_hours)
            ]
            if not unused or not await self._context.metadata.try_current():  # or a topic might only seem deleted
                return
            with_queues = {queue.group for queue in self._context.catalogue.queues.values()}
            for number, (state, group) in enumerate(unused, 1):
                is_throw_away = standing_of(group, state.hours) is Standing.THROW_AWAY
                has_topic = group.name in with_queues if group.share else self._has_topic(group)
                may_end = (is_throw_away or not has_topic or self._settings.is_retention_set) and not must_stay(group)
                if may_end and group.has_expired(state.hours, retention_hours):  # it may have been used during a wait
                    with suppress(Refused):
                        await self.end(group.name, backlogs, with_backlog=False)
                        log.info("deleted group %r, which had no backlog, and was unused for long", group.name)
                if number % GROUPS_PER_STEP == 0:
                    await self._context.tasks.sleep(0)
        finally:
            self._is_sweeping = False

    def _has_topic(self, group: Group) -> bool:
        return any(map(self._context.catalogue.topic_by_id, group.topic_ids()))

    async def end(self, name: str, backlogs: GroupBacklogs, *, with_backlog: bool) -> int:
        """Delete an empty group that is coordinated here, and return its backlog. Raises Refused.

        Only a throw-away group may have one, and only `with_backlog`. The cluster metadata must be current.
        """
        at = self._groups.coordinator_of(name)
        if isinstance(at, pb.Error):
            raise Refused(at)
        in_use = Refused(make_error(pb.GROUP_NOT_EMPTY, f"group {name!r} is in use, has a backlog, or was deleted"))
        if (group := at.state.index.empty.get(name)) is None or must_stay(group):
            raise in_use
        last_use = group.last_active_hour, group.group_epoch
        is_throw_away = standing_of(group, at.state.hours) is Standing.THROW_AWAY
        records = await backlogs.records_of(group)
        is_unchanged = at.state.index.empty.get(name) is group and last_use == (
            group.last_active_hour,
            group.group_epoch,
        )
        if not is_unchanged or (records and not (with_backlog and is_throw_away)):
            raise in_use
        if group.share:
            delete = partial(self._share_groups.delete_group, pb.DeleteGroupRequest(group=name))
            check((await Callback[pb.DeleteGroupResponse](delete)).error)
        else:
            check(await Callback[pb.Error | None](partial(at.delete_unused, group)))
        return records
