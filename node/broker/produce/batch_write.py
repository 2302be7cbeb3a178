"""The state of one produced batch, and its answer."""

from collections.abc import Callable
from typing import NamedTuple

from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.peers.routing import Found
from quorumlog.node.broker.produce.append import Checked, Prepared, Reply
from quorumlog.node.broker.produce.exemptions import Exempt
from quorumlog.node.replica.producers import ProducedBatch
from quorumlog.node.replica.replica import CommittedEntry
from quorumlog.node.timers import Timer
from quorumlog.proto import client_pb2
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import Receipt

HeaderCheck = Callable[[bytes, client_pb2.RecordBatch], client_pb2.Error | None]
"""Gets a topic id and a valid batch that may have headers."""


class WriteOptions(NamedTuple):
    """How the batches of one request are treated."""

    validated: bool = False
    """The Kafka listener has checked them, so only their size is checked again."""
    exempt: Exempt = Exempt.NONE
    check_headers: HeaderCheck | None = None
    any_start: bool = False
    """A producer that the partition does not know may begin at any sequence, as in Kafka."""
    checked: Checked | None = None
    """Set if all batches are equal, so that they share their check."""
    receipt: Receipt | None = None


class BatchWrite:
    """One batch of a produce request, on its way through the stages. It is answered exactly once."""

    __slots__ = (
        "_correlation_id", "_position", "_reply", "arrived_at", "found", "is_answered", "key_error", "leader",
        "may_have_headers", "options", "prepared", "refuse", "request", "tells_time", "timer", "timestamp_error",
        "uses_disk_reserve",
    )  # fmt: skip

    found: Found
    """Its partition. Set before the first stage."""
    leader: LeaderTerm
    """Set by `admit`."""
    uses_disk_reserve: bool
    """Whether it was admitted although a disk is full. Set by `admit`."""
    prepared: Prepared
    """Set by `prepare`."""
    timestamp_error: client_pb2.Error | None
    """Set by `prepare`. It counts only for a batch that `judge` finds to be new."""

    def __init__(
        self,
        request: client_pb2.PartitionBatch,
        correlation_id: int,
        position: int,
        reply: Reply,
        arrived_at: float,
        options: WriteOptions,
    ) -> None:
        self.request = request
        self._correlation_id = correlation_id
        self._position = position
        """Among the batches of its request."""
        self._reply = reply
        self.arrived_at = arrived_at
        self.is_answered = False
        self.options = options
        self.tells_time = False
        """Whether the result has the append time, because the records get that as their timestamp."""
        self.may_have_headers = True
        self.key_error: client_pb2.Error | None = None
        """The refusal of the key gate. Like `timestamp_error`, it counts only for a new batch."""
        self.timer: Timer | None = None
        """Calls `time_out`."""
        self.refuse: Callable[[], None] | None = None
        """Set once it is certain that the batch is not appended: a timeout must not put that in doubt."""

    def on_appended(self, result: CommittedEntry | client_pb2.Error) -> None:
        """Answer with the outcome of its own entry."""
        if not isinstance(result, CommittedEntry):
            return self.fail(result)
        header = result.header
        base = result.value if isinstance(result.value, int) else header.base_offset  # of a delayed batch: a timer id
        return self._succeed(base, header.term, header.append_time_ms)

    def on_duplicate(self, earlier: ProducedBatch, result: object = None) -> None:
        """Answer with the place of its earlier attempt, unless waiting for that one's commit has failed."""
        if isinstance(result, client_pb2.Error):
            return self.fail(result)
        return self._succeed(earlier.base_offset, earlier.leader_epoch, earlier.append_time_ms, duplicate=True)

    def _succeed(self, base_offset: int, leader_epoch: int, append_time_ms: int, *, duplicate: bool = False) -> None:
        result = client_pb2.ProduceResult()  # assigning fields is faster than passing them
        result.correlation_id = self._correlation_id
        result.batch = self._position
        result.base_offset = base_offset
        result.leader_epoch = leader_epoch
        result.append_time_ms = append_time_ms if self.tells_time else 0
        result.log_start_offset = self.leader.replica.log_start_offset
        result.duplicate = duplicate
        self._send(result)

    def on_repeats(self, repeats: Receipt, result: object = None) -> None:
        """Answer with the parts of its receipt that the log has already."""
        if isinstance(result, client_pb2.Error):
            return self.fail(result)
        return self._send(
            client_pb2.ProduceResult(
                correlation_id=self._correlation_id,
                batch=self._position,
                duplicate=True,
                repeats=repeats.SerializeToString(),
            )
        )

    def fail(self, error: client_pb2.Error) -> None:
        self._send(client_pb2.ProduceResult(correlation_id=self._correlation_id, batch=self._position, error=error))

    def time_out(self) -> None:
        if self.refuse is not None:
            self.refuse()
            return
        self.fail(
            make_error(
                client_pb2.TIMED_OUT,
                "the batch was not committed in time: too few replicas acknowledged it",
            )
        )

    def _send(self, result: client_pb2.ProduceResult) -> None:
        if self.is_answered:
            return
        self.is_answered = True
        self.refuse = None
        if self.timer is not None:
            self.timer.cancel()
        self._reply(result)
