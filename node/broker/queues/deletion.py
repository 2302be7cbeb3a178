"""Before queues are deleted, the leader of `__cluster` has their leaders move the dead letters that are pending."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.queues.service import QueuesHandler
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.util import tasks
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.peer_pb2 import Forwarded

log = logging.getLogger(__name__)

POLL_SECONDS: Final = 0.02
CALL_SECONDS: Final = 1.0
RESEND_SECONDS: Final = (0.25,)
STALL_SECONDS: Final = 8.0
"""Longer than an election, and shorter than the time that a forwarded request has."""

Done = Callable[[pb.Error | None], None]
_Answers = dict[tuple[str, int], pb.QueueStats | pb.Error]


class QueueDrainer:
    """Sends and serves drain requests. Nothing is stored: a queue whose leader is no longer asked resumes its work."""

    def __init__(self, context: BrokerContext, queues: QueuesHandler) -> None:
        self._context = context
        self._queues = queues
        context.registry.before_queue_deletion = self.drain
        context.mailbox.receive_forwarded(self._on_message, "drain", "drained")

    def drain(self, queues: Sequence[pb.Queue], done: Done) -> None:
        """Call `done` when the queues may be deleted, or with the reason why not."""
        routed = [queue for queue in queues if self._queues.route_for(queue, 0) is not None]
        if routed and self._context.catalogue.feature_level >= FeatureLevel.RELEASE_0_3:
            self._context.tasks.answer(lambda error: error, self._drain(routed), done)
        else:
            done(None)

    async def _drain(self, queues: list[pb.Queue]) -> pb.Error | None:
        clock, pause = self._context.clock, 0.0
        pending: dict[tuple[str, int], pb.QueueStats] = {}
        deadline = clock.now() + STALL_SECONDS
        while clock.now() < deadline:
            answers = await tasks.Callback[_Answers](partial(self._ask_all, queues))
            if all(isinstance(one, pb.QueueStats) and not one.dying for one in answers.values()):
                return None
            for key, answer in answers.items():
                if isinstance(answer, pb.QueueStats):
                    if key not in pending or answer.dying + answer.ready < pending[key].dying + pending[key].ready:
                        deadline = clock.now() + STALL_SECONDS
                    pending[key] = answer
            await self._context.tasks.sleep(pause)
            pause = POLL_SECONDS
        for (name, _), stats in pending.items():
            if stats.dying:
                why = stats.problem or "their target does not answer"
                message = (
                    f"queue {name!r} still holds {stats.dying} dead letters, so try again later, or purge it: {why}"
                )
                return make_error(pb.INVALID_REQUEST, message, hint=f"to drop them: quorumlog queue purge {name}")
        # Otherwise a queue that has lost its majority could never be deleted.
        log.warning(
            "topic %s has a partition without a leader: dead letters pending there are deleted", queues[0].topic
        )
        return None

    def _ask_all(self, queues: list[pb.Queue], done: Callable[[_Answers], None]) -> None:
        def on_answer(source: pb.QueuePartition, answer: pb.QueueStats | pb.Error) -> None:
            answers[source.queue, source.partition] = answer
            if len(answers) == len(sources):
                done(answers)

        answers: _Answers = {}
        catalogue = self._context.catalogue
        sources = [
            (one.group_id, pb.QueuePartition(queue=queue.name, queue_id=queue.queue_id, partition=one.partition))
            for queue in queues
            if catalogue.has_queue(queue) and not catalogue.topics[queue.topic].restoring
            for one in catalogue.topics[queue.topic].partitions
        ]
        for group_id, source in sources:
            send, answered = partial(self._send, source), partial(on_answer, source)
            self._context.calls.call(group_id, send, answered, timeout=CALL_SECONDS, resend_seconds=RESEND_SECONDS)
        if not sources:
            done(answers)

    def _send(self, source: pb.QueuePartition, node_id: int, correlation_id: int) -> None:
        message = Forwarded(correlation_id=correlation_id, drain=source.SerializeToString())
        self._context.mailbox.forward(node_id, message)

    def _on_message(self, sender: int, message: Forwarded) -> None:
        def reply(stats: pb.QueueStats) -> None:
            answer = Forwarded(correlation_id=message.correlation_id, drained=stats.SerializeToString())
            self._context.mailbox.forward(sender, answer)

        with suppress(DecodeError):
            if message.HasField("drain"):
                source = pb.QueuePartition.FromString(message.drain)
                if self._queues.has_failed(source):  # otherwise it could never be deleted
                    log.warning("queue %s has failed: dead letters pending there are deleted with it", source.queue)
                    reply(pb.QueueStats())
                elif found := self._queues.find(source, lambda error: reply(pb.QueueStats(error=error))):
                    problem = found.log.problem or found.mover.problem
                    if (dying := found.guard(found.drain)) is not None:
                        reply(pb.QueueStats(dying=dying, ready=found.table.length, problem=problem))
            else:
                stats = pb.QueueStats.FromString(message.drained)
                self._context.calls.on_answer(message.correlation_id, stats.error if stats.error.code else stats)
