"""The calls of all clients: routes, settings, heartbeats and shutdown."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Final

from quorumlog.errors import UnknownTopic
from quorumlog.proto import rocketmq_pb2 as mq
from quorumlog.tools.bridges.rocketmq.accounts import Caller
from quorumlog.tools.bridges.rocketmq.fields import DEAD_PREFIX, from_ms, group_of, tags_of, topic_of
from quorumlog.tools.bridges.rocketmq.messages import BODY_BYTES_MAX, KINDS, RECORD_BYTES_MAX
from quorumlog.tools.bridges.rocketmq.sessions import PUSH_WAIT_MS, GroupTopic, Session
from quorumlog.tools.bridges.rocketmq.status import OK, Refused, status_of
from quorumlog.tools.bridges.rocketmq.subscriptions import ATTEMPTS, BACKOFF_MS

COMMANDS_MAX: Final = 256
SUBSCRIPTIONS_MAX: Final = 1024
DEAD_LETTER_BYTES_MAX: Final = 16 << 20

_SEND_RETRIES: Final = mq.Retries(
    attempts=3, exponential=mq.Retries.Exponential(first=from_ms(100), longest=from_ms(1000), factor=2)
)
# Clients insist on a backoff, though the queue's own applies. The Python client reads only this kind.
_CONSUME_RETRIES: Final = mq.Retries(attempts=ATTEMPTS, steps=mq.Retries.Steps(waits=[from_ms(BACKOFF_MS[0])]))
# The queue keeps a message group in order across retries, so the client need not.
_PUSH: Final = mq.Settings.Consumer(retries_locally=False, count=32, wait=from_ms(PUSH_WAIT_MS))


def _route(topic: mq.Name, endpoints: bytes) -> mq.Route:
    """Name the client's own list of bridges: clients fail over within a list, but refresh routes only every 30 s."""
    if not endpoints:
        raise Refused(mq.ILLEGAL_ACCESS_POINT, "the request has no endpoints", "send the addresses of the bridges")
    broker = mq.Route.Broker(name="quorumlog", endpoints=endpoints)
    return mq.Route(topic=topic, access=mq.Route.READ_WRITE, broker=broker, accepts=KINDS)


async def query_route(caller: Caller, request: mq.RouteRequest) -> mq.RouteResponse:
    """Return the only route of a topic, which is created if it is missing."""
    topic, route = topic_of(request.topic), _route(request.topic, request.endpoints)
    client, left = caller.account.client, caller.deadline.left
    try:
        await caller.account.cluster.topic(topic, left())
    except UnknownTopic:
        dead = request.topic.text.startswith(DEAD_PREFIX)
        configs = {"max.message.bytes": DEAD_LETTER_BYTES_MAX if dead else RECORD_BYTES_MAX}
        if dead:
            await client.queues.create(
                topic, max_attempts=None, dead_letters=None, configs=configs, if_not_exists=True, timeout=left()
            )
        else:
            await client.topics.create(topic, configs=configs, if_not_exists=True, timeout=left())
    caller.session.topics[topic] = mq.Name(text=request.topic.text)
    return mq.RouteResponse(status=OK, routes=[route])


async def query_assignment(_: Caller, request: mq.AssignmentRequest) -> mq.AssignmentResponse:
    """Give every push consumer the whole topic."""
    assignment = mq.AssignmentResponse.Assignment(route=_route(request.topic, request.endpoints))
    return mq.AssignmentResponse(status=OK, assignments=[assignment])


async def heartbeat(caller: Caller, request: mq.HeartbeatRequest) -> mq.StatusResponse:
    """Record the client's type, because the Python client sends no settings on a stream that it has reopened."""
    caller.session.is_producer |= request.kind == mq.PRODUCER
    return mq.StatusResponse(status=OK)


async def terminate(caller: Caller, _: mq.Empty) -> mq.StatusResponse:
    """Hand a client's messages and check-backs to the others."""
    caller.session.has_ended = True
    caller.session.release()
    caller.session.topics.clear()
    return mq.StatusResponse(status=OK)


def unsupported() -> Refused:
    """Return the error for pull and lite consumers."""
    return Refused(mq.UNSUPPORTED, "pull and lite consumers are not supported", "use a simple or push consumer")


async def refuse(*_: object) -> mq.StatusResponse:
    """Answer a call of a pull or lite consumer."""
    raise unsupported()


async def telemetry(
    caller: Caller, requests: AsyncIterator[mq.Command], write: Callable[[mq.Command], Awaitable[None]]
) -> None:
    """Answer settings and pass on check-backs, until either side ends the stream."""

    async def read() -> None:
        try:
            async for request in requests:
                if request.HasField("settings"):
                    await commands.put(mq.Command(status=OK, settings=_complete(session, request.settings)))
        except Refused as error:
            await commands.put(mq.Command(status=status_of(error)))
        await commands.put(None)

    session = caller.session
    session.commands = commands = asyncio.Queue[mq.Command | None](COMMANDS_MAX)
    reading = asyncio.create_task(read())
    try:
        while (command := await commands.get()) is not None:
            await write(command)
    finally:
        reading.cancel()
        if session.commands is commands:
            session.commands = None
            session.held.clear()  # it has probably died, so its leases run out


def _subscriptions_of(consumer: mq.Settings.Consumer) -> dict[GroupTopic, list[str]]:
    subscribed = {}
    for one in consumer.subscriptions[:SUBSCRIPTIONS_MAX]:
        with suppress(Refused):  # its receive calls are told why
            subscribed[GroupTopic(group_of(consumer.group), topic_of(one.topic))] = tags_of(one.filter)
    return subscribed


def _complete(session: Session, settings: mq.Settings) -> mq.Settings:
    if settings.kind not in (mq.PRODUCER, mq.PUSH_CONSUMER, mq.SIMPLE_CONSUMER):
        raise unsupported()
    session.is_producer = settings.kind == mq.PRODUCER
    session.subscribed = _subscriptions_of(settings.consumer)
    settings.retries.CopyFrom(_SEND_RETRIES if session.is_producer else _CONSUME_RETRIES)
    settings.metrics.CopyFrom(mq.Empty())
    if session.is_producer:
        settings.producer.body_bytes_max = BODY_BYTES_MAX
    elif settings.kind == mq.PUSH_CONSUMER:
        settings.consumer.MergeFrom(_PUSH)
    return settings
