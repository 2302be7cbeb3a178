"""Receive-and-ack throughput of a worker."""

from quorumlog import aio
from quorumlog.cli.bench.costs import Costs
from quorumlog.cli.bench.measure import Figures, Settings, payload_lists
from quorumlog.cli.output import Progress
from quorumlog.util.clock import monotonic


async def queue(client: aio.Client, topic: str, settings: Settings, progress: Progress, *, prefetch: int) -> Figures:
    """Fill a queue and drain it, in rounds. Only draining is timed, up to the commit of the last ack."""
    await client.queues.create(topic, topic=topic, dead_letters=None)
    lists, acked, seconds = payload_lists(settings), 0, 0.0
    costs = Costs(client)
    while seconds < settings.seconds:
        progress.show(f"{acked} messages acked")
        async with client.producer(buffer_memory=settings.buffer_memory_bytes) as producer:
            for values in lists:
                await producer.send_many(topic, values)
        async with costs:
            begin, filled = monotonic(), acked + sum(map(len, lists))
            async with client.worker(topic, prefetch=prefetch) as worker:
                async for job in worker:
                    job.ack()
                    acked += 1
                    if acked == filled or seconds + monotonic() - begin >= settings.seconds:
                        break
            seconds += monotonic() - begin
    return Figures(acked, seconds, (), {"prefetch": prefetch}, costs.totals())
