"""Sends what a hub's clients do to the keeper: one step at a time, and each exactly once.

Messages keep their order, and so do calls. A call never passes a message, so a will follows its client's last words.
Messages do pass calls, so they do not wait for a fleet that comes or goes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.mqtt.reading import ask_leader
from quorumlog.node.broker.produce.exemptions import size_limit
from quorumlog.node.broker.produce.internal_producer import BATCH_BYTES, BATCH_RECORDS
from quorumlog.node.containment import Owner
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.mqtt.wire import MqttError, Reason
from quorumlog.node.util.tasks import Refused
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mqtt_pb2 as mq
from quorumlog.proto.relay_pb2 import Request

CALLS_MAX: Final = 128
RECORD_BYTES: Final = 64
"""More than a record grows by in a batch."""


@dataclass(slots=True, eq=False)
class HubWrite:
    """A message to append. `done` gets None after the commit, or why it was not stored."""

    connection: int
    record: pb.Record
    size_bytes: int
    packet_id: int
    """0 unless the session must store it, for QoS 2."""
    checksum: int
    """Of a message with QoS 2; otherwise 0."""
    done: Callable[[HubWrite, MqttError | None], None]
    refusal: MqttError | None = None
    """Set to withdraw it. That has no effect once it is sent."""


class Answer(NamedTuple):
    """What became of a call. `session` comes with RESUMED; the offsets are as in `StepResponse`."""

    outcome: mq.Outcome.ValueType
    end_offset: int = 0
    matched: int = 0
    copied: int = 0
    session: mq.Session | None = None


class _StepCall(NamedTuple):
    make: Callable[[], mq.Call]
    done: Callable[[Answer], None]
    after: int
    """How many writes came before it."""


def explain(error: pb.Error) -> str:
    return f"{error.message}: {error.hint}" if error.hint else error.message


def taken_over() -> MqttError:
    return MqttError(Reason.SESSION_TAKEN_OVER, "another connection of this user has the same client id")


def given_up() -> MqttError:
    return MqttError(Reason.SERVER_UNAVAILABLE, "the cluster had lost contact with this node: connect again")


class Uplink:
    """If a step has no answer, it calls `fail`. Its owner then closes it, and what waits gets NOT_OWNER."""

    def __init__(
        self, context: BrokerContext, topic: Topic, hub_id: int, owner: Owner, fail: Callable[[MqttError], None]
    ) -> None:
        self.size_bytes_max = size_limit(topic)
        """Of a batch, and so of a message."""
        self._context = context
        self._topic = topic
        self._hub_id = hub_id
        self._owner = owner
        self._fail = fail
        self._sequence = 0
        self._waiting_writes: deque[HubWrite] = deque()
        self._waiting_calls: deque[_StepCall] = deque()
        self._taken_writes = 0
        self._writes: list[HubWrite] = []
        self._calls: list[_StepCall] = []
        self._is_sending = False
        self._is_closed = False

    def write(self, write: HubWrite) -> None:
        """If the uplink closes first, `done` is never called: the outcome is unknown."""
        if not self._is_closed:
            self._waiting_writes.append(write)
            self._send_soon()

    def call(self, make: Callable[[], mq.Call], done: Callable[[Answer], None]) -> None:
        """`make` runs when the step is sent, so that a report of progress is as new as it can be."""
        if self._is_closed:
            done(Answer(mq.NOT_OWNER))
        else:
            self._waiting_calls.append(_StepCall(make, done, self._taken_writes + len(self._waiting_writes)))
            self._send_soon()

    def close(self) -> None:
        unanswered = [*self._calls, *self._waiting_calls]
        self._is_closed = True
        self._writes = []
        self._calls = []
        self._waiting_writes.clear()
        self._waiting_calls.clear()
        for call in unanswered:
            call.done(Answer(mq.NOT_OWNER))

    def _send_soon(self) -> None:
        if not self._is_sending:
            self._is_sending = True
            tasks = self._context.tasks
            tasks.later(0, lambda: tasks.spawn(self._send_all()), self._owner)

    async def _send_all(self) -> None:
        while self._waiting_writes or self._waiting_calls:
            request = self._next_step()
            try:
                response = (await ask_leader(self._context, self._topic, request)).mqtt_step
            except Refused as refused:
                self._fail(MqttError(Reason.SERVER_UNAVAILABLE, explain(refused.error)))
                return
            if response.lost or self._is_closed:
                self._fail(given_up())
                return
            self._finish(request.mqtt_step.step, response)
        self._is_sending = False

    def _next_step(self) -> Request:
        self._sequence += 1
        request = Request()
        sent = request.mqtt_step
        step = request.mqtt_step.step
        step.hub, step.node_id, step.sequence = self._hub_id, self._context.node_id, self._sequence
        self._take_writes()
        waiting = self._waiting_calls
        free_bytes = BATCH_BYTES
        while waiting and waiting[0].after <= self._taken_writes and len(self._calls) < CALLS_MAX and free_bytes > 0:
            step.calls.append(call := waiting[0].make())
            free_bytes -= call.ByteSize()
            self._calls.append(waiting.popleft())
        sent.records.extend([one.record for one in self._writes])
        sent.senders.extend([one.connection for one in self._writes])
        sent.packet_ids.extend([one.packet_id for one in self._writes])
        if self._context.catalogue.feature_level >= FeatureLevel.MQTT_EXACT_RESUME:
            sent.checksums.extend([one.checksum for one in self._writes if one.packet_id])
        return request

    def _take_writes(self) -> None:
        waiting = self._waiting_writes
        free_bytes = min(BATCH_BYTES, self.size_bytes_max)
        records_max = min(BATCH_RECORDS, self._context.config.batch_records_max)
        while waiting and len(self._writes) < records_max:
            if (write := waiting[0]).refusal is not None:
                write.done(write, write.refusal)
            elif (free_bytes := free_bytes - write.size_bytes - RECORD_BYTES) < 0 and self._writes:
                return
            else:
                self._writes.append(write)
            waiting.popleft()
            self._taken_writes += 1

    def _finish(self, step: mq.Step, response: mq.StepResponse) -> None:
        result = response.result
        refused = set(response.result.refused)
        refusal = None
        if result.HasField("refusal"):
            is_limit = result.refusal.code in (pb.STORAGE_FULL, pb.QUEUE_FULL, pb.LIMIT_EXCEEDED)
            reason = Reason.QUOTA_EXCEEDED if is_limit else Reason.IMPLEMENTATION_SPECIFIC_ERROR
            refusal = MqttError(reason, explain(result.refusal))
        writes, self._writes = self._writes, []
        for position, write in enumerate(writes):
            write.done(write, taken_over() if position in refused else refusal)
        sessions = {one.connection: one for one in response.sessions}
        calls, self._calls = self._calls, []
        for call, sent, outcome in zip(calls, step.calls, result.outcomes, strict=True):
            session = sessions.get(sent.connection)
            is_gone = outcome == mq.RESUMED and session is None  # a later step of another hub has taken it
            known = mq.NOT_OWNER if is_gone else outcome
            call.done(Answer(known, result.end_offset, response.matched, response.copied, session))
