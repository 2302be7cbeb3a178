"""The company's topics, queues and clients. Every other topic uses Kafka's protocol, and every other queue AMQP."""

import asyncio
import math
import random
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack
from time import monotonic
from typing import Any

import aio_pika
import confluent_kafka
from aio_pika.abc import AbstractIncomingMessage

from dev.bench.compare.clusters import QuorumlogAllPorts
from dev.bench.compare.job import HOST, REPLICAS
from quorumlog import aio

TOPICS, QUEUES, BACKLOGGED, ATTENDED = 20, 1000, 50, 200
"""At full size. Each topic has one group. Attended queues have a consumer that waits; the rest have none."""
ABANDONED_GROUPS, DELETED_QUEUES = 500, 20
"""At full size, for each unit of age."""
PARTITIONS = 100
BACKLOG = 3000
VALUE_BYTES = 200
PER_SECOND = 20
"""At any size, so that only the size differs."""
TIMEOUT_SECONDS = 180

Send = Callable[[], Coroutine[Any, Any, None]]


class Company:
    """Each message is sent to a random place, and awaited at its consumer."""

    def __init__(self, cluster: QuorumlogAllPorts, client: aio.Client, stack: AsyncExitStack, percent: int) -> None:
        topics, queues, backlogged, attended = (
            max(2, math.ceil(full * percent / 100)) for full in (TOPICS, QUEUES, BACKLOGGED, ATTENDED)
        )
        self.topics = [f"events-{number}" for number in range(topics)]
        self.queues = [f"jobs-{number}" for number in range(queues)]
        self._backlogged, self._attended = self.queues[:backlogged], self.queues[backlogged:][:attended]
        self._native = {*self.topics[::2], *self.queues[::2]}
        self._cluster, self._client, self._stack = cluster, client, stack
        self._kafka: dict[str, Any] = {"bootstrap.servers": f"{HOST}:{cluster.ports[0]}", "log_level": 0}
        self._rng = random.Random(0)
        self._awaited: dict[bytes | None, asyncio.Event] = {}
        self._take: dict[str, Callable[[], Awaitable[None]]] = {}

    async def connect(self) -> None:
        """Open the producers. AMQP uses the first node, which is never killed."""
        self._producer = await self._stack.enter_async_context(self._client.producer())
        connection = await aio_pika.connect(host=HOST, port=self._cluster.amqp_ports[0])
        await self._stack.enter_async_context(connection)
        self._channel = await connection.channel()
        await self._channel.set_qos(prefetch_count=1)

    async def create_topic(self, name: str, partitions: int = PARTITIONS) -> None:
        await self._client.topics.create(name, partitions=partitions, replicas=REPLICAS, timeout=TIMEOUT_SECONDS)

    async def create_queues(self, names: list[str]) -> None:
        """Ten at a time."""

        async def create(share: list[str]) -> None:
            for name in share:
                if name in self._native:
                    await self._client.queues.create(name, dead_letters=None, timeout=TIMEOUT_SECONDS)
                else:
                    await self._channel.declare_queue(name, durable=True)

        await asyncio.gather(*(create(names[first::10]) for first in range(10)))

    async def create_result_queues(self, names: list[str]) -> None:
        """Create queues with one message each, to be deleted."""
        await self.create_queues(names)
        for name in names:
            await self._channel.default_exchange.publish(aio_pika.Message(b"done", delivery_mode=2), name)

    async def delete_queue(self, name: str) -> None:
        await self._channel.queue_delete(name)

    async def skip_history(self) -> None:
        """Move each topic's group to its end, as if it had kept up."""
        for topic in self.topics:
            await self._client.groups.reset(topic, topic, to="latest", timeout=TIMEOUT_SECONDS)

    async def fill_backlogs(self) -> None:
        for name in self._backlogged:
            await self._producer.send_many(name, [self._rng.randbytes(VALUE_BYTES) for _ in range(BACKLOG)])
        await self._producer.flush()

    async def start_clients(self) -> None:
        """Start all consumers, and wait until each group has had a record."""
        for name in (*self._backlogged, *self._attended):
            await self._start_worker(name)
        for name in self._attended:
            self._repeat(self._take[name])
        self._kafka_producer = confluent_kafka.Producer({**self._kafka, "enable.idempotence": True})
        self._stack.callback(delattr, self, "_kafka_producer")  # ends its threads
        for name in self.topics:
            await self._start_group(name)
        await asyncio.wait_for(asyncio.gather(*map(self.record, self.topics)), TIMEOUT_SECONDS)

    async def _start_worker(self, name: str) -> None:
        async def take_native() -> None:
            job = await anext(worker)
            await job.ack()
            self._arrived(job.value)

        async def take_amqp() -> None:
            message = await delivered.get()
            await message.ack()
            self._arrived(message.body)

        if name in self._native:
            worker = await self._stack.enter_async_context(self._client.worker(name))
            self._take[name] = take_native
        else:
            delivered: asyncio.Queue[AbstractIncomingMessage] = asyncio.Queue()
            await (await self._channel.get_queue(name, ensure=False)).consume(delivered.put)
            self._take[name] = take_amqp

    async def _start_group(self, topic: str) -> None:
        async def read_native() -> None:
            self._arrived((await anext(native)).value)

        async def read_kafka() -> None:
            for message in kafka.consume(100, 0):
                self._arrived(message.value())
            await asyncio.sleep(0.1)

        if topic in self._native:
            native: aio.Consumer[Any, Any] = self._client.consumer(topic, group=topic)
            await self._stack.enter_async_context(native)
            self._repeat(read_native)
        else:
            kafka = confluent_kafka.Consumer({**self._kafka, "group.id": topic, "auto.offset.reset": "earliest"})
            self._stack.callback(kafka.close)
            kafka.subscribe([topic])
            self._repeat(read_kafka)

    def _repeat(self, step: Callable[[], Awaitable[None]]) -> None:
        async def run() -> None:
            while True:
                await step()

        task = asyncio.create_task(run())
        self._stack.callback(lambda: task.cancel() or task.result())

    def _arrived(self, value: bytes | None) -> None:
        if (event := self._awaited.pop(value, None)) is not None:
            event.set()

    async def record(self, topic: str = "") -> None:
        """One keyed record, from its producer to its group."""
        topic, key, value = (
            topic or self._rng.choice(self.topics),
            self._rng.randbytes(8),
            self._rng.randbytes(VALUE_BYTES),
        )
        arrived = self._awaited[value] = asyncio.Event()
        if topic in self._native:
            await (await self._producer.send(topic, value, key=key))
        else:
            self._kafka_producer.produce(topic, value, key)
            self._kafka_producer.poll(0)
        await arrived.wait()

    async def job(self) -> None:
        """One job sent and one acknowledged, half of the time on a queue with a backlog."""
        name, value = (
            self._rng.choice(self._rng.choice((self._backlogged, self._attended))),
            self._rng.randbytes(VALUE_BYTES),
        )
        arrived = self._awaited[value] = asyncio.Event()
        if name in self._native:
            await (await self._producer.send(name, value))
        else:
            await self._channel.default_exchange.publish(aio_pika.Message(value, delivery_mode=2), name)
        await (self._take[name]() if name in self._backlogged else arrived.wait())

    async def either(self) -> None:
        await (self.record() if self._rng.random() < 0.5 else self.job())


async def traffic(send: Send, until: Awaitable[object]) -> list[float]:
    """Send at a steady rate, and return the seconds that each message took. Fails if one never arrives."""

    async def timed() -> float:
        sent_at = monotonic()
        await asyncio.wait_for(send(), TIMEOUT_SECONDS)
        return monotonic() - sent_at

    end, begin, sent = asyncio.ensure_future(until), monotonic(), []
    while not end.done():
        sent.append(asyncio.create_task(timed()))
        await asyncio.sleep(begin + len(sent) / PER_SECOND - monotonic())
    await end
    return await asyncio.gather(*sent)
