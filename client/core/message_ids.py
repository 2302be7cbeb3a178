"""The header `ql-id`, by which the inbox knows a repeat. A message that inherits another's gets one of its own.

The new id is a hash of the old one, the new message, and how many equal messages came before it. So a retried handler
gives its messages the same ids in any order, and two different messages never share one.
"""

import re
from collections import Counter
from contextvars import ContextVar
from hashlib import blake2b
from threading import Lock

from quorumlog.core.handlers import HANDLED

ID_HEADER = "ql-id"
_GENERATED_ID = re.compile(rb"[0-9a-f]{32}")
_REMEMBERED_MAX = 1024

_Pairs = tuple[tuple[str, bytes | None], ...]


class ReceivedId(bytes):
    """The id of one delivery of a message."""

    def __init__(self, _: bytes) -> None:
        self.forwards: Counter[bytes] = Counter()
        """How often it was passed on, by the hash of the new message."""


class ForwardedHeaders(tuple[tuple[str, bytes | None], ...]):
    """Checked headers that hold the id of a received message."""

    source: ReceivedId

    def for_message(self, topic: str, value: bytes | None, key: bytes | None) -> _Pairs:
        """Return the headers with the new message's own id."""
        digest = blake2b(digest_size=16)
        for part in self.source, topic.encode(), key, value:
            digest.update(b"-" if part is None else b"%d:" % len(part))
            digest.update(part or b"")
        message = digest.digest()
        with _lock:
            self.source.forwards[message] += 1
            digest.update(b"%d" % self.source.forwards[message])
        return (*without_id(self), (ID_HEADER, digest.hexdigest().encode()))


class RecordSource:
    """Stands for a consumer in the context of each thread or task that reads from it."""

    is_open = True


READING: ContextVar[RecordSource | None] = ContextVar("quorumlog.reading", default=None)

_lock = Lock()
_of_records: dict[tuple[int, int], tuple[ReceivedId, object]] = {}
"""The latest ids that came from consumers' records, by the identity of their bytes and of the running `run` call.

Each value also refers to those two, so that their identities are not used again.
"""


def received_id(value: object) -> ReceivedId | None:
    """Return the value of a header `ql-id` if it comes from a received message, or None if the program has chosen it.

    A job marks its id. A record does not, which would slow down every fetch. So bytes count as a record's id where
    the program reads or handles messages, and anywhere if they have the form of our own ids.
    """
    if isinstance(value, ReceivedId):
        return value
    if type(value) is not bytes or not value:
        return None
    handled = HANDLED.get()
    reading = READING.get()
    is_reader = handled is not None or (reading is not None and reading.is_open)
    if not is_reader and not _GENERATED_ID.fullmatch(value):
        return None
    with _lock:
        source, _ = _of_records.setdefault((id(value), id(handled)), (ReceivedId(value), (value, handled)))
        if len(_of_records) > _REMEMBERED_MAX:
            del _of_records[next(iter(_of_records))]
    return source


def without_id(headers: _Pairs) -> _Pairs:
    """Return the other headers."""
    return tuple(pair for pair in headers if pair[0] != ID_HEADER)


def keeping_id(headers: _Pairs) -> tuple[tuple[str, bytes | str | None], ...]:
    """Return headers whose id `send` leaves as it is, for a copy of the same message."""
    return tuple(
        (name, value.decode() if name == ID_HEADER and value and value.isascii() else value) for name, value in headers
    )
