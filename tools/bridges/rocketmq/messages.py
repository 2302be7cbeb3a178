"""Converts between RocketMQ messages and records."""

from hashlib import md5
from typing import Final, NamedTuple

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import rocketmq_pb2 as mq
from quorumlog.proto.amqp_headers import ENVELOPE, plain_headers
from quorumlog.proto.columns import RecordHeaders
from quorumlog.proto.compression import inflate
from quorumlog.proto.invalid import BatchInvalid
from quorumlog.proto.queue_headers import TAG
from quorumlog.tools.bridges.rocketmq.fields import YEAR_MS, from_ms, is_tag, to_ms, topic_of
from quorumlog.tools.bridges.rocketmq.status import Refused

BODY_BYTES_MAX: Final = 4 << 20
PROPERTIES_BYTES_MAX: Final = 64 << 10
RECORD_BYTES_MAX: Final = BODY_BYTES_MAX + 4 * PROPERTIES_BYTES_MAX
PROPERTIES_MAX: Final = 1024
KINDS: Final = (mq.NORMAL, mq.FIFO, mq.DELAY, mq.TRANSACTION)
CHECK_AFTER_MS: Final = 6000
CHECK_AFTER_PROPERTY: Final = "CHECK_IMMUNITY_TIME_IN_SECONDS"
CHECKS_PROPERTY: Final = "TRANSACTION_CHECK_TIMES"

ID: Final = "rocketmq-id"
KEY: Final = "rocketmq-key"
BORN: Final = "rocketmq-born-ms"
HOST: Final = "rocketmq-born-host"
DUE: Final = "rocketmq-due-ms"
TRACE: Final = "rocketmq-trace"
TRANSACTIONAL: Final = "rocketmq-transactional"
_RESERVED: Final = frozenset((ID, KEY, BORN, HOST, DUE, TRACE, TRANSACTIONAL, TAG, ENVELOPE))


class Outgoing(NamedTuple):
    """A message as it is stored. A delayed one has `due_ms`, and a half message `check_after_ms`."""

    topic: str
    id: str
    key: bytes | None
    value: bytes
    headers: RecordHeaders
    due_ms: int
    check_after_ms: int


def to_record(message: mq.Message, now_ms: int) -> Outgoing:
    """Check and convert a sent message. Raises Refused."""
    _check(message, now_ms)
    envelope = message.envelope
    due_ms, half = to_ms(envelope.due_at), envelope.kind == mq.TRANSACTION
    fields = [
        (ID, envelope.id),
        (TAG, envelope.tag),
        *((KEY, key) for key in envelope.keys),
        (BORN, to_ms(envelope.born_at)),
        (HOST, envelope.born_host),
        (DUE, due_ms),
        (TRACE, envelope.trace),
        (TRANSACTIONAL, half and "true"),
    ]
    headers = [(name, str(value).encode()) for name, value in fields if value]
    headers += [(name, value.encode()) for name, value in sorted(message.properties.items())]
    check_after_ms = _check_after_ms(message) if half else 0
    key = envelope.group.encode() or None
    return Outgoing(topic_of(message.topic), envelope.id, key, _body(message), tuple(headers), due_ms, check_after_ms)


def _check(message: mq.Message, now_ms: int) -> None:
    envelope, properties = message.envelope, message.properties
    if envelope.kind and envelope.kind not in KINDS:
        hint = "send normal, ordered, delayed or transactional messages"
        raise Refused(mq.UNSUPPORTED, "lite and priority messages are not supported", hint)
    if not envelope.id:
        raise Refused(mq.ILLEGAL_MESSAGE_ID, "the message has no id", "give each message one")
    if envelope.tag and not is_tag(envelope.tag):
        hint = "use text that is not blank, without | or control characters"
        raise Refused(mq.ILLEGAL_MESSAGE_TAG, f"{envelope.tag[:100]!r} is not a tag", hint)
    too_many = len(properties) + len(envelope.keys) > PROPERTIES_MAX
    if too_many or message.ByteSize() - len(message.body) > PROPERTIES_BYTES_MAX:
        hint = f"use at most {PROPERTIES_MAX}, of {PROPERTIES_BYTES_MAX} bytes together"
        raise Refused(mq.MESSAGE_PROPERTIES_TOO_LARGE, "the message's properties and keys are too large", hint)
    for name in properties:
        if not _is_property(name):
            raise Refused(mq.ILLEGAL_MESSAGE_PROPERTY_KEY, f"property name {name[:100]!r} is reserved", "rename it")
    if not 0 <= (due_ms := to_ms(envelope.due_at)) <= now_ms + YEAR_MS:
        hint = "use a time within a year; Python's client takes seconds, and Java's milliseconds"
        raise Refused(mq.ILLEGAL_DELIVERY_TIME, f"the delivery time of {due_ms} ms is out of range", hint)
    if due_ms and envelope.kind == mq.TRANSACTION:
        hint = "leave out its delivery time"
        raise Refused(mq.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE, "a transactional message cannot be delayed", hint)


def _check_after_ms(message: mq.Message) -> int:
    """Python's and Java's clients can set only the property. Like RocketMQ, ignore one that is no number."""
    text = message.properties.get(CHECK_AFTER_PROPERTY, "")
    return to_ms(message.envelope.check_after) or (int(text) * 1000 if _is_number(text) else 0) or CHECK_AFTER_MS


def _is_number(text: str) -> bool:
    return text.isdecimal() and len(text) < 20


def _is_property(name: str) -> bool:
    return bool(name) and name not in _RESERVED and not name.startswith("ql.")


def _body(message: mq.Message) -> bytes:
    """It is stored uncompressed, for the readers of other protocols."""
    if not (body := message.body):
        raise Refused(mq.MESSAGE_BODY_EMPTY, "the message has no body", "send at least one byte")
    if len(body) > BODY_BYTES_MAX:
        raise Refused(mq.MESSAGE_BODY_TOO_LARGE, f"the body has {len(body)} bytes", f"send at most {BODY_BYTES_MAX}")
    if message.envelope.encoding != mq.Envelope.GZIP:
        return body
    try:
        return inflate(pb.GZIP, body, BODY_BYTES_MAX, ratio_max=BODY_BYTES_MAX)
    except BatchInvalid as error:
        raise Refused(mq.MESSAGE_CORRUPTED, f"the body cannot be read: {error}", "send it uncompressed") from None


def to_message(
    topic: mq.Name, key: bytes | None, value: bytes, headers: RecordHeaders, stored_ms: int, place: str
) -> mq.Message:
    """Convert any record. If it has no message id, it gets one from `place`, which is unique to the record."""
    texts = [(name, _text(data or b"")) for name, data in plain_headers(headers)]
    fields = dict(texts)
    envelope = mq.Envelope(
        id=fields.get(ID) or _digest(place.encode()),
        tag=fields.get(TAG) or None,
        keys=[text for name, text in texts if name == KEY],
        group=_text(key) if key else None,
        kind=mq.TRANSACTION
        if TRANSACTIONAL in fields
        else mq.DELAY
        if DUE in fields
        else mq.FIFO
        if key
        else mq.NORMAL,
        # Not CRC-32, which Python's client pads with zeros and Java's does not.
        digest=mq.Envelope.Digest(algorithm=mq.Envelope.MD5, hex=_digest(value)),
        encoding=mq.Envelope.IDENTITY,
        born_at=_time(fields.get(BORN, "")) or from_ms(stored_ms),
        born_host=fields.get(HOST, ""),
        stored_at=from_ms(stored_ms),
        due_at=_time(fields.get(DUE, "")),
        trace=fields.get(TRACE),
    )
    properties = {name: text for name, text in fields.items() if _is_property(name)}
    return mq.Message(topic=topic, properties=properties, envelope=envelope, body=value)


def _text(data: bytes) -> str:
    return data.decode(errors="backslashreplace")


def _time(text: str) -> mq.Time | None:
    return from_ms(int(text)) if _is_number(text) else None


def _digest(data: bytes) -> str:
    return md5(data, usedforsecurity=False).hexdigest().upper()
