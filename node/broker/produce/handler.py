"""Produce requests: leads each batch through its stages, and acts on the outcome."""

from functools import partial

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.outcomes import Answered, Redirect, Refuse, RefuseIfLeader, WriteOutcome
from quorumlog.node.broker.core.peers.routing import Found
from quorumlog.node.broker.core.registry import KeyVerdict
from quorumlog.node.broker.core.resources.batch_limits import OPEN_LIMITS
from quorumlog.node.broker.leadership.controlled_shutdown import ControlledShutdown
from quorumlog.node.broker.produce.append import Appender, Reply
from quorumlog.node.broker.produce.batch_write import BatchWrite, HeaderCheck, WriteOptions
from quorumlog.node.broker.produce.exemptions import Exempt
from quorumlog.node.broker.produce.redirects import Redirects
from quorumlog.node.broker.produce.stages import PRESSURE_MAX, WriteStages, throttled
from quorumlog.node.replica.replica import Replica
from quorumlog.proto import client_pb2
from quorumlog.proto.batch import open_batch
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import Receipt


class ProduceHandler:
    """Takes batches for the partitions that this node leads."""

    def __init__(self, context: BrokerContext, appender: Appender, shutdown: ControlledShutdown) -> None:
        self._router = context.router
        self._clock = context.clock
        self._timers = context.timers
        self._gate = context.gate
        self._registry = context.registry
        self._containment = context.containment
        self._timeout_seconds = context.config.produce_timeout_seconds
        self._appender = appender
        self._stages = WriteStages(context, appender, shutdown)
        self._redirects = context.services.add(Redirects(context))

    def produce(
        self,
        request: client_pb2.ProduceRequest,
        reply: Reply,
        validated: bool = False,
        exempt: Exempt = Exempt.NONE,
        check_headers: HeaderCheck | None = None,
        any_start: bool = False,
        copies: bool = False,
        receipt: Receipt | None = None,
    ) -> None:
        """Append every batch of the request. `reply` gets one result per batch, in any order.

        With `copies` all batches are equal, so they are checked once. A batch is appended only if no part of its
        `receipt` is stored yet; otherwise the result names the `repeats`.
        """
        options = WriteOptions(validated, exempt, check_headers, any_start, {} if copies else None, receipt)
        if (observer := self._appender.observer) is None:
            self._produce(request, options, reply)
        else:
            handle = partial(self._produce, request, options)
            observer.produce(self._router.catalogue, request, reply, handle)

    def _produce(self, request: client_pb2.ProduceRequest, options: WriteOptions, reply: Reply) -> list[int]:
        timeout_seconds = request.timeout_ms / 1000 if request.timeout_ms else self._timeout_seconds
        arrived_at = self._clock.now()
        with_headers = []
        for position, batch in enumerate(request.batches[:]):  # a slice is faster than protobuf's iterator
            write = BatchWrite(batch, request.correlation_id, position, reply, arrived_at, options)
            self._router.look_up(batch.topic_id, batch.topic, batch.partition, partial(self._produce_to, write))
            if not write.is_answered:
                write.timer = self._timers.at(arrived_at + timeout_seconds, write.time_out)
            if write.may_have_headers:
                with_headers.append(position)
        return with_headers

    def refuse_for_storage(self, found: Found, replica: Replica) -> client_pb2.Error | None:
        """Why a led partition takes no records just now, whoever sends them."""
        if (disk_full := self._stages.refuse_for_disk(found, replica)) is not None:
            disk_full.retriable = True
            return disk_full
        return throttled(self._router.node_id) if self._gate.pressure > PRESSURE_MAX else None

    def _produce_to(self, write: BatchWrite, found: Found | client_pb2.Error) -> None:
        if write.is_answered:
            return  # it timed out while the metadata was catching up
        if isinstance(found, client_pb2.Error):
            write.fail(found)
            return
        write.found = found
        stages = self._stages
        outcome = stages.admit(write) or stages.prepare(write)
        if outcome is None and self._registry.key_gate.guards(write.leader, found.topic) and self._is_held(write):
            return
        outcome = outcome or stages.judge(write) or stages.store(write)
        if outcome is not None:
            self._end(write, outcome)

    def _is_held(self, write: BatchWrite) -> bool:
        """Offer a write to the key gate. The keys of a delayed batch are checked only when it is due."""
        keys = [] if write.request.HasField("delayed") else open_batch(write.prepared.batch, OPEN_LIMITS).keys
        is_letter = Exempt.DISK in write.options.exempt
        if not self._registry.key_gate.holds(write.leader, keys, partial(self._resume, write), is_retried=is_letter):
            return False
        message = "the other partitions have not told in time which keys wait there"
        write.refuse = partial(write.fail, make_error(client_pb2.TIMED_OUT, message, outcome=client_pb2.NOT_APPENDED))
        return True

    def _resume(self, write: BatchWrite, verdict: KeyVerdict) -> None:
        """Go on with a write that the key gate has held. What has admitted it may have changed meanwhile."""
        if write.is_answered:
            return
        write.refuse = None
        stages = self._stages
        if (denial := self._containment.refusal()) is not None:
            outcome: WriteOutcome | None = Refuse(denial)
        elif not write.leader.active:
            outcome = Redirect()
        elif verdict.refusal is not None and verdict.refusal.retriable:
            outcome = Refuse(verdict.refusal)
        else:
            # The last letters of a deleted queue cannot wait, and would be lost.
            write.key_error = None if Exempt.LENGTH in write.options.exempt else verdict.refusal
            outcome = stages.admit(write) or stages.judge(write) or stages.store(write)
        if outcome is not None:
            self._end(write, outcome)

    def _end(self, write: BatchWrite, outcome: WriteOutcome) -> None:
        match outcome:
            case Refuse(error):
                write.fail(error)
            case RefuseIfLeader(error):
                write.leader.confirm(lambda leads: write.fail(error if leads else write.leader.not_leader()))
            case Redirect():
                self._redirect(write)
            case Answered():
                pass

    def _redirect(self, write: BatchWrite) -> None:
        def refuse() -> None:
            error = self._router.not_leader(write.found, client_pb2.NOT_APPENDED)
            if self._gate.stopping and error.leader.node_id in (0, self._router.node_id):
                stopping = f"node {self._router.node_id} is stopping"
                error = make_error(client_pb2.SHUTTING_DOWN, stopping, outcome=client_pb2.NOT_APPENDED)
            write.fail(error)

        write.refuse = refuse
        self._redirects.after_hand_over(write.found.replica, refuse)
