"""What happens to held records when a disk is below `copy_floor_bytes`, which comes before the node stops all writes.

Soft holds give way. Topics whose firm holds matter refuse writes. No reader is ended.
"""

import logging
from collections import Counter
from collections.abc import Collection, Sequence
from functools import partial
from math import inf
from typing import Final, override

from quorumlog.common.findings.holds import DELETERS, reader_named
from quorumlog.common.text import size
from quorumlog.node.broker.cleanup.retention import Retention
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.readers.deletions import DeletionReports
from quorumlog.node.broker.readers.floor import Floor
from quorumlog.node.broker.readers.holds import Hold, Holds
from quorumlog.node.broker.unread.ways_out import ways_out
from quorumlog.node.groups.throw_away import Standing
from quorumlog.node.metadata.placing.copy_space import margin_bytes
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error

SOFT: Final = (Standing.NO_POSITION, Standing.THROW_AWAY)
FIRM_SHARE: Final = 1 / 10
"""Of a disk's margin, which is the most that it lacks before all writes stop. So much may be held without a refusal."""
SOFT_SHARE: Final = 1 / 256
"""Of the margin. So much is not worth deleting."""
THROW_AWAY_SHARE: Final = 1 / 10
"""Of a disk. Throw-away readers keep no more, however much room there is."""
VERDICT_SECONDS: Final = 0.25
"""While a disk is filling, a new hold stops writes this soon after it is measured."""
STILL_FREEING: Final = 0.9
"""The share of the bytes that have given way which is taken to be still on disk at the next check."""

log = logging.getLogger(__name__)


class FillingDisk(Service):
    """Acts on the holds in the partitions that this node leads, for the disks of all their replicas.

    Peers only say whether their disks are filling, so those are taken to be as large as this one.
    """

    def __init__(
        self, context: BrokerContext, floor: Floor, holds: Holds, retention: Retention, deletions: DeletionReports
    ) -> None:
        self._context = context
        self._floor = floor
        self._holds = holds
        self._retention = retention
        self._deletions = deletions
        self._refusals = context.gate.held_partitions
        self._next_check = 0.0
        self._next_verdict = 0.0
        self._uncounted: set[LeaderTerm] = set()
        """The terms that no check has judged yet. On a filling disk they take no writes."""
        self._freeing_bytes = 0.0
        """About how much has given way, and has not left the disk yet."""
        self._soft_bytes = 0
        """What the last check has left of the soft holds."""

    @override
    def on_leader(self, leader: LeaderTerm) -> None:
        """The last leader may have refused writes."""
        if leader.replica.partition is not None:
            self._uncounted.add(leader)
            self._refusals[leader.replica.group_id] = partial(self._refuse_uncounted, leader)

    @override
    def on_resigned(self, leader: LeaderTerm) -> None:
        """See `Service`."""
        self._uncounted.discard(leader)

    @override
    def tick(self, now: float) -> None:
        """Decide anew which holds give way, and which partitions refuse."""
        if now >= self._next_check:
            self._next_check = now + self._context.config.retention_check_seconds
            self._give_way()
            self._refuse()
        elif now >= self._next_verdict:
            self._next_verdict = now + VERDICT_SECONDS
            if self._filling_nodes():
                self._refuse()

    def is_refusing(self, leader: LeaderTerm) -> bool:
        """Whether a partition refuses writes because of its topic's holds."""
        return leader.replica.group_id in self._refusals and leader not in self._uncounted

    @property
    def _margin_bytes(self) -> int:
        return margin_bytes(self._context.config.disk_free_bytes_min, self._context.gate.disk_total_bytes or 0)

    def _filling_nodes(self) -> set[int]:
        return self._context.health.low() | self._context.health.full()

    def _filling_holds(self) -> list[Hold]:
        holds = self._holds.by_leader.values()
        nodes = self._filling_nodes() if holds else set()
        return [hold for hold in holds if not nodes.isdisjoint(hold.leader.replica.members)] if nodes else []

    # --------------------------------------------------------------------------------------------------- soft holds

    def _give_way(self) -> None:
        context = self._context
        margin = self._margin_bytes
        holds = list(self._holds.by_leader.values())
        soft_bytes = sum(hold.size_for(SOFT) for hold in holds)
        grown_bytes = max(0, soft_bytes - self._soft_bytes)  # this uses up the space that is being freed
        self._soft_bytes = soft_bytes
        self._freeing_bytes = max(0, min(STILL_FREEING * self._freeing_bytes, margin / 2) - grown_bytes)
        filling = self._filling_holds()
        lacking_bytes = max(context.gate.copy_floor_bytes - context.gate.disk_free_bytes, FIRM_SHARE * margin)
        worthwhile_bytes = sum(hold.size_for(SOFT) for hold in filling) - SOFT_SHARE * margin
        self._free(filling, SOFT, min(lacking_bytes - self._freeing_bytes, worthwhile_bytes), "a disk is filling")
        left = (Standing.THROW_AWAY,)
        if context.gate.disk_total_bytes and (with_left := [one for one in holds if one.of(Standing.THROW_AWAY)]):
            excess = sum(hold.size_for(left) for hold in with_left) - THROW_AWAY_SHARE * context.gate.disk_total_bytes
            self._free(with_left, left, excess, "throw-away readers hold a tenth of the disk")
        if context.stored_bytes.limited:
            at_limit = [hold for hold in holds if context.stored_bytes.is_at_limit(hold.leader.replica.group_id)]
            self._free(at_limit, SOFT, inf, "its team is at its stored_bytes")

    def _free(self, holds: Sequence[Hold], standings: Collection[Standing], size_bytes: float, reason: str) -> None:
        """Make the holds of these standings give way, the largest first, until they add up to `size_bytes`."""
        for hold in sorted(holds, key=lambda one: one.size_for(standings), reverse=True):
            if size_bytes <= 0 or not hold.size_for(standings):
                return
            size_bytes -= hold.size_for(standings)
            self._freeing_bytes += hold.size_for(standings)
            self._soft_bytes = max(0, self._soft_bytes - hold.size_for(standings))
            self._floor.ask(hold.leader, partial(self._pass_readers, hold, standings, reason))

    def _pass_readers(self, hold: Hold, standings: Collection[Standing], reason: str) -> None:
        """With the readers' present positions. The path that the hold has stopped then deletes the records."""
        leader = hold.leader
        if self._holds.by_leader.get(leader) is not hold or not self._floor.is_complete(leader):
            return
        readers = list(filter(hold.deletion.waits_for, self._floor.known(leader)))
        staying = [one.offset for one in readers if one.standing not in standings and not one.needs_only_some]
        end = min((hold.deletion.before_offset, *staying))
        passed = next((one for one in readers if one.standing in standings and one.offset < end), None)
        if passed is None or end <= leader.replica.log_start_offset:
            return
        place = leader.replica.descriptor
        message = "topic %r partition %d no longer keeps the records before offset %d for %s, because %s"
        log.warning(message, place.topic, place.partition, end, reader_named(passed.kind, passed.name), reason)
        if hold.deletion.cause != pb.HELD_FROM_ARCHIVER:  # its trim reports them, unless they stay readable
            self._deletions.report(leader.replica, end)
        self._floor.give_way(leader, end)
        self._holds.review(leader)

    # --------------------------------------------------------------------------------------------------- firm holds

    def _refuse(self) -> None:
        """All held topics refuse, except the smallest, which together hold less than FIRM_SHARE."""
        now_ms = self._context.clock.wall_ms()
        sizes = Counter[str]()
        largest: dict[str, Hold] = {}
        for hold in sorted(self._filling_holds(), key=lambda one: one.firm_bytes(now_ms)):
            sizes[hold.leader.replica.descriptor.topic] += hold.firm_bytes(now_ms)
            largest[hold.leader.replica.descriptor.topic] = hold
        tolerated_bytes = FIRM_SHARE * self._margin_bytes
        for topic, size_bytes in reversed(sizes.most_common()):
            tolerated_bytes -= size_bytes
            if tolerated_bytes >= 0:
                del largest[topic]
        self._uncounted = {leader for leader in self._uncounted if not self._holds.is_counted(leader)}
        self._refusals.clear()
        self._refusals.update({one.replica.group_id: partial(self._refuse_uncounted, one) for one in self._uncounted})
        filling_nodes = self._filling_nodes() if largest else set()
        for group_id, leader in self._context.leaders.serving.items() if largest else ():
            topic = leader.replica.descriptor.topic
            if topic in largest and (nodes := filling_nodes.intersection(leader.replica.members)):
                self._refusals[group_id] = partial(self._refusal, largest[topic], sizes[topic], min(nodes))

    def _refuse_uncounted(self, leader: LeaderTerm) -> pb.Error | None:
        replica = leader.replica
        is_small = replica.log.size_bytes < SOFT_SHARE * self._margin_bytes
        if is_small or not leader.active or self._filling_nodes().isdisjoint(replica.members):
            return None
        self._retention.check_soon(leader)
        message = f"a disk is nearly full, and the new leader of {replica.descriptor.topic!r} counts unread records"
        return make_error(pb.THROTTLED, message, hint="try again in a moment")

    def _refusal(self, hold: Hold, size_bytes: int, node_id: int) -> pb.Error | None:
        if (overdue := hold.of(Standing.FIRM)) is None:
            return None
        reader = hold.blamed(overdue).reader
        if not self._context.registry.may_see_reader(reader.kind, reader.name):
            reader = reader._replace(name="")
        topic = hold.leader.replica.descriptor.topic
        return make_error(
            pb.STORAGE_FULL,
            f"topic {topic!r} takes no writes: the disk of node {node_id} is nearly full, "
            f"and {reader_named(reader.kind, reader.name)} has not read {size(size_bytes)} of records "
            f"{DELETERS[hold.deletion.cause]}",
            hint=ways_out(hold, reader),
        )
