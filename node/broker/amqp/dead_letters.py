"""Routes dead letters through their queue's dead-letter exchange, and decides which wait and which are dropped."""

from collections.abc import Callable
from functools import partial
from itertools import starmap
from typing import Final

from quorumlog.common.amqp.arguments import STRATEGY
from quorumlog.node.amqp.dead_letters import dead_letter_record, make_dead_letter
from quorumlog.node.amqp.leavers_routes import stopped_by_deletion
from quorumlog.node.amqp.message import KEYS_BYTES_MAX, AmqpMessage, from_record
from quorumlog.node.amqp.routing import Queue, RouteTarget
from quorumlog.node.broker.amqp.cluster import Cluster
from quorumlog.node.broker.core.cluster.propagation import PROPAGATION_SECONDS
from quorumlog.node.broker.produce.exemptions import Exempt, size_exemption, size_limit
from quorumlog.node.broker.produce.writes import Done
from quorumlog.node.queues.dead_letters import LetterProgress
from quorumlog.node.queues.moves import MoveId
from quorumlog.node.util.drops import Drop
from quorumlog.node.util.tasks import Callback
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import to_text
from quorumlog.proto.errors import RECORD_ERRORS, make_error

REFUSALS: Final = (pb.QUEUE_FULL, *RECORD_ERRORS)
"""The target does not want the letter. After any other error it could not be asked, so the letter waits."""

Keep = Callable[[Done], None]
Results = list[tuple[RouteTarget, pb.Error | None]]
Write = Callable[
    [list[RouteTarget], pb.Record, MoveId | None, Callable[[RouteTarget], Exempt], Callable[[Results], None]], None
]


class DeadLetterRouter:
    """`write` stores a record in targets, and reports on each."""

    def __init__(self, cluster: Cluster, write: Write) -> None:
        self._cluster = cluster
        self._write = write

    def send(
        self,
        queue: Queue,
        record: pb.Record,
        reason: str,
        progress: LetterProgress,
        done: Done,
        keep: Keep | None = None,
    ) -> None:
        """Store the letter in the targets that do not have it yet. After an error it must be sent again.

        A letter that no target takes goes to `keep`, if it would be dropped otherwise.
        """
        self._cluster.answer(lambda error: error, self._send(queue, record, reason, progress, keep), done)

    async def _send(
        self, queue: Queue, record: pb.Record, reason: str, progress: LetterProgress, keep: Keep | None = None
    ) -> pb.Error | None:
        cluster = self._cluster
        message = from_record(record, queue.name.encode())
        visited = make_dead_letter(message, queue, reason, cluster.clock.wall_ms())
        routed = await self._targets(queue, message)
        held = not (reason == "overflow" and dead_letters_overflow(queue))  # a refused message has nowhere to wait
        at_least_once = held and queue.arguments.get(STRATEGY) == "at-least-once"
        waits = at_least_once and not progress.last_chance
        targets = [target for target in routed if target.name not in visited]
        if waits and not (targets or progress.finished):
            text = f"exchange {to_text(message.exchange)!r} has {'only a cycle' if routed else 'no route'} for them"
            check = "check the permissions of the route's user, " * cluster.catalogue.security.enabled
            return make_error(pb.UNKNOWN_QUEUE, text, hint=f"declare and bind a queue, {check}or purge this one")
        if keep is not None and not (targets or progress.finished):
            return await Callback[pb.Error | None](keep)
        if not (routed or progress.finished):
            if held and not progress.last_chance and self._is_stopped_by_deletion(queue, message):
                return stopped_by_deletion(to_text(message.exchange))
            cluster.drops[Drop.DEAD_LETTER_UNROUTABLE] += 1
        can_wait = held and not progress.last_chance
        exempt = partial(self._exemptions, queue, at_least_once and progress.last_chance, can_wait)
        letter = dead_letter_record(message, record)
        failure = None
        if cluster.catalogue.security.enabled:
            cluster.routes.permissions.remove_false_origins(queue.definition, letter, {one.topic_id for one in targets})
        left = [target for target in targets if _identity(target) not in progress.finished]
        write = partial(self._write, left, letter, progress.move, exempt)
        results = await Callback[Results](write) if left else []
        if keep is not None and not (waits or progress.finished) and all(starmap(_drops_letter, results)):
            return await Callback[pb.Error | None](keep)
        for target, answer in results:
            error = answer if answer is None or waits else await self._give_up(target, letter, answer, progress)
            if error is None:
                progress.finished.add(_identity(target))
            failure = failure or error
        if failure is None:
            cluster.drops[Drop.DEAD_LETTER_CYCLE] += len(routed) - len(targets)
        return failure

    async def _targets(self, queue: Queue, message: AmqpMessage) -> list[RouteTarget]:
        """Raises Refused if this node's topology may be out of date."""
        cluster = self._cluster
        began = self._cluster.clock.now()
        exchange = to_text(message.exchange)
        route = partial(cluster.routes.route_dead_letter, queue, message, usable_keys(message))
        if targets := route():
            return targets
        await cluster.metadata.current(since=began - PROPAGATION_SECONDS if exchange else began)
        return route()

    def _is_stopped_by_deletion(self, queue: Queue, message: AmqpMessage) -> bool:
        return bool(self._cluster.routes.without_deletions.route_dead_letter(queue, message, usable_keys(message)))

    def _exemptions(self, queue: Queue, forced: bool, can_wait: bool, target: RouteTarget) -> Exempt:
        find = self._cluster.catalogue.topic_by_id
        if not (target.topic_id or can_wait):
            return Exempt.HEADROOM
        if forced:
            return Exempt.ALL
        return Exempt.DISK | size_exemption(find(target.topic_id), size_limit(find(queue.topic_id)))

    async def _give_up(
        self, target: RouteTarget, letter: pb.Record, error: pb.Error, progress: LetterProgress
    ) -> pb.Error | None:
        """Drop the target's copy where RabbitMQ would. Otherwise return why the letter must wait."""
        if error.code == pb.QUEUE_FULL and isinstance(target, Queue) and dead_letters_overflow(target):
            return await self._send(target, letter, "overflow", progress.onward(_identity(target)))
        unreachable = not target.topic_id and error.code != pb.THROTTLED
        if error.code in REFUSALS:
            self._cluster.drops[Drop.DEAD_LETTER_REFUSED] += 1
        elif unreachable and (progress.last_chance or not isinstance(target, Queue)):
            self._cluster.drops[Drop.QUEUE_UNREACHABLE] += 1
        else:
            return error
        return None


def usable_keys(message: AmqpMessage) -> list[bytes]:
    """Its routing keys; only the first if they are longer than AMQP allows, which another protocol can write."""
    keys = message.routing_keys()
    return keys[:1] if len(b".".join(keys)) > KEYS_BYTES_MAX else keys


def dead_letters_overflow(queue: Queue) -> bool:
    """Whether what the queue refuses as full becomes its dead letter."""
    return queue.arguments.get("x-overflow") == "reject-publish-dlx" and "x-dead-letter-exchange" in queue.arguments


def _drops_letter(target: RouteTarget, answer: pb.Error | None) -> bool:
    """Whether the target has refused a letter, and does not make it a dead letter of its own."""
    if answer is None or answer.code not in REFUSALS:
        return False
    return not (answer.code == pb.QUEUE_FULL and isinstance(target, Queue) and dead_letters_overflow(target))


def _identity(target: RouteTarget) -> bytes | str:
    return target.topic_id or target.name
