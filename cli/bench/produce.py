"""Throughput of a producer."""

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import replace

from quorumlog import aio
from quorumlog.cli.bench.costs import Costs
from quorumlog.cli.bench.measure import Figures, Settings, cycle_lists, payload_lists
from quorumlog.cli.output import Progress
from quorumlog.errors import DeliveryFailed
from quorumlog.futures import BulkFuture, SendFuture
from quorumlog.util.clock import monotonic

SAMPLE_EVERY = 500
"""With `send`, latency is sampled once in this many records."""


async def produce(client: aio.Client, topic: str, settings: Settings, progress: Progress) -> Figures:
    """Send for `seconds` with one producer, then wait for the records in flight.

    The latency of a record is the time from the call that took it to its acknowledgement, at this full load.
    """
    lists = payload_lists(settings)
    async with client.producer(buffer_memory=settings.buffer_memory_bytes) as producer:
        # Warm up, so that connecting, getting a producer id and the first sync are not measured.
        await producer.send(topic, lists[0][0])
        await producer.flush()
        send = _by_send if settings.api == "send" else _by_send_many
        async with (costs := Costs(client)):
            figures = await send(producer, topic, settings, progress, lists)
    return replace(figures, costs=costs.totals())


async def _by_send_many(
    producer: aio.Producer, topic: str, settings: Settings, progress: Progress, lists: list[list[bytes]]
) -> Figures:
    latencies: list[float] = []
    records = 0

    async def follow(future: BulkFuture, sent_at: float) -> None:
        with contextlib.suppress(DeliveryFailed):  # the producer raises it again on exit
            await future
            latencies.append(monotonic() - sent_at)

    followers = []
    begin = monotonic()
    until = begin + settings.seconds
    for values in cycle_lists(lists):
        sent_at = monotonic()
        if sent_at >= until:
            break
        followers.append(asyncio.create_task(follow(await producer.send_many(topic, values), sent_at)))
        records += len(values)
        progress.show(f"{records} records sent")
    await asyncio.gather(*followers)
    return Figures(records, monotonic() - begin, latencies, {"records_per_call": len(lists[0])})


async def _by_send(
    producer: aio.Producer, topic: str, settings: Settings, progress: Progress, lists: list[list[bytes]]
) -> Figures:
    latencies: list[float] = []
    records = 0
    send = producer.send
    begin = monotonic()
    until = begin + settings.seconds
    for values in cycle_lists(lists):
        for start in range(0, len(values), SAMPLE_EVERY):
            sampled, *others = values[start : start + SAMPLE_EVERY]
            sent_at = monotonic()
            (await send(topic, sampled)).add_done_callback(_sampler(latencies, sent_at))
            for value in others:
                await send(topic, value)
            records += 1 + len(others)
        progress.show(f"{records} records sent")
        if monotonic() >= until:
            break
    await producer.flush()
    return Figures(records, monotonic() - begin, latencies, {"records_per_call": 1})


def _sampler(latencies: list[float], sent_at: float) -> Callable[[SendFuture], None]:
    def sample(_: SendFuture) -> None:
        latencies.append(monotonic() - sent_at)

    return sample
