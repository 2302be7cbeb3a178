"""AMQP publishers and consumers of a queue with a dead-letter exchange, under `QueueChecks`.

Checked here: a confirm, `commit-ok` or `close-ok` follows the commit of what it covers; a channel's messages keep
their order; the prefetch limit holds; at most one delivery of a message lacks `redelivered`.
"""

from typing import Final, override

from quorumlog.chaos.sim.clients.amqp.client import NO_PROPERTIES, AmqpClient
from quorumlog.chaos.sim.clients.queue_checks import QueueChecks, Sent
from quorumlog.chaos.sim.clients.workload import Workload
from quorumlog.chaos.sim.cluster.committed_metadata import CommittedMetadata
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.amqp.message import AmqpMessage
from quorumlog.node.listeners.amqp.codec import Method

QUEUE: Final = "tasks"
DEAD: Final = "tasks.dead"
EXCHANGE: Final = "amq.direct"


class AmqpLoad(Workload):
    """Consumers ack most messages. Under faults they also hold, requeue and reject some, and crash."""

    def __init__(self, world: World, metadata: CommittedMetadata) -> None:
        super().__init__(world, metadata)
        self.checks = QueueChecks(world, [], QUEUE, DEAD)
        self._declared = False
        self._first_deliveries: set[int] = set()
        self.spawn(self._start())

    @property
    @override
    def settled(self) -> bool:
        return super().settled and self.checks.drained

    async def _start(self) -> None:
        await self.repeat(self._declare, lambda: self._declared)
        self.checks.add_queue(self.metadata.catalogue.queues[QUEUE])
        self.spawn_writer(self._publish_with_confirms)
        self.spawn_writer(self._publish_and_finish)
        for _ in range(2):
            self.spawn_reader(self._consume)

    async def _declare(self) -> None:
        with AmqpClient(self) as client:
            await client.open()
            await client.declare_queue(DEAD, {})
            await client.declare_queue(QUEUE, {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": DEAD})
            await client.call(Method.QUEUE_BIND, QUEUE, EXCHANGE, QUEUE.encode(), False, b"")
            self._declared = True

    def _publish_some(self, client: AmqpClient) -> list[bytes]:
        bodies = [b"task %d" % (len(self.checks.sent) + number) for number in range(self.rng.choice((1, 1, 2, 5)))]
        for body in bodies:
            exchange = self.rng.choice(("", EXCHANGE))
            record = AmqpMessage(exchange.encode(), QUEUE.encode(), NO_PROPERTIES, {}, body).to_record()
            self.checks.sent[body] = Sent(record, may_be_lost=True)
            client.publish(body, QUEUE, exchange)
        return bodies

    def _on_confirmed(self, bodies: list[bytes]) -> None:
        self.require(all(body in self.checks.offsets for body in bodies), f"{bodies} are confirmed but not committed")
        self.world.count("amqp_confirms", len(bodies))

    def _check_order(self, bodies: list[bytes]) -> None:
        offsets = [self.checks.offsets[body] for body in bodies if body in self.checks.offsets]
        self.require(offsets == sorted(offsets), f"one channel's messages {bodies} are stored at {offsets}")

    async def _publish_with_confirms(self) -> None:
        with AmqpClient(self) as client:
            await client.open()
            await client.call(Method.CONFIRM_SELECT, False)
            published: list[bytes] = []
            while self.active:
                unanswered = dict(enumerate(self._publish_some(client), len(published) + 1))
                published += unanswered.values()
                while unanswered:
                    method, (last, multiple, *_) = await client.receive()
                    self.require(last in unanswered, f"publish {last} is answered twice")
                    tags = [tag for tag in unanswered if tag <= last] if multiple else [last]
                    bodies = [unanswered.pop(tag) for tag in tags]
                    if method is Method.BASIC_ACK:
                        self._on_confirmed(bodies)
                self._check_order(published)
                await self.pause(1.0)

    async def _publish_and_finish(self) -> None:
        await self.pause(3.0)
        with AmqpClient(self) as client:
            await client.open()
            if transactional := self.rng.random() < 0.5:
                await client.call(Method.TX_SELECT)
            bodies = self._publish_some(client)
            await (client.call(Method.TX_COMMIT) if transactional else client.close_cleanly())
            self._on_confirmed(bodies)
            self._check_order(bodies)

    async def _consume(self) -> None:
        settled = self.checks.settled_everywhere(QUEUE)
        prefetch = self.rng.choice((1, 3, 20))
        held: dict[int, int] = {}  # offsets by delivery tag
        acked: list[int] = []
        with AmqpClient(self) as client:
            await client.open()
            await client.call(Method.BASIC_QOS, 0, prefetch, False)
            await client.call(Method.BASIC_CONSUME, QUEUE, b"", False, False, False, False, b"")
            while not (self.stopped or self.misbehaves(0.04)):
                if await client.poll(0.5):
                    _, (_, tag, redelivered, _, _, body) = await client.receive()
                    held[tag] = self._on_delivery(body, redelivered, settled)
                    self.require(len(held) <= prefetch, f"a consumer holds more than its prefetch of {prefetch}")
                for tag in [tag for tag in held if not self.misbehaves(0.4)]:
                    self._settle(client, tag, held.pop(tag), acked)
            if not self.misbehaves(0.2):
                await client.close_cleanly()
                for offset in acked:
                    self.checks.on_ack_confirmed(QUEUE, offset)
                self.world.count("amqp_acks", len(acked))

    def _on_delivery(self, body: bytes, redelivered: bool, settled: set[int]) -> int:
        offset = self.checks.on_delivered(QUEUE, body, settled)
        if not redelivered:  # from a deposed leader, this may come after a redelivery
            self.require(offset not in self._first_deliveries, f"a redelivery of {QUEUE}@{offset} is not marked")
            self._first_deliveries.add(offset)
        return offset

    def _settle(self, client: AmqpClient, tag: int, offset: int, acked: list[int]) -> None:
        if self.misbehaves(0.2):
            client.send(Method.BASIC_REJECT, tag, self.rng.random() < 0.7)
        else:
            self.checks.on_ack(QUEUE, offset)
            acked.append(offset)
            client.send(Method.BASIC_ACK, tag, False)
