"""Sends a chord's body (the task that gets the results of a group) when those results are too large for a message.

The arguments go to the result topic in pieces, and the message holds only a reference to them. This is registered with
kombu as a compression method: `_store` "compresses" the data to a reference, and `_load` reverses that.

A reference is b"<number of pieces> <key>", or b"0 <data>" for data that is small enough to stay in the message.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, cast
from uuid import uuid4

from kombu import compression, serialization
from kombu.utils.encoding import ensure_bytes

from celery import current_app
from celery.exceptions import ChordError
from quorumlog.celery.store import through_outages
from quorumlog.errors import Retriable

_CONTENT_TYPE = "application/x-quorumlog-reference"
_INLINE_BYTES_MAX = 12 << 20
"""Leaves room in a message of 16 MiB for the rest of the signature."""
_PIECE_BYTES = 512 << 10

_sender: ContextVar[Any] = ContextVar("sender", default=current_app)
"""The app whose backend `_store` writes to. kombu passes a compression method nothing but the data."""


@contextmanager
def options_for(backend: Any, results: list[Any]) -> Iterator[dict[str, str]]:
    """Yield the options of `apply_async` for a body with these results."""
    _content_type, _encoding, serialized = serialization.dumps(results, backend.serializer)
    size_bytes = len(serialized)
    token = _sender.set(backend.app)
    try:
        yield {"compression": _CONTENT_TYPE} if size_bytes > _INLINE_BYTES_MAX else {}
    finally:
        _sender.reset(token)


def _store(data: bytes) -> bytes:
    # If the body is itself a chord, Celery copies the compression option to its members. Small messages stay inline.
    if len(data) <= _PIECE_BYTES:
        return b"0 " + data
    backend = _sender.get().backend
    starts = range(0, len(data), _PIECE_BYTES)
    key: bytes = backend.get_key_for_chord(uuid4().hex)
    for number, start in enumerate(starts):
        write = partial(backend.store.write, b"%b/%d" % (key, number), data[start : start + _PIECE_BYTES])
        through_outages("store the arguments of a chord's body", write, outage=Retriable)
    return b"%d %b" % (len(starts), key)


def _load(reference: bytes | str) -> bytes:
    count, _, rest = cast("bytes", ensure_bytes(reference)).partition(b" ")  # py-amqp decodes a body that is text
    if count == b"0":
        return rest
    read = partial(current_app.backend.store.read, [b"%b/%d" % (rest, number) for number in range(int(count))])
    records = through_outages("read the arguments of a chord's body", read, outage=Retriable)
    if None in records:
        raise ChordError("the arguments of this chord's body have expired: raise result_expires")
    return b"".join(cast("bytes", record.value) for record in records)


compression.register(_store, _load, _CONTENT_TYPE)
