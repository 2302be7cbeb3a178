"""Settles ranges of offsets for their holder, all or none, as Kafka's share consumers do."""

from collections.abc import Sequence
from itertools import filterfalse
from typing import NamedTuple

from quorumlog.node.queues.dispatcher import Dispatcher
from quorumlog.node.queues.replicated.message import LeaseHolder
from quorumlog.node.queues.requests.stats import stats_of
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error


class RangeSettlement(NamedTuple):
    """The offsets from `start` up to `stop`, and what happens to them."""

    start: int
    stop: int
    action: pb.Settlement.Action.ValueType


def settle_ranges(
    dispatcher: Dispatcher, holder: LeaseHolder, ranges: Sequence[RangeSettlement]
) -> pb.WorkResponse | None:
    """Apply ranges that do not overlap, or return their refusal. Offsets below the floor are skipped."""
    if _first_missing(holder, ranges) is not None:
        floor = stats_of(dispatcher).floor_offset
        ranges = [one._replace(start=max(one.start, floor)) for one in ranges]
        if (missing := _first_missing(holder, ranges)) is not None:
            last = next(one.stop - 1 for one in ranges if missing < one.stop)
            if floor < dispatcher.backlogs.reached <= last:  # Kafka tells this apart only while records are in flight
                return pb.WorkResponse(error=make_error(pb.INVALID_REQUEST, f"offset {last} has not been delivered"))
            return pb.WorkResponse(refused=[missing])
    for start, stop, action in ranges:
        if action == pb.Settlement.ACK:
            dispatcher.leases.ack(holder, range(start, stop))
            continue
        for offset in range(start, stop):
            message = holder.held[offset]
            if action == pb.Settlement.NACK and message.failures:
                message.suspect = True  # programs may release a whole batch because of one record
            assert message.token is not None  # it is held
            leader_epoch, serial = message.token
            lease = pb.Lease(offset=offset, leader_epoch=leader_epoch, serial=serial)
            dispatcher.leases.settle(holder, pb.Settlement(lease=lease, action=action))
    return None


def _first_missing(holder: LeaseHolder, ranges: Sequence[RangeSettlement]) -> int | None:
    """However long the ranges are, this takes at most one step more than the holder has messages."""
    for start, stop, _ in ranges:
        for offset in filterfalse(holder.held.__contains__, range(start, stop)):
            return offset
    return None
