"""Moves a mirrored partition's log start to its source's, as far as this cluster's own readers allow."""

from collections.abc import Callable
from functools import partial
from operator import attrgetter
from typing import Final, override

from quorumlog.common.mirrors.health import follows_log_start
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.readers.floor import Floor
from quorumlog.node.broker.readers.holds import Deletion, Hold, Holds
from quorumlog.node.metadata.configs import effective
from quorumlog.node.metadata.topics import Topic
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ControlRecord, LogStart
from quorumlog.raft import EntryKind

_IS_COPY: Final = attrgetter("is_copy")
"""The source has already waited for the readers whose positions are copied from it."""


def keeps_unread(topic: Topic) -> bool:
    """Whether no retention is set. If one is, the source may have deleted by it, and that is an order here too."""
    config = effective(topic.configs)
    return config.retention_bytes is None and (config.retention_ms is None or config.keeps_unread)


class MirroredStarts(Service):
    """The source's log starts are kept only in memory. A new leader learns them with the mirror's next request."""

    def __init__(self, context: BrokerContext, floor: Floor, holds: Holds) -> None:
        self._catalogue = context.catalogue
        self._floor = floor
        self._holds = holds
        self._check_seconds = context.config.retention_check_seconds
        self._next_check = 0.0
        self._wanted: dict[LeaderTerm, int] = {}
        """The source's log start, while it is beyond the one here."""

    def follow(self, leader: LeaderTerm, start: int, done: Callable[[], None]) -> None:
        """Call `done` once as much is proposed as may be deleted now. The rest follows when it is read."""

        def go_on() -> None:
            self._trim(leader)
            if leader in self._wanted and self._follows(leader):
                self._note_hold(leader)
            done()

        is_new = start > self._wanted.get(leader, leader.replica.log_start_offset)
        if is_new:
            self._wanted[leader] = start
            self._floor.ask(leader, go_on)
        else:
            done()

    @override
    def on_resigned(self, leader: LeaderTerm) -> None:
        """See `Service`."""
        self._wanted.pop(leader, None)

    @override
    def tick(self, now: float) -> None:
        """Go on where no reader is in the way any more."""
        if now < self._next_check:
            return
        self._next_check = now + self._check_seconds
        for leader, start in list(self._wanted.items()):
            if start <= leader.replica.log_start_offset or not self._follows(leader):
                del self._wanted[leader]
                self._holds.end(leader, pb.HELD_FROM_MIRROR)
                continue
            hold = self._note_hold(leader)
            if hold is None or hold.overdue[0].offsets.start > leader.replica.log_start_offset:
                self._floor.ask(leader, partial(self._trim, leader))

    def _note_hold(self, leader: LeaderTerm) -> Hold | None:
        return self._holds.note(leader, Deletion(pb.HELD_FROM_MIRROR, self._wanted[leader], ignores=_IS_COPY))

    def _follows(self, leader: LeaderTerm) -> bool:
        topic = self._catalogue.topic_by_id(leader.replica.descriptor.topic_id)
        return topic is not None and topic.mirror is not None and topic.mirrored and follows_log_start(topic.mirror)

    def _trim(self, leader: LeaderTerm) -> None:
        if not leader.active or not self._follows(leader):
            return
        start = min(self._wanted.get(leader, 0), self._floor.permitted(leader, _IS_COPY))
        if start > leader.replica.log_start_offset:
            control = ControlRecord(log_start=LogStart(log_start_offset=start))
            # Without a time, which would raise the append times of the older records that follow.
            leader.propose(EntryKind.CONTROL, control.SerializeToString(), lambda _: None, wall_ms=0)
