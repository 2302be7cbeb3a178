"""The largest record timestamp of a stored entry, read without opening its batch."""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct
from typing import Final

from quorumlog.node.storage.log.entry import HEADER_BYTES, EntryHeader
from quorumlog.proto.batch import APPEND_TIME
from quorumlog.raft.types import EntryKind

MaxTimestamp = Callable[[EntryHeader, bytes], int]
"""(header, stored entry) -> largest timestamp of its records, Unix milliseconds; asked for entries with records only.
"""

_FLAGS_AND_MAX_TIMESTAMP: Final = Struct(">xxH17xq")
"""The position of both fields in the packed batch header; a test checks it against the codec.

Unpacking the batch would copy its payload.
"""


def max_timestamp_of(header: EntryHeader, data: bytes) -> int:
    """Largest timestamp of the records in the stored entry `data`, Unix milliseconds.

    With the APPEND_TIME flag, or for an entry of unknown kind, that is the leader's append time.
    """
    if header.kind is EntryKind.UNKNOWN:
        return header.append_time_ms
    flags, max_timestamp_ms = _FLAGS_AND_MAX_TIMESTAMP.unpack_from(data, HEADER_BYTES)
    return header.append_time_ms if flags & APPEND_TIME else int(max_timestamp_ms)
