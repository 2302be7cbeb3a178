"""What happens to held records when a disk is below `copy_floor_bytes`, which comes before the node stops all writes.

Throw-away readers are given up. Then topics that still have overdue records refuse writes. Nothing else is deleted.
"""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from quorumlog.common.text import size
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.readers.floor import Floor
from quorumlog.node.broker.readers.holds import Hold, Holds, Overdue
from quorumlog.node.broker.readers.reader import Reader
from quorumlog.node.broker.readers.releases import FOR_SPACE, ReleaseReports
from quorumlog.node.broker.unread.group_expiry import GroupExpiry
from quorumlog.node.groups.throw_away import Standing
from quorumlog.node.util.tasks import Refused
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.findings.holds import DELETERS, reader_named, ways_out

STEP_CHECKS: Final = 6
"""The topic with the most overdue bytes refuses first. After so many retention checks, twice as many topics do."""
PARTITIONS_PER_CHECK_MAX: Final = 8
RELEASES_PER_PARTITION_MAX: Final = 256
SESSION_BYTES_MIN: Final = 1 << 20
"""MQTT copies the messages of absent devices forward. The little that stays overdue then stops no device."""


class FillingDisk(Service):
    """Acts on the holds in the partitions that this node leads, for the disks of all their replicas."""

    def __init__(
        self, context: BrokerContext, floor: Floor, holds: Holds, groups: GroupExpiry, releases: ReleaseReports
    ) -> None:
        self._context = context
        self._floor = floor
        self._holds = holds
        self._groups = groups
        self._releases = releases
        self._next_check = 0.0
        self._refusing_checks = 0
        """For how many checks in a row some topic has refused writes."""
        self._is_releasing = False

    def tick(self, now: float) -> None:
        """Decide anew which readers go, and which partitions refuse."""
        if now < self._next_check:
            return
        context = self._context
        self._next_check = now + context.config.retention_check_seconds
        holds = self._holds.by_leader.values()
        short = context.health.low() | context.health.full() if holds else set()
        filling = [hold for hold in holds if not short.isdisjoint(hold.leader.replica.members)] if short else []
        at_limit = [hold for hold in holds if self._is_at_limit(hold)] if context.stored_bytes.limited else []
        self._refuse([hold for hold in filling if self._floor.is_complete(hold.leader)], short)
        due = [hold for hold in (*filling, *at_limit) if hold.of(Standing.THROW_AWAY) is not None]
        if due and not self._is_releasing:
            self._is_releasing = True
            context.tasks.spawn(self._release(context.rng.sample(due, min(len(due), PARTITIONS_PER_CHECK_MAX))))

    def _is_at_limit(self, hold: Hold) -> bool:
        """To a team, its limit on stored bytes is the end of the disk."""
        return self._context.stored_bytes.is_at_limit(hold.leader.replica.group_id)

    async def _release(self, holds: Sequence[Hold]) -> None:
        try:
            for hold in holds:
                with suppress(Refused):  # the next check tries again
                    readers = await self._floor.readers(hold.leader)
                    behind = [
                        one for one in readers if one.standing is Standing.THROW_AWAY and hold.deletion.waits_for(one)
                    ]
                    for reader in behind[:RELEASES_PER_PARTITION_MAX]:
                        self._give_up(hold, reader)
        finally:
            self._is_releasing = False

    def _give_up(self, hold: Hold, reader: Reader) -> None:
        leader = hold.leader
        records = hold.deletion.before_offset - max(reader.offset, leader.replica.log_start_offset)
        if reader.kind in self._floor.kinds:
            self._floor.kinds[reader.kind].release(leader, reader, records)
        elif reader.kind == pb.READER_GROUP and reader.is_connected:
            # It has members that never commit, so it cannot be deleted.
            self._floor.pass_over(leader)
            self._releases.report(reader.kind, reader.name, records, FOR_SPACE)
            self._holds.review(leader)
        else:
            self._groups.release(reader.name, FOR_SPACE)

    def _refuse(self, holds: Sequence[Hold], short: set[int]) -> None:
        now_ms = self._context.clock.wall_ms()
        sizes = Counter[str]()
        largest: dict[str, tuple[Hold, Overdue]] = {}
        for hold in holds:
            overdue = hold.of(Standing.FIRM)
            if overdue is None or not overdue.is_lasting(now_ms) or _awaits_a_write(hold, overdue.reader):
                continue
            if overdue.reader.needs_only_some and overdue.size_bytes < SESSION_BYTES_MIN:
                continue
            topic = hold.leader.replica.descriptor.topic
            sizes[topic] += overdue.size_bytes
            if topic not in largest or overdue.size_bytes > largest[topic][1].size_bytes:
                largest[topic] = (hold, overdue)
        count = 1 << min(self._refusing_checks // STEP_CHECKS, len(sizes).bit_length())
        self._refusing_checks = self._refusing_checks + 1 if sizes else 0
        refusing = dict(sizes.most_common(count))
        refusals = self._context.gate.held_partitions
        refusals.clear()
        for group_id, leader in self._context.leaders.serving.items() if refusing else ():
            topic = leader.replica.descriptor.topic
            if topic in refusing and (nodes := short.intersection(leader.replica.members)):
                hold, overdue = largest[topic]
                refusals[group_id] = partial(self._refusal, hold, overdue.reader, refusing[topic], min(nodes))

    def _refusal(self, hold: Hold, reader: Reader, size_bytes: int, node_id: int) -> pb.Error:
        topic = hold.leader.replica.descriptor.topic
        cause = hold.deletion.cause
        name = reader.name if self._context.registry.may_see_reader(reader.kind, reader.name) else ""
        return make_error(
            pb.STORAGE_FULL,
            f"topic {topic!r} takes no writes: the disk of node {node_id} is nearly full, and "
            f"{reader_named(reader.kind, name)} has not read {size(size_bytes)} of records {DELETERS[cause]}",
            hint=ways_out(reader.kind, name, cause, topic),
        )


def _awaits_a_write(hold: Hold, reader: Reader) -> bool:
    """Whether this may be a group that began at the end of a quiet partition. Only a write lets it commit there."""
    is_quiet = (
        hold.deletion.cause == pb.HELD_FROM_AGE and hold.deletion.before_offset >= hold.leader.replica.readable_end
    )
    return is_quiet and reader.kind == pb.READER_GROUP and reader.is_connected and reader.offset == 0
