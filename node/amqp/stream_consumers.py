"""What basic.consume may ask of a stream: where to start, and which messages to get."""

from typing import Final, NamedTuple

from quorumlog.common.amqp.arguments import AGE_FORM, age_ms
from quorumlog.node.amqp.errors import refused
from quorumlog.node.amqp.message import AmqpMessage, from_record
from quorumlog.node.amqp.routing import Queue
from quorumlog.node.amqp.streams import not_supported
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import decode_table, decode_value, encode_value, split_table
from quorumlog.proto.relay_pb2 import StreamStart

OFFSET: Final = "x-stream-offset"
"""An argument of basic.consume, and a header of each delivery."""
_FILTER: Final = "x-stream-filter"
_UNFILTERED: Final = "x-stream-match-unfiltered"
STREAM_OPTIONS: Final = (OFFSET, _FILTER, _UNFILTERED)
_INT64_MAX: Final = 2**63 - 1


class StreamOptions(NamedTuple):
    """The arguments of one consumer."""

    start: StreamStart
    filters: frozenset[str]
    match_unfiltered: bool

    def selects(self, record: pb.Record) -> bool:
        """Whether the consumer wants this message. A start in the future is awaited by reading up to it."""
        if record.offset < self.start.offset:
            return False
        if not self.filters:
            return True
        value = from_record(record, b"").header("x-stream-filter-value")
        return value in self.filters if isinstance(value, str) else self.match_unfiltered


def stream_message(record: pb.Record, queue_name: str) -> AmqpMessage:
    """The message as consumers of the stream get it."""
    message = from_record(record, queue_name.encode())
    message.change_headers({OFFSET: record.offset})
    return message


def check_flow_control(name: str, prefetch: int, global_prefetch: int, *, no_ack: bool) -> None:
    """Raise AmqpError unless the consumer has credit of its own, which its acknowledgements return."""
    if not prefetch:
        raise refused(f"consumer prefetch count is not set for stream queue {name!r}: call basic.qos first")
    if no_ack:
        raise not_supported("automatic acknowledgement", name, "acknowledge each message")
    if global_prefetch:
        raise not_supported("global qos", name, "use a channel without it")


def stream_options(queue: Queue, table: bytes, now_ms: int) -> StreamOptions | None:
    """Parse the arguments of basic.consume; None if the queue is not a stream. Raises AmqpError."""
    arguments = decode_table(table)
    is_stream = queue.definition.stream
    for name in ("x-priority",) if is_stream else STREAM_OPTIONS:
        if name in arguments:
            raise refused(
                f"invalid arg {name!r} for queue {queue.name!r}: it is {'a' if is_stream else 'not a'} stream"
            )
    if not is_stream:
        return None
    given = arguments.get(_FILTER)
    filters = frozenset(one for one in (given if isinstance(given, list) else [given]) if isinstance(one, str))
    start = _start(split_table(table).get(OFFSET, encode_value("next")), now_ms)
    return StreamOptions(start, filters, arguments.get(_UNFILTERED) is True)


def _start(field: bytes, now_ms: int) -> StreamStart:
    match value := decode_value(field):
        case "first":
            return StreamStart(offset=0)
        case "last":
            return StreamStart(last=True)
        case "next":
            return StreamStart(next=True)
        case int() if field.startswith(b"T"):  # the type code of a timestamp, in seconds
            return StreamStart(timestamp_ms=_clamped(value * 1000))
        case int() if not isinstance(value, bool):
            return StreamStart(offset=_clamped(value))
        case str() if age_ms(value):
            return StreamStart(timestamp_ms=_clamped(now_ms - age_ms(value)))
    raise refused(
        f"invalid arg {OFFSET!r}: {value!r:.40} is not first, last, next, an integer, a timestamp or {AGE_FORM}"
    )


def _clamped(number: int) -> int:
    return min(max(number, 0), _INT64_MAX)
