"""Routes the messages of a delayed exchange when they are due."""

from functools import partial

from quorumlog.common.amqp.arguments import DELAYED_PREFIX
from quorumlog.node.amqp.leavers_routes import stopped_by_deletion
from quorumlog.node.amqp.message import from_record
from quorumlog.node.amqp.routing import Queue, RouteTarget
from quorumlog.node.broker.amqp.cluster import Cluster
from quorumlog.node.broker.amqp.dead_letters import DeadLetterRouter, Results, Write, dead_letters_overflow, usable_keys
from quorumlog.node.broker.core.cluster.propagation import PROPAGATION_SECONDS
from quorumlog.node.broker.produce.exemptions import Exempt, size_exemption
from quorumlog.node.metadata.configs import MESSAGE_BYTES_MAX
from quorumlog.node.queues.dead_letters import LetterProgress, Route
from quorumlog.node.util.drops import Drop
from quorumlog.node.util.tasks import Callback
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import RECORD_ERRORS


class DelayedRouter:
    """The publisher has its confirm, so a message waits for a target that is full or cannot be reached."""

    def __init__(self, cluster: Cluster, write: Write, dead_letters: DeadLetterRouter) -> None:
        self._cluster = cluster
        self._write = write
        self._dead_letters = dead_letters

    def route_for(self, holder: pb.AmqpQueue) -> Route:
        """The route for the dispatcher of an exchange's delay queue."""
        return lambda record, _, progress, done: self._cluster.answer(
            lambda error: error, self._send(holder, record, progress), done
        )

    async def _send(self, holder: pb.AmqpQueue, record: pb.Record, progress: LetterProgress) -> pb.Error | None:
        cluster = self._cluster
        catalogue = self._cluster.catalogue
        await cluster.metadata.current(since=cluster.clock.now() - PROPAGATION_SECONDS)
        exchange = catalogue.amqp.exchanges.get((holder.vhost, holder.name.removeprefix(DELAYED_PREFIX)))
        if exchange is None or catalogue.amqp.is_unused_delay_queue(holder):
            cluster.drops[Drop.QUEUE_DELETED] += 1
            return None
        message = from_record(record, b"")
        keys = usable_keys(message)
        message.change_headers({"x-delay": -message.delay_ms()})
        targets = cluster.routes.route_due(exchange.definition, message, keys)
        if not (targets or progress.finished):
            unhindered = cluster.routes.without_deletions.route_due(exchange.definition, message, keys)
            if unhindered and not progress.last_chance:
                return stopped_by_deletion(exchange.definition.name)
            cluster.drops[Drop.UNROUTABLE] += 1
        left = [one for one in targets if (one.topic_id or one.name) not in progress.finished]
        failure = None
        write = partial(self._write, left, due := message.to_record(), progress.move, self._exemptions)
        for target, answer in await Callback[Results](write) if left else ():
            error = answer and await self._overflow(target, due, answer, progress)
            if error is None or self._gives_up(target, error, progress):
                progress.finished.add(target.topic_id or target.name)
            else:
                failure = error
        return failure

    async def _overflow(
        self, target: RouteTarget, due: pb.Record, error: pb.Error, progress: LetterProgress
    ) -> pb.Error | None:
        """With `reject-publish-dlx`, a full queue dead-letters the message."""
        if not (error.code == pb.QUEUE_FULL and isinstance(target, Queue) and dead_letters_overflow(target)):
            return error
        onward = progress.onward(target.topic_id or target.name)
        return await Callback[pb.Error | None](partial(self._dead_letters.send, target, due, "overflow", onward))

    def _exemptions(self, target: RouteTarget) -> Exempt:
        return Exempt.DISK | size_exemption(self._cluster.catalogue.topic_by_id(target.topic_id), MESSAGE_BYTES_MAX)

    def _gives_up(self, target: RouteTarget, error: pb.Error, progress: LetterProgress) -> bool:
        if progress.last_chance:
            self._cluster.drops[Drop.QUEUE_DELETED] += 1
        elif error.code in RECORD_ERRORS:
            self._cluster.drops[Drop.DEAD_LETTER_REFUSED] += 1
        elif not (target.topic_id or isinstance(target, Queue)):
            self._cluster.drops[Drop.REPLY_UNDELIVERABLE] += 1
        else:
            return False
        return True
