"""Work queues, delayed and half messages with the asyncio client: `python -m quorumlog.chaos.workloads.queues`."""

import asyncio
import logging
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from itertools import count
from typing import Any

from quorumlog import Job, aio
from quorumlog.chaos.history.writer import Recorder
from quorumlog.chaos.workloads.producing import Producer
from quorumlog.chaos.workloads.program import OPERATION_SECONDS, Stage, run
from quorumlog.chaos.workloads.reading import Reader
from quorumlog.errors import DeliveryFailed, LeaseLost, Outcome, QuorumlogError, TimedOut
from quorumlog.proto.queue_headers import DEAD_QUEUE, PRIORITY
from quorumlog.util.clock import monotonic, wall_seconds

TOPIC = "jobs"
"""Also the name of the queue that is attached to it."""
BY_PRIORITY = "jobs-by-priority"
BY_KEY = "jobs-by-key"
DEAD = "jobs-dead"
QUEUES = (TOPIC, BY_PRIORITY, BY_KEY)
MAX_ATTEMPTS = 3
PREFETCH = 4
SENDERS = 4
POLL_SECONDS = 0.3
KINDS = {"plain": 10, "ttl": 1, "delayed": 3, "cancel": 2, "commit": 2, "rollback": 2}
"""The kinds of message, with their weights."""


async def create_queues(client: aio.Client, replicas: int) -> None:
    """Create the queues before the faults begin."""
    common: dict[str, Any] = {"lease": 3, "max_attempts": MAX_ATTEMPTS, "backoff": (0.1, 1), "dead_letters": DEAD}
    await client.queues.create(BY_PRIORITY, priorities=2, replicas=replicas, **common)
    await client.queues.create(BY_KEY, ordered_by="key", replicas=replicas, **common)
    await client.queues.create(TOPIC, topic=TOPIC, **common)


async def play(stage: Stage) -> None:
    """Send and work until it is time to end."""
    logging.getLogger("quorumlog").setLevel(logging.ERROR)  # lost leases are expected
    rate = stage.orders.rate
    name = stage.orders.name
    async with (
        aio.connect(list(stage.orders.bootstrap), client_id=name) as client,
        client.checker(TOPIC, lambda half: (half.value or b"").endswith(b"commit")),
        asyncio.TaskGroup() as group,
    ):
        group.create_task(Producer(stage, f"{name}-producer-1").run(rate * 0.1))
        group.create_task(Reader(stage, f"{name}-reader", follows=False).run(rate * 0.05))
        for number in range(SENDERS):
            group.create_task(_send(stage, client, f"{name}-sender-{number}", rate * 0.2 / SENDERS))
        for number, queue in enumerate(QUEUES * 2):
            group.create_task(work(stage, client, f"{name}-worker-{number}", queue, failures=0.2))


@contextmanager
def _recorded(recorder: Recorder, action: str, **fields: Any) -> Iterator[dict[str, Any]]:
    """Record an operation. Yields the fields of its result."""
    operation = recorder.invoke("queue", action=action, **fields)
    result: dict[str, Any] = {}
    try:
        yield result
    except QuorumlogError as error:
        refused = action == "send" and error.outcome is Outcome.NOT_APPENDED
        (operation.fail if refused else operation.info)(error=str(error))
        raise
    operation.ok(**result)


async def _send(stage: Stage, client: aio.Client, name: str, rate: float) -> None:
    rng = stage.rng(name)
    numbers = count()
    producer = client.producer(delivery_timeout=OPERATION_SECONDS)

    async def send_half(queue: str, value: str, kind: str) -> None:
        with _recorded(recorder, "send", queue=queue, value=value, half=kind):
            half = await producer.prepare(queue, value, checker=TOPIC, check_after=1, timeout=OPERATION_SECONDS)
        if rng.random() < 0.7:  # the checker gets the rest
            with _recorded(recorder, kind, queue=queue, value=value):
                await (half.commit if kind == "commit" else half.rollback)(timeout=OPERATION_SECONDS)

    async def send(queue: str, value: str, kind: str) -> None:
        due = wall_seconds() + 3 * rng.random() ** 3 if kind in ("delayed", "cancel") else None
        key = str(rng.randrange(20))
        priority = rng.randrange(3) if queue == BY_PRIORITY else None
        ttl = "50ms" if kind == "ttl" else None
        with _recorded(recorder, "send", queue=queue, value=value, due=due):
            sent: Any = await (await producer.send(queue, value, key=key, priority=priority, ttl=ttl, at=due))
        if kind == "cancel":
            with _recorded(recorder, "cancel", queue=queue, value=value) as result:
                result["cancelled"] = await client.cancel(sent.handle, timeout=OPERATION_SECONDS)

    async def step() -> None:
        (kind,) = rng.choices(list(KINDS), list(KINDS.values()))
        queue = rng.choice((BY_PRIORITY, BY_KEY))
        value = f"{name} {next(numbers)} {kind}"
        with suppress(QuorumlogError):
            await (send_half if kind in ("commit", "rollback") else send)(queue, value, kind)

    with closing(Recorder(stage.orders.directory, name)) as recorder:
        await stage.at_rate(rate, step)
    with suppress(DeliveryFailed):  # each record has had its own outcome
        await producer.close(timeout=OPERATION_SECONDS)


async def work(stage: Stage, client: aio.Client, name: str, queue: str, *, failures: float) -> None:
    """Run a worker until it is time to end. It fails that share of its jobs."""
    rng = stage.rng(name)
    worker = client.worker(queue, prefetch=PREFETCH)

    async def handle_jobs(number: int) -> None:
        with closing(Recorder(stage.orders.directory, f"{name}-{number}")) as recorder:
            while not stage.stopping.is_set():
                if (job := await worker.get(timeout=POLL_SECONDS)) is not None:
                    await handle(recorder, job)

    async def handle(recorder: Recorder, job: Job) -> None:
        message = {"queue": queue, "value": job.value.decode()}
        recorder.tell("queue", action="deliver", **message, worker=name, **_details(job))
        if rng.random() < failures / 10:
            await stage.pause(2 * rng.random())  # so that faults meet running jobs
        if rng.random() < failures:
            getattr(job, rng.choice(("nack", "nack", "release", "reject")))()
        else:
            with _recorded(recorder, "ack", **message), suppress(LeaseLost):  # the ack counts all the same
                await job.ack()

    await worker.open(timeout=None)
    await asyncio.gather(*map(handle_jobs, range(PREFETCH)))
    with suppress(TimedOut):
        await worker.close()


def _details(job: Job) -> dict[str, Any]:
    names = ("partition", "offset", "token", "attempt", "redelivered", "timestamp")
    details = {name: getattr(job, name) for name in names}
    if job.queue == BY_KEY:
        return details | {"key": (job.key or b"").decode()}
    return details | {"priority": int(dict(job.headers).get(PRIORITY) or 0)}


async def drain_queues(stage: Stage, seconds: float, queues: tuple[str, ...]) -> None:
    """Ack all that is left, then record what each queue still holds, and the dead letters. Raises QuorumlogError."""
    left = {}
    deadline = monotonic() + seconds
    async with aio.connect(list(stage.orders.bootstrap), client_id="chaos") as client:
        workers = asyncio.gather(*(work(stage, client, f"last-{queue}", queue, failures=0) for queue in queues))
        try:
            for queue in queues:
                while True:
                    left[queue] = (await client.queues.describe(queue)).delayed + len(await client.queues.peek(queue))
                    if not left[queue] or monotonic() > deadline:
                        break
                    await asyncio.sleep(POLL_SECONDS)
        finally:
            stage.stopping.set()
            with suppress(TimeoutError):
                await asyncio.wait_for(workers, seconds)
        with closing(Recorder(stage.orders.directory, f"last-{stage.orders.name}-queues")) as recorder:
            for letter in await client.queues.peek(DEAD, limit=1 << 30) if queues == QUEUES else ():
                origin = dict(letter.headers)[DEAD_QUEUE] or b""
                value = letter.value or b""
                recorder.tell("queue", action="dead", queue=origin.decode(), value=value.decode())
            for queue in queues:
                attempts = (await client.queues.describe(queue)).max_attempts
                recorder.tell("queue", action="end", queue=queue, value="", left=left[queue], attempts=attempts)


if __name__ == "__main__":
    sys.exit(run(__doc__, play))
