"""AMQP 0-9-1 frames and methods."""

import re
import struct
from collections.abc import Iterator
from enum import Enum
from typing import Any, Final, override

from quorumlog.node.amqp.errors import AmqpError, ReplyCode
from quorumlog.node.amqp.message import AmqpMessage
from quorumlog.proto.amqp_fields import UINT32, Malformed, check_table, long_string, short_string

PROTOCOL_HEADER: Final = b"AMQP\x00\x00\x09\x01"
METHOD = 1
HEADER = 2
BODY = 3
HEARTBEAT = 8
FRAME_HEADER: Final = struct.Struct(">BHI")
FRAME_END: Final = b"\xce"
FRAME_OVERHEAD: Final = FRAME_HEADER.size + 1
CONTENT_HEADER: Final = struct.Struct(">HHQ")
"""Class, weight and body size."""
BASIC: Final = 60
_INTEGER_BYTES: Final = {"B": 1, "H": 2, "I": 4, "Q": 8}


class Method(Enum):
    """Class id, method id and one letter for each argument.

    B, H, I, Q: unsigned integers; b: bit; n: a short string that is a name; s: short string; L: long string;
    T: table, left encoded; -: two reserved bytes.
    """

    CONNECTION_START = 10, 10, "BBTLL"
    CONNECTION_START_OK = 10, 11, "TnLs"
    CONNECTION_TUNE = 10, 30, "HIH"
    CONNECTION_TUNE_OK = 10, 31, "HIH"
    CONNECTION_OPEN = 10, 40, "nsb"
    CONNECTION_OPEN_OK = 10, 41, "s"
    CONNECTION_CLOSE = 10, 50, "HsHH"
    CONNECTION_CLOSE_OK = 10, 51, ""
    CONNECTION_BLOCKED = 10, 60, "n"
    CONNECTION_UNBLOCKED = 10, 61, ""
    CONNECTION_UPDATE_SECRET = 10, 70, "Ls"
    CONNECTION_UPDATE_SECRET_OK = 10, 71, ""
    CHANNEL_OPEN = 20, 10, "s"
    CHANNEL_OPEN_OK = 20, 11, "L"
    CHANNEL_FLOW = 20, 20, "b"
    CHANNEL_FLOW_OK = 20, 21, "b"
    CHANNEL_CLOSE = 20, 40, "HsHH"
    CHANNEL_CLOSE_OK = 20, 41, ""
    EXCHANGE_DECLARE = 40, 10, "-nnbbbbbT"
    EXCHANGE_DECLARE_OK = 40, 11, ""
    EXCHANGE_DELETE = 40, 20, "-nbb"
    EXCHANGE_DELETE_OK = 40, 21, ""
    EXCHANGE_BIND = 40, 30, "-nnsbT"
    EXCHANGE_BIND_OK = 40, 31, ""
    EXCHANGE_UNBIND = 40, 40, "-nnsbT"
    EXCHANGE_UNBIND_OK = 40, 51, ""
    QUEUE_DECLARE = 50, 10, "-nbbbbbT"
    QUEUE_DECLARE_OK = 50, 11, "nII"
    QUEUE_BIND = 50, 20, "-nnsbT"
    QUEUE_BIND_OK = 50, 21, ""
    QUEUE_PURGE = 50, 30, "-nb"
    QUEUE_PURGE_OK = 50, 31, "I"
    QUEUE_DELETE = 50, 40, "-nbbb"
    QUEUE_DELETE_OK = 50, 41, "I"
    QUEUE_UNBIND = 50, 50, "-nnsT"
    QUEUE_UNBIND_OK = 50, 51, ""
    BASIC_QOS = 60, 10, "IHb"
    BASIC_QOS_OK = 60, 11, ""
    BASIC_CONSUME = 60, 20, "-nsbbbbT"
    BASIC_CONSUME_OK = 60, 21, "s"
    BASIC_CANCEL = 60, 30, "sb"
    BASIC_CANCEL_OK = 60, 31, "s"
    BASIC_PUBLISH = 60, 40, "-ssbb"
    BASIC_RETURN = 60, 50, "Hsss"
    BASIC_DELIVER = 60, 60, "sQbss"
    BASIC_GET = 60, 70, "-nb"
    BASIC_GET_OK = 60, 71, "QbssI"
    BASIC_GET_EMPTY = 60, 72, "s"
    BASIC_ACK = 60, 80, "Qb"
    BASIC_REJECT = 60, 90, "Qb"
    BASIC_RECOVER_ASYNC = 60, 100, "b"
    BASIC_RECOVER = 60, 110, "b"
    BASIC_RECOVER_OK = 60, 111, ""
    BASIC_NACK = 60, 120, "Qbb"
    CONFIRM_SELECT = 85, 10, "b"
    CONFIRM_SELECT_OK = 85, 11, ""
    TX_SELECT = 90, 10, ""
    TX_SELECT_OK = 90, 11, ""
    TX_COMMIT = 90, 20, ""
    TX_COMMIT_OK = 90, 21, ""
    TX_ROLLBACK = 90, 30, ""
    TX_ROLLBACK_OK = 90, 31, ""

    def __init__(self, class_id: int, method_id: int, layout: str) -> None:
        self.ids = class_id, method_id
        self.prefix = struct.pack(">HH", class_id, method_id)
        self.layout = layout

    __hash__ = object.__hash__  # that of Enum is slow

    @override
    def __str__(self) -> str:
        return self.name.lower().replace("_", ".", 1).replace("_", "-")


_METHODS: Final = {method.prefix: method for method in Method}
_DELIVER: Final = Method.BASIC_DELIVER.prefix
_ACK: Final = Method.BASIC_ACK
_DELIVERY_TAG: Final = struct.Struct(">Q?")
ACK_BYTES: Final = len(_ACK.prefix) + _DELIVERY_TAG.size
"""The size of the payload of basic.ack."""
_ACK_FRAME: Final = struct.Struct(f">{FRAME_HEADER.size + len(_ACK.prefix)}xQ2x")
ACK_FRAME_BYTES: Final = _ACK_FRAME.size
_ACK_START: Final = re.escape(UINT32.pack(ACK_BYTES) + _ACK.prefix)
_SINGLE_ACKS: Final = re.compile(rb"(\x01..%b).{8}\x00\xce(?:\1.{8}\x00\xce){1,1023}" % _ACK_START, re.DOTALL)
"""2 to 1,024 whole frames that differ only in their tags."""


def method_of(kind: int, payload: bytes) -> Method | None:
    """The method of a frame, if it has a known one."""
    return _METHODS.get(payload[:4]) if kind == METHOD else None


def decode_method(payload: bytes) -> tuple[Method, list[Any]]:
    """A method frame's method and arguments. Raises AmqpError."""
    if (method := _METHODS.get(payload[:4])) is None:
        ids = f"{int.from_bytes(payload[:2])}.{int.from_bytes(payload[2:4])}"
        raise AmqpError(
            ReplyCode.NOT_IMPLEMENTED if len(payload) >= 4 else ReplyCode.FRAME_ERROR, f"method {ids} is not known"
        )
    if method is _ACK and len(payload) == ACK_BYTES:  # the most frequent one
        return method, [int.from_bytes(payload[4:-1]), payload[-1] & 1 == 1]
    arguments: list[Any] = []
    at = 4
    bit = 0
    try:
        for kind in method.layout:
            if kind == "b":  # no method has two runs of bits
                at += not bit
                arguments.append(bool(payload[at - 1] >> bit & 1))
                bit += 1
            elif kind in "sn":
                start = at + 1
                at = start + payload[at]
                arguments.append(payload[start:at] if kind == "s" else payload[start:at].decode())
            elif kind == "-":
                at += 2
            elif kind in _INTEGER_BYTES:
                start = at
                at += _INTEGER_BYTES[kind]
                arguments.append(int.from_bytes(payload[start:at]))
            else:
                start = at + 4
                at = start + UINT32.unpack_from(payload, at)[0]
                arguments.append(payload[start:at])
                if kind == "T":
                    check_table(arguments[-1])
    except IndexError, struct.error:
        at = -1
    except UnicodeDecodeError:
        raise AmqpError(ReplyCode.SYNTAX_ERROR, f"a name in {method} is not UTF-8") from None
    except Malformed as error:
        raise AmqpError(ReplyCode.FRAME_ERROR, f"cannot decode {method}: {error}") from None
    if at != len(payload):
        raise AmqpError(ReplyCode.FRAME_ERROR, f"the arguments of {method} do not match the size of its frame")
    return method, arguments


def single_acks(data: bytes, start: int) -> list[int]:
    """The tags of the basic.ack frames at `start`, if several of one channel follow each other without `multiple`."""
    found = _SINGLE_ACKS.match(data, start)
    return [] if found is None else [tag for (tag,) in _ACK_FRAME.iter_unpack(found[0])]


def frame(kind: int, channel: int, payload: bytes) -> bytes:
    """One frame."""
    return b"".join((FRAME_HEADER.pack(kind, channel, len(payload)), payload, FRAME_END))


def split_commands(frames: bytes) -> Iterator[bytes]:
    """Yield each method together with its content, so that no TLS record holds two.

    Clients such as Celery read one and then poll the socket. They would not see the rest of a decrypted record.
    """
    start = 0
    end = 0
    while end < len(frames):
        end += FRAME_OVERHEAD + FRAME_HEADER.unpack_from(frames, end)[2]
        if end >= len(frames) or frames[end] == METHOD:
            yield frames[start:end]
            start = end


def method_frame(channel: int, method: Method, *arguments: Any) -> bytes:
    """The frame of a method."""
    payload = bytearray(method.prefix + b"\0\0" * method.layout.count("-"))
    bit = 0
    for kind, value in zip(method.layout.lstrip("-"), arguments, strict=True):
        if kind == "b":
            payload += b"" if bit else b"\0"
            payload[-1] |= value << bit
            bit += 1
        elif size := _INTEGER_BYTES.get(kind):
            payload += min(value, 256**size - 1).to_bytes(size)
        else:
            payload += long_string(value) if kind in "LT" else short_string(value.encode() if kind == "n" else value)
    return frame(METHOD, channel, bytes(payload))


def close_frame(channel: int, error: AmqpError, cause: Method | None) -> bytes:
    """channel.close, or on channel 0 connection.close."""
    text = str(error).encode(errors="replace")[:255].decode(errors="ignore").encode()
    method = Method.CHANNEL_CLOSE if channel else Method.CONNECTION_CLOSE
    return method_frame(channel, method, error.code, text, *((0, 0) if cause is None else cause.ids))


def deliver_frame(
    channel: int, consumer_tag: bytes, delivery_tag: int, redelivered: bool, message: AmqpMessage
) -> bytes:
    """basic.deliver, faster than through `method_frame`."""
    exchange = message.exchange
    key = message.routing_key
    tag = _DELIVERY_TAG.pack(delivery_tag, redelivered)
    fields = _DELIVER, len(consumer_tag), consumer_tag, tag, len(exchange), exchange, len(key), key
    return frame(METHOD, channel, b"%b%c%b%b%c%b%c%b" % fields)


def add_content(frames: list[bytes], channel: int, message: AmqpMessage, frame_max: int) -> None:
    """Append the header and body frames of a message."""
    body = message.body
    step = frame_max - FRAME_OVERHEAD
    frames.append(frame(HEADER, channel, CONTENT_HEADER.pack(BASIC, 0, len(body)) + message.encoded))
    if len(body) > step:
        frames += [frame(BODY, channel, body[start : start + step]) for start in range(0, len(body), step)]
    elif body:
        frames.append(frame(BODY, channel, body))
