"""NATS JetStream by nats-py: a stream in files, with three replicas, for each partition."""

import asyncio
import random
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import chain, cycle
from time import monotonic
from typing import override

import nats
from nats.aio.msg import Msg
from nats.errors import Error
from nats.js import JetStreamContext
from nats.js.api import ConsumerConfig, StorageType

from dev.bench.compare.drivers.base import Driver, main
from dev.bench.compare.drivers.timing import EndToEnd, Feed, Trips
from dev.bench.compare.job import HOST, REPLICAS, TIMEOUT_SECONDS, WINDOW, Job

RETRY_SECONDS = 0.1
DURABLE = "worker"


async def _retry[T](call: Callable[[], Awaitable[T]]) -> T:
    """Retry while the cluster elects a leader."""
    until = monotonic() + TIMEOUT_SECONDS
    while monotonic() < until:
        try:
            return await call()
        except Error:
            await asyncio.sleep(RETRY_SECONDS)
    return await call()


class Nats(Driver):
    """Uses each stream through the server that leads it. Servers are named 0 to 2."""

    def __init__(self, job: Job) -> None:
        super().__init__(job)
        self._streams = [f"{job.topic}-{number}" for number in range(job.partitions)]

    @asynccontextmanager
    async def _connect(self, node: int = 0, window: int = WINDOW) -> AsyncIterator[JetStreamContext]:
        address = f"nats://{HOST}:{self.job.ports[node]}"
        client = await nats.connect(address, allow_reconnect=False, connect_timeout=TIMEOUT_SECONDS)
        try:
            yield client.jetstream(publish_async_max_pending=window)
        finally:
            await client.close()

    @asynccontextmanager
    async def _routes(self, leaders: list[int]) -> AsyncIterator[list[tuple[JetStreamContext, str]]]:
        """Yield each stream with a connection to its leader."""
        async with AsyncExitStack() as stack:
            window = WINDOW // len(set(leaders))
            clients = {node: await stack.enter_async_context(self._connect(node, window)) for node in set(leaders)}
            yield [(clients[node], stream) for node, stream in zip(leaders, self._streams, strict=True)]

    def _each_stream[T](self, call: Callable[[JetStreamContext, str], Awaitable[T]]) -> list[T]:
        async def one(js: JetStreamContext, stream: str) -> T:
            return await _retry(lambda: call(js, stream))

        async def each() -> list[T]:
            async with self._connect() as js:
                return [await one(js, stream) for stream in self._streams]

        return asyncio.run(each())

    @override
    def create(self) -> None:
        self._each_stream(
            lambda js, name: js.add_stream(name=name, subjects=[name], num_replicas=REPLICAS, storage=StorageType.FILE)
        )

    @override
    def delete(self) -> None:
        self._each_stream(JetStreamContext.delete_stream)

    @override
    def leaders(self) -> list[int]:
        async def leader(js: JetStreamContext, stream: str) -> int:
            cluster = (await js.stream_info(stream)).cluster
            if cluster is None or not cluster.leader:
                raise Error("the stream has no leader")
            return int(cluster.leader)

        return self._each_stream(leader)

    @override
    def stored(self) -> int:
        return sum(info.state.messages for info in self._each_stream(JetStreamContext.stream_info))

    @override
    def produce(self, feed: Feed) -> None:
        asyncio.run(self._produce(feed, self.leaders()))

    async def _produce(self, feed: Feed, leaders: list[int]) -> None:
        async with self._routes(leaders) as routes:
            await asyncio.gather(*(js.publish(stream, b"", timeout=TIMEOUT_SECONDS) for js, stream in routes))
            for values, (js, stream) in zip(feed.lists(250), cycle(routes)):
                for value in values:
                    await js.publish_async(stream, value)
            for js, _ in routes:
                await asyncio.wait_for(js.publish_async_completed(), TIMEOUT_SECONDS)
            feed.acknowledged()

    @override
    def trips(self, trips: Trips, nodes: list[int]) -> None:
        asyncio.run(self._trips(trips, nodes))

    async def _trips(self, trips: Trips, nodes: list[int]) -> None:
        job = self.job

        async def send(js: JetStreamContext, stream: str) -> None:
            if job.kind == "failover":  # nothing answers for a dead leader, and the client does not ask again
                headers = {"Nats-Msg-Id": uuid.uuid4().hex}
                await _retry(lambda: js.publish(stream, trips.value, timeout=RETRY_SECONDS, headers=headers))
            else:
                await js.publish(stream, trips.value, timeout=TIMEOUT_SECONDS)

        async def call(client: int, js: JetStreamContext) -> None:
            again = True
            while again:
                sent_at = monotonic()
                await send(js, self._streams[client % job.partitions])
                again = trips.again(client, sent_at)

        async with AsyncExitStack() as stack:
            wanted = [nodes[client % job.partitions] for client in range(job.clients)]
            clients = [await stack.enter_async_context(self._connect(node)) for node in wanted]
            await asyncio.gather(*(call(client, js) for client, js in enumerate(clients)))

    @override
    def handlers(self, trips: Trips) -> None:
        asyncio.run(self._handlers(trips, self.leaders()))

    async def _handlers(self, trips: Trips, leaders: list[int]) -> None:
        job = self.job

        async def handle(handler: int, routes: list[tuple[JetStreamContext, str]]) -> None:
            again = True
            while again:
                sent_at = monotonic()
                js, stream = random.choice(routes)
                await js.publish(stream, trips.value, timeout=TIMEOUT_SECONDS)
                again = trips.again(handler, sent_at)

        async with AsyncExitStack() as stack:
            producers = [await stack.enter_async_context(self._routes(leaders)) for _ in range(job.producers)]
            await asyncio.gather(*map(handle, range(job.clients), cycle(producers)))

    @override
    def end_to_end(self, trips: EndToEnd) -> None:
        self._create_durables()
        asyncio.run(self._end_to_end(trips, self.leaders()[0]))

    async def _end_to_end(self, trips: EndToEnd, node: int) -> None:
        arrived: asyncio.Queue[Msg] = asyncio.Queue()
        stream, again = self._streams[0], True
        async with self._connect(node) as sender, self._connect(node) as receiver:
            await self._subscribe(receiver, stream, arrived.put)
            while again:
                sent_at = monotonic()
                acknowledged = await sender.publish_async(stream, trips.value)
                message = await arrived.get()
                again = trips.again(0, sent_at)
                if self.job.acks:
                    await message.ack()
                await asyncio.sleep(trips.pause(sent_at))
                await acknowledged

    @override
    def consume(self, records: int) -> float:
        self._create_durables()
        return asyncio.run(self._consume(records, self.leaders()))

    def _create_durables(self) -> None:
        if self.job.acks:  # before the clock starts, since the others' queues exist by then too
            self._each_stream(lambda js, stream: js.add_consumer(stream, self._durable(stream)))

    async def _subscribe(self, js: JetStreamContext, stream: str, handle: Callable[[Msg], Awaitable[None]]) -> None:
        """Use an ordered consumer, or for a queue the durable one, whose acks are replicated."""
        if self.job.acks:
            await js.subscribe_bind(stream, self._durable(stream), DURABLE, cb=handle, manual_ack=True)
        else:
            await js.subscribe(stream, stream=stream, cb=handle, ordered_consumer=True)

    def _durable(self, stream: str) -> ConsumerConfig:
        return ConsumerConfig(
            durable_name=DURABLE,
            deliver_subject=f"{DURABLE}.{stream}",
            deliver_group=DURABLE if self.job.clients > 1 else None,
            max_ack_pending=self.job.prefetch and self.job.prefetch * self.job.clients,
            ack_wait=TIMEOUT_SECONDS,
        )

    async def _consume(self, records: int, leaders: list[int]) -> float:
        acks, done = self.job.acks, asyncio.Event()

        async def handle(message: Msg) -> None:
            nonlocal records
            records -= message.data is not None
            if acks:
                await message.ack()
            if not records:
                done.set()

        async with AsyncExitStack() as stack:
            workers = [await stack.enter_async_context(self._routes(leaders)) for _ in range(self.job.clients)]
            routes, begin = chain(*workers), monotonic()
            await asyncio.gather(*(self._subscribe(js, stream, handle) for js, stream in routes))
            await asyncio.wait_for(done.wait(), TIMEOUT_SECONDS)
            return monotonic() - begin


if __name__ == "__main__":
    main(Nats)
