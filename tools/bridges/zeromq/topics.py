"""The modes of the bridge that write or read a topic."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from quorumlog import aio
from quorumlog.core.refusals import needing
from quorumlog.errors import DeliveryFailed, InvalidRequest, QuorumlogError, RecordTooLarge
from quorumlog.futures import SendFuture
from quorumlog.tools.bridges.counts import BridgeCounts
from quorumlog.tools.bridges.zeromq.frames import Frames, error_reply, from_record, split_request, status_of, to_record
from quorumlog.tools.bridges.zeromq.sockets import POLL_MS, BridgeSocket

COMMIT_SECONDS = 30.0
UNANSWERED_MAX = 1000


async def _send(producer: aio.Producer, topic: str, frames: Frames, timeout: float | None) -> SendFuture:
    key, headers, value = to_record(frames)
    return await producer.send(topic, value, key=key, headers=headers, timeout=timeout)


async def append(
    client: aio.Client, socket: BridgeSocket, topic: str, counts: BridgeCounts, note: Callable[[str], None]
) -> int:
    """PULL or SUB into a topic, and return how many invalid messages were skipped.

    Senders cannot be told of a refusal, so it stops instead of dropping all the rest.
    """

    def on_done(future: SendFuture) -> None:
        counts.message("in", ok=future.exception() is None)
        socket.stopping |= future.exception() is not None

    with needing("write"):
        await client.topics.describe(topic)
    skipped = 0
    async with client.producer(delivery_timeout=None) as producer:
        socket.open()
        async for frames in socket.messages():
            try:
                (await _send(producer, topic, frames, None)).add_done_callback(on_done)
            except (RecordTooLarge, InvalidRequest) as error:
                skipped += 1
                counts.message("in", ok=False)
                note(f"skipped a message: {error}")
    return skipped


async def append_and_reply(client: aio.Client, socket: BridgeSocket, topic: str, counts: BridgeCounts) -> None:
    """ROUTER into a topic. Replies keep the order of the requests, so that a DEALER can match them."""
    unanswered: asyncio.Queue[tuple[Frames, SendFuture | QuorumlogError] | None] = asyncio.Queue(UNANSWERED_MAX)

    async def reply() -> None:
        while (request := await unanswered.get()) is not None:
            status = status_of(answer := await _reply_to(request[1]))
            counts.requests["SEND", status] += 1
            counts.message("in", ok=status == "OK")
            await socket.send([*request[0], answer])

    with needing("write"):
        await client.topics.describe(topic)
    socket.open()
    with suppress(DeliveryFailed):  # each sender has been told
        async with client.producer(delivery_timeout=COMMIT_SECONDS) as producer, asyncio.TaskGroup() as tasks:
            tasks.create_task(reply())
            async for frames in socket.messages():
                envelope, body = split_request(frames)
                try:
                    await unanswered.put((envelope, await _send(producer, topic, body, COMMIT_SECONDS)))
                except QuorumlogError as error:
                    await unanswered.put((envelope, error))
            await unanswered.put(None)


async def _reply_to(sent: SendFuture | QuorumlogError) -> bytes:
    if isinstance(sent, QuorumlogError):
        return error_reply(sent)
    try:
        appended = await sent
    except QuorumlogError as error:
        return error_reply(error)
    return b"OK %d %d" % (appended.partition, appended.offset)


async def publish(client: aio.Client, socket: BridgeSocket, topic: str, counts: BridgeCounts) -> None:
    """PUB out of a topic."""
    async with client.consumer(topic, start="latest", reset="latest", on_diverged="reset") as consumer:
        await consumer.open()
        socket.open()
        while not socket.stopping:
            for record in await consumer.poll(timeout=POLL_MS / 1000):
                counts.message("out", ok=await socket.send(from_record(record)))
