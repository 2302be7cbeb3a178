"""The record header that holds an AMQP message's exchange, routing key and properties, exactly as they came.

Readers of other protocols get plain headers in its place. That is done on reading, so AMQP clients do not pay for it.
"""

import json
from typing import Final

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import NUMERIC_PROPERTIES, Malformed, decode_properties, decode_table, to_bytes
from quorumlog.proto.columns import RecordColumns, RecordHeaders

ENVELOPE: Final = "ql-amqp"
"""Always a record's first header: two short strings, then the property flags and the properties."""
ENVELOPE_BYTES_MAX: Final = 256 << 10
"""Twice the largest header frame, which leaves room for the history of a dead letter."""
KEY: Final = "ql-key"
"""The AMQP header that stands for the record's key."""
BCC: Final = "ql-amqp-bcc"
"""The keys of the BCC header as short strings. They route a dead letter too."""
REPUBLISHED: Final = "ql-amqp-republished"
"""A client has set `x-death`, so that is not this message's history."""
WRAPPED: Final = "ql-amqp-wrapped"
"""Second in the dead letter of a plain record. The envelope holds only its history, and its own headers follow."""
NOTES: Final = (BCC, REPUBLISHED, WRAPPED)
"""Record headers after the envelope that readers do not get."""


def record_key(header: object) -> bytes | None:
    """The key that the value of the header KEY stands for. A whole number, such as a tenant's id, gives its digits."""
    if isinstance(header, bytes):
        return header
    return to_bytes(str(header)) if isinstance(header, str | int) and not isinstance(header, bool) else None


def split_envelope(envelope: bytes) -> tuple[bytes, bytes, bytes]:
    """Exchange, routing key and encoded properties. Any producer can set the header, so this raises Malformed."""
    if len(envelope) > ENVELOPE_BYTES_MAX:
        raise Malformed(f"the header {ENVELOPE} is too large")
    try:
        key_at = 1 + envelope[0]
        end = key_at + 1 + envelope[key_at]
    except IndexError:
        raise Malformed(f"the header {ENVELOPE} is truncated") from None
    return envelope[1:key_at], envelope[key_at + 1 : end], envelope[end:]


def plain_headers(headers: RecordHeaders) -> RecordHeaders:
    """Replace the envelope by the message's headers and properties. Values other than strings become JSON."""
    if not headers or headers[0][0] != ENVELOPE:
        return headers
    try:
        exchange, routing_key, encoded = split_envelope(headers[0][1] or b"")
        properties = decode_properties(encoded)
    except Malformed:
        return headers
    table = decode_table(properties.pop("headers", b""))
    plain = [(to_bytes(name).decode(errors="replace"), _plain(value)) for name, value in table.items() if name != KEY]
    for name, data in properties.items():
        plain.append((name, b"%d" % int.from_bytes(data) if name in NUMERIC_PROPERTIES else data))
    others = [header for header in headers[1:] if header[0] not in NOTES]
    return (*plain, ("amqp-exchange", exchange), ("amqp-routing-key", routing_key), *others)


def _plain(value: object) -> bytes | None:
    if value is None or isinstance(value, bytes):
        return value
    return to_bytes(value if isinstance(value, str) else to_json(value))


def to_json(value: object) -> str:
    """A decoded field value as JSON. Decimals become numbers, and byte arrays hexadecimal strings."""
    return json.dumps(value, default=lambda other: other.hex() if isinstance(other, bytes) else float(other))


def with_plain_headers(records: RecordColumns) -> RecordColumns:
    """Apply `plain_headers` to a batch."""
    return records._replace(headers=list(map(plain_headers, records.headers))) if any(records.headers) else records


def set_plain_headers(row: pb.Record) -> None:
    """Apply `plain_headers` to a row."""
    if row.headers and row.headers[0].name == ENVELOPE:
        pairs = tuple((one.name, one.value if one.HasField("value") else None) for one in row.headers)
        del row.headers[:]
        for name, value in plain_headers(pairs):
            row.headers.add(name=name, value=value)
