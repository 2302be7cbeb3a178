"""pika's asyncio adapter: a quorum queue for each partition, persistent messages, publisher confirms."""

import asyncio
import random
import ssl
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import cycle, product
from time import monotonic
from typing import Any, override

import pika
from pika.adapters.asyncio_connection import AsyncioConnection

from dev.bench.compare.drivers.base import Driver, main
from dev.bench.compare.drivers.timing import EndToEnd, Feed, Trips
from dev.bench.compare.job import HOST, REPLICAS, TIMEOUT_SECONDS, WINDOW, Job

PERSISTENT = pika.BasicProperties(delivery_mode=2)
LIST_RECORDS = 250
ACK_EVERY = 250
"""Records to one acknowledgement, where they are not acknowledged one by one."""


async def _answer(start: Callable[[Callable[[Any], None]], object]) -> Any:
    """Await what pika gives to a callback."""
    future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    start(future.set_result)
    return await asyncio.wait_for(future, TIMEOUT_SECONDS)


class Publisher:
    """A channel in confirm mode."""

    def __init__(self, channel: Any) -> None:
        self._channel = channel
        self._tag = 0
        self._unconfirmed: OrderedDict[int, asyncio.Future[None]] = OrderedDict()

    async def open(self) -> Publisher:
        """Turn confirms on."""
        await _answer(lambda done: self._channel.confirm_delivery(self._confirmed, done))
        return self

    def send(self, queue: str, value: bytes) -> asyncio.Future[None]:
        """Publish; the future is done when the queue has confirmed."""
        self._channel.basic_publish("", queue, value, PERSISTENT)
        self._tag += 1
        future = self._unconfirmed[self._tag] = asyncio.get_running_loop().create_future()
        return future

    async def drain(self, down_to: int = 0) -> None:
        """Wait until no more than so many are unconfirmed."""
        while len(self._unconfirmed) > down_to:
            await next(iter(self._unconfirmed.values()))

    def _confirmed(self, frame: Any) -> None:
        method, unconfirmed = frame.method, self._unconfirmed
        futures = [] if method.multiple else [unconfirmed.pop(method.delivery_tag)]
        while method.multiple and unconfirmed and next(iter(unconfirmed)) <= method.delivery_tag:
            futures.append(unconfirmed.popitem(last=False)[1])
        for future in futures:
            if isinstance(method, pika.spec.Basic.Ack):
                future.set_result(None)
            else:
                future.set_exception(RuntimeError("the queue has refused a message"))


class Amqp(Driver):
    """Uses each queue through the node that leads it."""

    reads_again = False

    def __init__(self, job: Job) -> None:
        super().__init__(job)
        self._queues = [f"{job.topic}-{number}" for number in range(job.partitions)]

    def _parameters(self, node: int) -> Any:
        seconds, tls = TIMEOUT_SECONDS, None
        if folder := self.job.tls:
            context = ssl.create_default_context(cafile=f"{folder}/ca.crt")
            context.load_cert_chain(f"{folder}/tls.crt", f"{folder}/tls.key")
            tls = pika.SSLOptions(context, HOST)
        return pika.ConnectionParameters(
            HOST, self.job.ports[node], socket_timeout=seconds, stack_timeout=seconds + 1, ssl_options=tls
        )

    @asynccontextmanager
    async def _channel(self, node: int = 0) -> AsyncIterator[Any]:
        connection = await _answer(lambda done: AsyncioConnection(self._parameters(node), on_open_callback=done))
        yield await _answer(lambda done: connection.channel(on_open_callback=done))
        await _answer(lambda done: (connection.add_on_close_callback(lambda _, why: done(why)), connection.close()))

    def _declared_on(self, number: int) -> int:
        return (self.job.first_node + number) % REPLICAS

    @override
    def create(self) -> None:
        arguments = {
            "x-queue-type": "quorum",
            "x-quorum-initial-group-size": REPLICAS,
            "x-queue-leader-locator": "client-local",
        }
        for first in range(REPLICAS):
            with pika.BlockingConnection(self._parameters(self._declared_on(first))) as connection:
                channel = connection.channel()
                for queue in self._queues[first::REPLICAS]:
                    channel.queue_declare(queue, durable=True, arguments=arguments)

    @override
    def delete(self) -> None:
        with pika.BlockingConnection(self._parameters(0)) as connection:
            channel = connection.channel()
            for queue in self._queues:
                channel.queue_delete(queue)

    @override
    def leaders(self) -> list[int]:
        if self.job.grpc_address:
            from dev.bench.compare.drivers.native import leaders_of

            return leaders_of(self.job, self._queues)
        return [self._declared_on(number) for number in range(self.job.partitions)]

    @override
    def stored(self) -> int:
        with pika.BlockingConnection(self._parameters(0)) as connection:
            channel = connection.channel()
            return sum(channel.queue_declare(queue, passive=True).method.message_count or 0 for queue in self._queues)

    @override
    def produce(self, feed: Feed) -> None:
        asyncio.run(self._produce(feed, self.leaders()))

    @asynccontextmanager
    async def _publishers(self) -> AsyncIterator[list[Publisher]]:
        """Yield a publisher for each node."""
        async with AsyncExitStack() as stack:
            channels = [await stack.enter_async_context(self._channel(node)) for node in range(REPLICAS)]
            yield [await Publisher(channel).open() for channel in channels]

    async def _produce(self, feed: Feed, leaders: list[int]) -> None:
        async with self._publishers() as publishers:
            routes = [(queue, publishers[node]) for queue, node in zip(self._queues, leaders, strict=True)]
            await asyncio.gather(*(publisher.send(queue, b"") for queue, publisher in routes))
            for values, (queue, publisher) in zip(feed.lists(LIST_RECORDS), cycle(routes)):
                await publisher.drain(WINDOW // len(set(leaders)) - LIST_RECORDS)
                for value in values:
                    publisher.send(queue, value)
                await asyncio.sleep(0)
            for publisher in publishers:
                await publisher.drain()
            feed.acknowledged()

    @override
    def trips(self, trips: Trips, nodes: list[int]) -> None:
        asyncio.run(self._trips(trips, nodes))

    async def _trips(self, trips: Trips, nodes: list[int]) -> None:
        job = self.job

        async def call(client: int, publisher: Publisher) -> None:
            again = True
            while again:
                sent_at = monotonic()
                await publisher.send(self._queues[client % job.partitions], trips.value)
                again = trips.again(client, sent_at)

        async with AsyncExitStack() as stack:
            wanted = [nodes[client % job.partitions] for client in range(job.clients)]
            channels = [await stack.enter_async_context(self._channel(node)) for node in wanted]
            publishers = [await Publisher(channel).open() for channel in channels]
            await asyncio.gather(*(call(client, publisher) for client, publisher in enumerate(publishers)))

    @override
    def handlers(self, trips: Trips) -> None:
        asyncio.run(self._handlers(trips, self.leaders()))

    async def _handlers(self, trips: Trips, leaders: list[int]) -> None:
        job = self.job

        async def handle(handler: int, publishers: list[Publisher]) -> None:
            again = True
            while again:
                sent_at = monotonic()
                number = random.randrange(job.partitions)
                await publishers[leaders[number]].send(self._queues[number], trips.value)
                again = trips.again(handler, sent_at)

        async with AsyncExitStack() as stack:
            producers = [await stack.enter_async_context(self._publishers()) for _ in range(job.producers)]
            await asyncio.gather(*map(handle, range(job.clients), cycle(producers)))

    @override
    def end_to_end(self, trips: EndToEnd) -> None:
        asyncio.run(self._end_to_end(trips, self.leaders()))

    async def _end_to_end(self, trips: EndToEnd, leaders: list[int]) -> None:
        tags: asyncio.Queue[int] = asyncio.Queue()
        publishers, receivers, again = {}, {}, True
        async with AsyncExitStack() as stack:
            for node in set(leaders):
                publishers[node] = await Publisher(await stack.enter_async_context(self._channel(node))).open()
                receivers[node] = await stack.enter_async_context(self._channel(node))
                receivers[node].basic_qos(prefetch_count=self.job.prefetch)
            for queue, node in zip(self._queues, leaders, strict=True):
                receivers[node].basic_consume(queue, lambda _, method, *__: tags.put_nowait(method.delivery_tag))
            while again:
                node, sent_at = leaders[trips.partition], monotonic()
                confirmed = publishers[node].send(self._queues[trips.partition], trips.value)
                tag = await tags.get()
                again = trips.again(0, sent_at)
                receivers[node].basic_ack(tag)
                await asyncio.sleep(trips.pause(sent_at))
                await confirmed

    @override
    def consume(self, records: int) -> float:
        return asyncio.run(self._consume(records, self.leaders()))

    async def _consume(self, records: int, leaders: list[int]) -> float:
        one_by_one, done = self.job.acks, asyncio.Event()

        def handle(channel: Any, method: Any, _: Any, body: bytes) -> None:
            nonlocal records
            records -= body is not None
            if one_by_one or method.delivery_tag % ACK_EVERY == 0:
                channel.basic_ack(method.delivery_tag, multiple=not one_by_one)
            if not records:
                done.set()

        async with AsyncExitStack() as stack:
            channels = {
                (worker, node): await stack.enter_async_context(self._channel(node))
                for worker, node in product(range(self.job.clients), set(leaders))
            }
            for channel in channels.values():
                if self.job.prefetch is not None:
                    channel.basic_qos(prefetch_count=self.job.prefetch)
            begin = monotonic()
            for worker, (queue, node) in product(range(self.job.clients), zip(self._queues, leaders, strict=True)):
                channels[worker, node].basic_consume(queue, handle)
            await asyncio.wait_for(done.wait(), TIMEOUT_SECONDS)
            seconds = monotonic() - begin
            for channel in () if one_by_one else channels.values():
                channel.basic_ack(0, multiple=True)  # all the rest, or the next measurement would get them
            return seconds


if __name__ == "__main__":
    main(Amqp)
