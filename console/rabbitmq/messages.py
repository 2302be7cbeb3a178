"""Publishing a message, and getting some from a queue."""

import base64
from contextlib import suppress
from typing import Final

from quorumlog.aio.cluster import Deadline
from quorumlog.aio.queueing.names import is_stream
from quorumlog.aio.queueing.queue_calls import RemoteQueue
from quorumlog.console.accounts import TIMEOUT
from quorumlog.console.arguments import Json
from quorumlog.console.errors import invalid
from quorumlog.console.rabbitmq.call import ManagementCall, exchange_name, first
from quorumlog.errors import AmqpRefused, QuorumlogError
from quorumlog.node.amqp.message import AmqpMessage, from_record
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import NUMERIC_PROPERTIES, PROPERTIES, decode_table

COUNT_MAX: Final = 1000
GET_BYTES_MAX: Final = 16 << 20
_ACTIONS: Final = {
    "ack_requeue_true": pb.Settlement.RELEASE,
    "reject_requeue_true": pb.Settlement.RELEASE,
    "ack_requeue_false": pb.Settlement.ACK,
    "reject_requeue_false": pb.Settlement.REJECT,
}


async def publish(call: ManagementCall, vhost: str, exchange: str) -> Json:
    """Publish one message, and answer after its commit."""
    body = await call.body()
    key = body.present("routing_key")
    payload = body.present("payload").encode()
    if body.choice("payload_encoding", ("string", "base64"), "string") == "base64":
        try:
            payload = base64.b64decode(b"".join(payload.split()), validate=True)
        except ValueError:
            raise invalid("payload is not valid base64", 'for text, use "payload_encoding": "string"') from None
    given = body.mapping("properties").items()
    properties = {name: value for name, value in given if name.replace("_", "-") in PROPERTIES and value != []}
    try:
        routed = await call.client.amqp.publish(
            exchange_name(exchange), key, payload, properties=properties, vhost=vhost, timeout=TIMEOUT
        )
    except AmqpRefused as error:
        if error.reply_code == 403:  # an internal exchange, which no permission would open
            raise invalid(error.message) from None
        raise
    return {"routed": routed}


async def get(call: ManagementCall, vhost: str, name: str) -> list[Json]:
    """Lease messages, and settle them as `ackmode` says."""
    body = await call.body()
    action = _ACTIONS[body.choice("ackmode", _ACTIONS)]
    count = body.number("count")
    if count is None:
        raise invalid("count is required")
    encoding = body.choice("encoding", ("auto", "base64"), "auto")
    truncate = body.number("truncate")
    queue = first(await call.queues(name, vhost))
    if queue.stored_as is None:
        raise invalid(f"queue {name!r} is transient, so it can be read only over AMQP")
    if is_stream(queue):
        raise invalid(f"basic.get not supported by stream queues: consume {name!r}, or read topic {queue.topic!r}")
    remote = await RemoteQueue.find(call.account.cluster, queue.stored_as, Deadline(TIMEOUT))
    taken = await _take(remote, min(count, COUNT_MAX), action)
    return [
        _row(from_record(record, name.encode()), encoding, truncate)
        | {"redelivered": redelivered, "message_count": max(queue.ready, len(taken)) - number}
        for number, (record, redelivered) in enumerate(taken, 1)
    ]


async def _take(queue: RemoteQueue, count: int, action: pb.Settlement.Action.ValueType) -> list[tuple[pb.Record, bool]]:
    """Once it has a message it does not fail, because that one may be gone. An unsettled one returns with its lease."""
    taken: list[tuple[pb.Record, bool]] = []
    size_bytes = 0
    deadline = Deadline(TIMEOUT)
    try:
        for partition in range(queue.partitions):
            settlements = []
            while len(taken) < count and size_bytes < GET_BYTES_MAX:
                if not (got := await queue.receive(partition, count - len(taken), deadline)).records:
                    break
                taken += zip(got.records, got.redelivered, strict=True)
                size_bytes += got.ByteSize()
                for serial, (record, attempt) in enumerate(
                    zip(got.records, got.attempts, strict=True), got.first_serial
                ):
                    lease = pb.Lease(
                        offset=record.offset, leader_epoch=got.leader_epoch, serial=serial, attempt=attempt
                    )
                    settlements.append(pb.Settlement(lease=lease, action=action))
            if settlements:
                await queue.settle(partition, settlements, Deadline(TIMEOUT))
    except QuorumlogError:
        if not taken:
            raise
    return taken


def _row(message: AmqpMessage, encoding: str, truncate: int | None) -> Json:
    return {
        "exchange": message.exchange.decode(errors="replace"),
        "routing_key": message.routing_key.decode(errors="replace"),
        "properties": {name.replace("-", "_"): _property(name, data) for name, data in message.properties.items()},
        "payload_bytes": len(message.body),
        **_payload(message.body[:truncate], encoding),
    }


def _payload(data: bytes, encoding: str) -> Json:
    if encoding == "auto":
        with suppress(UnicodeDecodeError):
            return {"payload": data.decode(), "payload_encoding": "string"}
    return {"payload": base64.b64encode(data).decode(), "payload_encoding": "base64"}


def _property(name: str, data: bytes) -> object:
    if name == "headers":
        return decode_table(data)
    return int.from_bytes(data) if name in NUMERIC_PROPERTIES else data.decode(errors="replace")
