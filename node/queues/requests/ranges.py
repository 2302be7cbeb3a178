"""Settles ranges of offsets for their holder, all or none, as Kafka's share consumers do."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import filterfalse
from typing import NamedTuple

from quorumlog.node.queues.dispatcher import Dispatcher
from quorumlog.node.queues.replicated.message import LeaseHolder
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error


class Run(NamedTuple):
    """The offsets from `start` up to `stop`, and what happens to them."""

    start: int
    stop: int
    action: pb.Settlement.Action.ValueType


def settle_runs(dispatcher: Dispatcher, holder: LeaseHolder, runs: Sequence[Run]) -> pb.WorkResponse | None:
    """Apply runs that do not overlap, or return their refusal. Offsets below the floor are skipped."""
    if _first_missing(holder, runs) is not None:
        floor = dispatcher.stats().floor_offset
        runs = [run._replace(start=max(run.start, floor)) for run in runs]
        if (missing := _first_missing(holder, runs)) is not None:
            last = next(run.stop - 1 for run in runs if missing < run.stop)
            if floor < dispatcher.backlogs.reached <= last:  # Kafka tells this apart only while records are in flight
                return pb.WorkResponse(error=make_error(pb.INVALID_REQUEST, f"offset {last} has not been delivered"))
            return pb.WorkResponse(refused=[missing])
    for start, stop, action in runs:
        if action == pb.Settlement.ACK:
            dispatcher.leases.ack(holder, range(start, stop))
            continue
        for offset in range(start, stop):
            message = holder.held[offset]
            if action == pb.Settlement.NACK and message.failures:
                message.suspect = True  # programs may release a whole batch because of one record
            token = message.token
            assert token is not None
            lease = pb.Lease(offset=offset, leader_epoch=token[0], serial=token[1])
            dispatcher.leases.settle(holder, pb.Settlement(lease=lease, action=action))
    return None


def _first_missing(holder: LeaseHolder, runs: Sequence[Run]) -> int | None:
    """However long the runs are, this takes at most one step more than the holder has messages."""
    for start, stop, _ in runs:
        for offset in filterfalse(holder.held.__contains__, range(start, stop)):
            return offset
    return None
