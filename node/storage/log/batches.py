"""The record batch that a stored entry holds."""

from struct import Struct
from typing import Final

from quorumlog.node.storage.log.entry import HEADER_BYTES, decode_header, why_unknown
from quorumlog.proto import client_pb2
from quorumlog.proto.batch import MakeBatch, to_wire
from quorumlog.proto.invalid import BatchInvalid
from quorumlog.raft.types import Entry, EntryKind

read_records_summary: Final = Struct(">28xqIq12x xBH25xq").unpack_from
"""Reads (base offset, count, append time, batch format, batch flags, producer id) from the bytes of a RECORDS entry.
The entry's checksums must have been verified already.
"""


def entry_to_wire(entry: Entry, make: MakeBatch = client_pb2.RecordBatch) -> client_pb2.RecordBatch:
    """Return the record batch in an entry. Raises BatchInvalid if the entry is in the format of a later release."""
    header = decode_header(entry.data)
    if header.kind is EntryKind.UNKNOWN:
        raise BatchInvalid(client_pb2.UNSUPPORTED_VERSION, why_unknown(entry.data))
    return to_wire(
        memoryview(entry.data)[HEADER_BYTES:],
        base_offset=header.base_offset,
        leader_epoch=header.term,
        append_time_ms=header.append_time_ms,
        crc=header.batch_crc,
        make=make,
    )
