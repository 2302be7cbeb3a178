"""quorumlog's asyncio client with default options."""

import asyncio
from collections.abc import AsyncIterable
from contextlib import AsyncExitStack
from itertools import cycle
from time import monotonic, sleep
from typing import Any, override

import quorumlog
from dev.bench.compare.drivers.base import Driver, main
from dev.bench.compare.drivers.timing import EVENT_HEADERS, EVENT_KEY, EndToEnd, Feed, Trips, random_key
from dev.bench.compare.job import REPLICAS, TIMEOUT_SECONDS, Job
from quorumlog import aio

LIST_BYTES = 1_000_000
KEYS = 1000
"""Of an ordered queue."""


def leaders_of(job: Job, topics: list[str]) -> list[int]:
    """Return the index of the leader of each partition of these topics, once all have one."""
    with quorumlog.connect(job.grpc_address, tls=job.tls) as client:
        while True:  # the runner limits the time
            leaders = [one.leader or 0 for topic in topics for one in client.topics.describe(topic).partitions]
            if all(leaders):
                return [leader - 1 for leader in leaders]
            sleep(0.1)


class Quorumlog(Driver):
    """Nodes 1 to 3."""

    @override
    def create(self) -> None:
        with quorumlog.connect(self.job.bootstrap, tls=self.job.tls) as client:
            options: dict[str, Any] = {"ordered_by": "key"} if self.job.ordered else {}
            create = client.queues.create if self.job.acks else client.topics.create
            create(
                self.job.topic, partitions=self.job.partitions, replicas=REPLICAS, timeout=TIMEOUT_SECONDS, **options
            )

    @override
    def delete(self) -> None:
        with quorumlog.connect(self.job.bootstrap, tls=self.job.tls) as client:
            (client.queues if self.job.acks else client.topics).delete(self.job.topic)

    @override
    def leaders(self) -> list[int]:
        return leaders_of(self.job, [self.job.topic])

    @override
    def stored(self) -> int:
        with quorumlog.connect(self.job.bootstrap, tls=self.job.tls) as client:
            return sum(client.offsets(self.job.topic).values())

    @override
    def produce(self, feed: Feed) -> None:
        asyncio.run(self._produce(feed))

    async def _produce(self, feed: Feed) -> None:
        topic = self.job.topic
        async with (
            aio.connect(self.job.bootstrap, tls=self.job.tls) as client,
            client.producer(compression="zstd" if self.job.events else None) as producer,
        ):
            for partition in range(self.job.partitions):
                await producer.send(topic, b"", partition=partition)
            await producer.flush()
            if self.job.bulk:
                for values in feed.lists(LIST_BYTES // self.job.size):
                    await producer.send_many(topic, values)
            elif self.job.acks and self.job.partitions > 1:  # equal backlogs, as the peers have
                for values, partition in zip(feed.lists(250), cycle(range(self.job.partitions))):
                    for value in values:
                        await producer.send(topic, value, partition=partition)
            elif self.job.ordered:
                keys = [b"%d" % number for number in range(KEYS)]
                for values in feed.lists(KEYS):
                    for value, key in zip(values, keys, strict=False):
                        await producer.send(topic, value, key=key)
            elif self.job.events:
                for values in feed.lists(1000):
                    for value in values:
                        await producer.send(topic, value, key=value[EVENT_KEY], headers=EVENT_HEADERS)
            else:
                for values in feed.lists(1000):
                    for value in values:
                        await producer.send(topic, value)
            await producer.flush()
            feed.acknowledged()

    @override
    def trips(self, trips: Trips, nodes: list[int]) -> None:
        asyncio.run(self._trips(trips))

    async def _trips(self, trips: Trips) -> None:
        job = self.job

        async def call(client: int, producer: aio.Producer, once: bool) -> None:
            again = True
            while again:
                sent_at = monotonic()
                await (await producer.send(job.topic, trips.value, partition=client % job.partitions))
                again = not once and trips.again(client, sent_at)

        async with AsyncExitStack() as stack:
            clients = [
                await stack.enter_async_context(aio.connect(job.bootstrap, tls=job.tls)) for _ in range(job.clients)
            ]
            producers = [await stack.enter_async_context(client.producer()) for client in clients]
            for once in True, False:  # connections and producer ids first
                await asyncio.gather(*(call(client, producer, once) for client, producer in enumerate(producers)))

    @override
    def handlers(self, trips: Trips) -> None:
        self.leaders()  # waits until every partition has one
        asyncio.run(self._handlers(trips))

    async def _handlers(self, trips: Trips) -> None:
        job = self.job

        async def handle(handler: int, producer: aio.Producer) -> None:
            again = True
            while again:
                sent_at = monotonic()
                await (await producer.send(job.topic, trips.value, key=random_key()))
                again = trips.again(handler, sent_at)

        async with AsyncExitStack() as stack:
            clients = [
                await stack.enter_async_context(aio.connect(job.bootstrap, tls=job.tls)) for _ in range(job.producers)
            ]
            producers = [await stack.enter_async_context(client.producer()) for client in clients]
            await asyncio.gather(*map(handle, range(job.clients), cycle(producers)))

    @override
    def end_to_end(self, trips: EndToEnd) -> None:
        asyncio.run(self._end_to_end(trips))

    async def _end_to_end(self, trips: EndToEnd) -> None:
        async with (
            aio.connect(self.job.bootstrap, tls=self.job.tls) as sender,
            aio.connect(self.job.bootstrap, tls=self.job.tls) as receiver,
            sender.producer() as producer,
            (
                receiver.worker(self.job.topic, prefetch=self.job.prefetch)
                if self.job.acks
                else receiver.consumer(self.job.topic)
            ) as consumer,
        ):
            records, again = aiter(consumer), True
            while again:
                sent_at = monotonic()
                acknowledged = await producer.send(self.job.topic, trips.value, partition=trips.partition)
                received: Any = await anext(records)
                again = trips.again(0, sent_at)
                if self.job.acks:
                    received.ack()
                await asyncio.sleep(trips.pause(sent_at))
                await acknowledged

    @override
    def consume(self, records: int) -> float:
        if not self.job.acks:
            return asyncio.run(self._consume(records))
        return asyncio.run(self._run(records) if self.job.prefetch is None else self._work(records))

    async def _run(self, records: int) -> float:
        end = 0.0

        async def handle(message: Any) -> None:
            nonlocal records, end
            records -= message.value is not None
            if not records:
                end = monotonic()
                worker.stop()

        async with aio.connect(self.job.bootstrap, tls=self.job.tls) as client:
            begin = monotonic()
            async with client.worker(self.job.topic) as worker:
                await worker.run(handle, stop_on_signal=False)
        return end - begin

    async def _work(self, records: int) -> float:
        job, done = self.job, asyncio.Event()

        async def work(worker: AsyncIterable[Any]) -> None:
            nonlocal records
            async for message in worker:
                records -= message.value is not None
                message.ack()
                if not records:
                    done.set()

        async with AsyncExitStack() as stack:
            clients = [
                await stack.enter_async_context(aio.connect(job.bootstrap, tls=job.tls)) for _ in range(job.clients)
            ]
            begin = monotonic()
            workers = [await stack.enter_async_context(one.worker(job.topic, prefetch=job.prefetch)) for one in clients]
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(work(worker)) for worker in workers]
                await asyncio.wait_for(done.wait(), TIMEOUT_SECONDS)
                seconds = monotonic() - begin
                for task in tasks:
                    task.cancel()
        return seconds

    async def _consume(self, records: int) -> float:
        async with aio.connect(self.job.bootstrap, tls=self.job.tls) as client:
            begin = monotonic()
            async with client.consumer(self.job.topic, stop="latest") as consumer:
                async for record in consumer:
                    records -= record.value is not None
                seconds = monotonic() - begin
        if records:
            raise RuntimeError(f"{records} records were not read")
        return seconds


if __name__ == "__main__":
    main(Quorumlog)
