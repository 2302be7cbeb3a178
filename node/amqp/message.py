"""An AMQP message, and its form as a record."""

from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

from quorumlog.common.amqp.arguments import TTL_MS_MAX
from quorumlog.node.amqp.errors import refused
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import (
    Malformed,
    Table,
    decode_properties,
    decode_value,
    encode_properties,
    encode_table,
    short_string,
    split_table,
    to_bytes,
    to_text,
)
from quorumlog.proto.amqp_headers import BCC, ENVELOPE, KEY, REPUBLISHED, WRAPPED, record_key, split_envelope
from quorumlog.proto.queue_headers import DEAD_PREFIX, PRIORITY, TAG, TTL

KEYS_BYTES_MAX: Final = 16 << 10
"""The limit on the total size of a message's routing keys."""
BODY_BYTES_MAX: Final = 16 << 20
LARGE_BODY_BYTES: Final = BODY_BYTES_MAX - (512 << 10)
"""A larger body may pass the highest `max.message.bytes` once its headers are added."""
DELAY_MS_MAX: Final = 2**32 - 1
_TEXT_PROPERTIES: Final = ("content-type", "content-encoding", "message-id", "correlation-id", "reply-to")


@dataclass(slots=True)
class AmqpMessage:
    """`encoded` holds the properties as they are on the wire, and `properties` the same by name."""

    exchange: bytes
    routing_key: bytes
    encoded: bytes
    properties: dict[str, bytes]
    body: bytes
    bcc: bytes = b""
    """The keys of the BCC header, which consumers do not see, as short strings."""
    republished: bool = False
    """Whether its `x-death` header comes from a client."""
    plain_headers: list[pb.Header] | None = field(default=None, compare=False)
    """The record's headers, if another protocol wrote it."""
    routed_by_properties: bool = field(default=False, compare=False)
    """Set by routing: a message with the same keys but other properties could go elsewhere."""

    def header(self, name: str) -> object:
        """One entry of the header table, or None."""
        table = self.properties.get("headers", b"")
        return decode_value(split_table(table).get(name, b"V")) if name.encode() in table else None

    def set_property(self, name: str, value: bytes | None) -> None:
        """Set or remove a property."""
        self.properties.pop(name, None)
        if value is not None:
            self.properties[name] = value
        self.encoded = encode_properties(self.properties)

    def change_headers(self, added: Table, removed: str | None = None) -> None:
        """Edit the header table. The other entries keep their types."""
        table = {**split_table(self.properties.get("headers", b"")), **added}
        self.set_property("headers", encode_table({name: value for name, value in table.items() if name != removed}))

    def accept_from(self, principal: str | None, keys: list[bytes]) -> None:
        """Check a message that a client publishes with these routing keys, and prepare it. Raises AmqpError."""
        properties = self.properties
        expiration = properties.get("expiration")
        if expiration is not None and not (expiration.isdigit() and int(expiration) <= TTL_MS_MAX):
            raise refused(f"invalid expiration {to_text(expiration)!r:.60}: give 0 to {TTL_MS_MAX} milliseconds")
        if "user-id" in properties and (user := to_text(properties["user-id"])) != principal:
            raise refused(f"user_id property set to {user!r:.60} but authenticated user was {principal!r}")
        if len(keys) > 1:
            if len(b".".join(keys)) > KEYS_BYTES_MAX:
                raise refused(f"the routing keys in CC and BCC have more than {KEYS_BYTES_MAX} bytes")
            self.hide_bcc()
        self.republished = b"\7x-death" in self.encoded

    def delay_ms(self) -> int:
        """What its `x-delay` header asks of a delayed exchange; 0 for anything but a number in range."""
        delay = self.header("x-delay")
        if isinstance(delay, str | bytes) and len(delay) <= 20 and delay.isascii() and delay.isdigit():
            delay = int(delay)
        if isinstance(delay, bool) or not isinstance(delay, int | float):
            return 0
        return int(delay) if 1 <= delay <= DELAY_MS_MAX else 0

    def hashed_value(self, arguments: Table) -> bytes:
        """What a consistent-hash exchange with these arguments routes it by."""
        if isinstance(name := arguments.get("hash-property"), str):
            return self.properties.get(name.replace("_", "-"), b"")
        if isinstance(name := arguments.get("hash-header"), str):
            value = self.header(name)  # clients differ in the types that they give one value
            return value if isinstance(value, bytes) else to_bytes(str(value))
        return self.routing_key

    def hide_bcc(self) -> None:
        """Move the BCC header to `bcc`. A longer key than a short string is not a routing key."""
        self.bcc = b"".join(short_string(key) for key in self._keys_in("BCC") if len(key) <= 255)
        self.change_headers({}, removed="BCC")

    def routing_keys(self, *, blind: bool = True) -> list[bytes]:
        """The routing key, those in CC, and with `blind` those in BCC."""
        keys = [self.routing_key]
        if b"CCA" in self.properties.get("headers", b""):  # the name, and the type code of an array
            keys += self._keys_in("CC") + (self._keys_in("BCC") if blind else [])
        at = 0
        while blind and at < len(self.bcc):
            start = at + 1
            at = at + 1 + self.bcc[at]
            keys.append(self.bcc[start:at])
        return keys

    def _keys_in(self, header: str) -> list[bytes]:
        keys = self.header(header)
        return [to_bytes(key) for key in keys if isinstance(key, str)] if isinstance(keys, list) else []

    def to_record(self) -> pb.Record:
        """The record that stores it."""
        record = pb.Record(value=self.body)
        properties = self.properties
        add = record.headers.add
        add(name=ENVELOPE, value=short_string(self.exchange) + short_string(self.routing_key) + self.encoded)
        if priority := properties.get("priority", b"\0")[0]:
            add(name=PRIORITY, value=b"%d" % priority)
        if "expiration" in properties:
            add(name=TTL, value=properties["expiration"].lstrip(b"0") or b"0")
        if b"ql-" in self.encoded:
            if (key := record_key(self.header(KEY))) is not None:
                record.key = key
            if isinstance(tag := self.header(TAG), str):
                add(name=TAG, value=to_bytes(tag))
        if self.bcc:
            add(name=BCC, value=self.bcc)
        if self.republished:
            add(name=REPUBLISHED)
        return record


class SharedMessage:
    """A record on its way to any number of consumers on this node, which is decoded and framed once for all."""

    def __init__(self, record: pb.Record) -> None:
        self.record = record
        self.size_bytes = record.ByteSize()
        self.content_frames: dict[tuple[int, int], list[bytes]] = {}
        """By channel number and frame_max."""

    @cached_property
    def message(self) -> AmqpMessage | None:
        """None for a record of another protocol, whose routing key may depend on its queue."""
        message = from_record(self.record, b"")
        return message if message.plain_headers is None else None


def from_record(record: pb.Record, queue_name: bytes) -> AmqpMessage:
    """The stored message. A record of another protocol appears as sent through the default exchange."""
    headers = record.headers[:]
    if headers and (first := headers[0]).name == ENVELOPE:
        try:
            exchange, routing_key, encoded = split_envelope(first.value)
            message = AmqpMessage(exchange, routing_key, encoded, decode_properties(encoded), record.value)
        except Malformed:
            return _from_plain_record(record, headers, queue_name)
        return message if len(headers) == 1 else _with_record_headers(message, record, headers[1:])
    return _from_plain_record(record, headers, queue_name)


def _with_record_headers(message: AmqpMessage, record: pb.Record, headers: list[pb.Header]) -> AmqpMessage:
    if headers[0].name == WRAPPED:
        plain = _from_plain_record(record, headers[1:], message.routing_key)
        plain.exchange = message.exchange
        plain.change_headers({**split_table(message.properties.get("headers", b""))})
        return plain
    for header in headers:
        if header.name == BCC:
            message.bcc = header.value[:KEYS_BYTES_MAX]
        message.republished |= header.name == REPUBLISHED
    if headers[-1].name.startswith(DEAD_PREFIX):
        message.change_headers(_table_of([header for header in headers if header.name.startswith(DEAD_PREFIX)]))
    return message


def _from_plain_record(record: pb.Record, headers: list[pb.Header], queue_name: bytes) -> AmqpMessage:
    properties = {"delivery-mode": b"\2"}
    others = []
    for header in headers:
        name = header.name
        value = header.value
        if name in _TEXT_PROPERTIES and len(value) <= 255 and isinstance(_field(value), str):
            properties[name] = value
        elif name == PRIORITY and len(value) <= 3 and value.isdigit():
            properties["priority"] = min(int(value), 255).to_bytes()
        else:
            others.append(header)
    if record.HasField("key"):
        others.append(pb.Header(name=KEY, value=record.key))
    if others:
        properties["headers"] = encode_table(_table_of(others))
    return AmqpMessage(b"", queue_name, encode_properties(properties), properties, record.value, plain_headers=headers)


def _table_of(headers: list[pb.Header]) -> Table:
    fitting = (header for header in headers if len(header.name.encode()) <= 255)
    return {header.name: _field(header.value) if header.HasField("value") else None for header in fitting}


def _field(value: bytes) -> str | bytes:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value
