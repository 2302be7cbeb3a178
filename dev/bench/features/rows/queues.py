"""Queues through the Python client."""

import asyncio
import random
import threading
from datetime import timedelta
from itertools import count, islice

import quorumlog.aio
from dev.bench.features.messages import large_messages, messages, tenant_messages
from dev.bench.features.row import job, row
from dev.bench.features.site import TUNED_PREFETCH, WAIT_SECONDS
from tests.harness.waiting import until

TAKEN = 5000


def run(site, size, *, made=messages, ordered_by=None, fair_by=None, **options):
    queue = site.send(site.queue(ordered_by=ordered_by, fair_by=fair_by), made(size))
    with site.meter(size):
        site.run(queue, size, **options)
    site.check_acked(queue, size)


def run_with_asyncio(site, size):
    async def main():
        async def handle(_):
            if next(begun) == size:
                worker.stop()

        async with quorumlog.aio.connect(site.addresses()) as client, client.worker(queue) as worker:
            await worker.run(handle, stop_on_signal=False)

    begun = count(1)
    queue = site.filled_queue(size)
    with site.meter(size):
        asyncio.run(main())
    site.check_acked(queue, size)


def iterate(site, size):
    queue = site.filled_queue(size)
    with site.meter(size), site.client.worker(queue) as worker:
        for one in islice(worker, size):
            one.ack()
    site.check_acked(queue, size)


def with_priorities(site, size, levels):
    """Take the first jobs of a backlog."""
    queue = site.send(site.queue(priorities=levels - 1), messages(size), lambda: {"priority": random.randrange(levels)})
    until(lambda: site.client.queues.describe(queue).ready == size, "all are ready", 0.2, seconds=WAIT_SECONDS)
    with site.meter(taken := min(size, TAKEN)):
        site.ack(queue, taken)
    site.check_acked(queue, taken)


def with_few_keys(site, size):
    job(site, size, made=lambda _: [one._replace(key=one.key[:2]) for one in messages(size)], ordered_by="key")


def retry(site, size):
    queue = site.filled_queue(size, backoff=(0.05, 0.05))
    with site.meter(size), site.client.worker(queue, prefetch=TUNED_PREFETCH) as worker:
        for one in islice(worker, 2 * size):
            (one.nack if one.attempt == 1 else one.ack)()
    site.check_acked(queue, size)


def reject_all(site, queue, size):
    with site.client.worker(queue, prefetch=TUNED_PREFETCH) as worker:
        for one in islice(worker, size):
            one.reject("invalid")
    until(lambda: site.client.queues.describe(f"{queue}.dead").ready == size, "all are dead", 0.2, seconds=WAIT_SECONDS)


def reject(site, size):
    queue = site.filled_queue(size)
    with site.meter(size):
        reject_all(site, queue, size)


def redrive(site, size):
    queue = site.filled_queue(size)
    reject_all(site, queue, size)
    with site.meter(size):
        assert site.client.queues.redrive(queue) == size


def request(site, size):
    queue = site.queue()
    server = threading.Thread(target=site.run, args=(queue, size, lambda one: one.value), daemon=True)
    server.start()
    with site.meter(size):
        for message in messages(size):
            site.client.request(queue, message.value)
    server.join()


ROWS = [
    row("queues.run", "job", 1000, run),
    row("queues.run-concurrency-8", "job", 1000, run, concurrency=8),
    row("queues.run-asyncio", "job", 1000, run_with_asyncio),
    row("queues.run-ordered", "job", 1000, run, ordered_by="key"),
    row("queues.run-fair", "job", 1000, run, made=tenant_messages, fair_by="key"),
    row("queues.run-100kB", "consume 100kB", 50, run, made=large_messages),
    row("queues.iterate", "job", 1000, iterate),
    row("queues.ordered-256-keys", "job", 1000, with_few_keys),
    row("queues.fair", "job", 1000, job, made=tenant_messages, fair_by="key"),
    row("queues.fair-4-per-key", "job", 1000, job, made=tenant_messages, fair_by="key", max_running_per_key=4),
    row("queues.ttl", "job", 1000, job, each=lambda: {"ttl": timedelta(seconds=random.uniform(600, 6000))}),
    row("queues.10-priorities", "job", TAKEN, with_priorities, levels=10),
    row("queues.100-priorities", "job", TAKEN, with_priorities, levels=100),
    row("queues.retry", "job", 500, retry),
    row("queues.reject", "job", 500, reject),
    row("queues.redrive", "job", 500, redrive),
    row("queues.request", "wait", 15, request),
]
