"""The files of RocksDB's write-ahead log, read without RocksDB: whether each batch follows the one before.

    block      32 KiB; up to 6 bytes at its end are left out
    fragment   CRC-32C u32 (masked), length u16, kind u8; then a batch or a part of one, never across blocks
    batch      sequence number of its first change u64, number of changes u32; then the changes

Numbers are little-endian. RocksDB itself misses nothing where a file is gone or ends early, nor where zeros follow the
end of a batch, as in a page that a power cut left as the last sync wrote it: it goes on with the next block. Damage
within a batch is met by RocksDB, and by nobody here.

Garbage collection bypasses the log, but uses up sequence numbers. The next batch then begins with a put of FOLLOWS_KEY.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from struct import Struct
from typing import Final, NamedTuple

_BLOCK_BYTES: Final = 32 << 10
_FRAGMENT: Final = Struct("<IHB")
_BATCH: Final = Struct("<QI")
_UNWRITTEN, _WHOLE, _FIRST, _MIDDLE, _LAST = range(5)

FOLLOWS_KEY: Final = b"follows"
"""In the default column family: the sequence number of the last logged change before this batch, u64 big-endian."""
_FOLLOWS_PUT: Final = bytes([1, len(FOLLOWS_KEY), *FOLLOWS_KEY, 8])
_HEADER_BYTES: Final = _BATCH.size + len(_FOLLOWS_PUT) + 8


class Gap(NamedTuple):
    """Where the log ceases to be a prefix of what was written: in the file of this `position`, after `size_bytes`."""

    position: int
    size_bytes: int


def find_gap(files: Iterable[bytes], reached: int | None) -> Gap | None:
    """Return the first gap in the files of a log, oldest first; None without one.

    Args:
        files: the content of each.
        reached: the sequence number that has to follow what is in tables; None where that is not known.
    """
    for position, data in enumerate(files):
        size_bytes = 0
        for first, following, end in _batches(data):
            if reached is not None and first > reached:
                return Gap(position, size_bytes)
            reached, size_bytes = following, end
    return None


def follow(files: Iterable[bytes], reached: int) -> int:
    """The sequence number that follows what the log has before its first gap; the arguments as of `find_gap`."""
    for data in files:
        for first, following, _ in _batches(data):
            if first > reached:
                return reached
            reached = max(reached, following)
    return reached


def _batches(data: bytes) -> Iterator[tuple[int, int, int]]:
    """Of each whole batch the sequence numbers of its first change and of the one to follow its last, and where it ends
    in the file.
    """
    at, header = 0, None
    while at + _FRAGMENT.size <= len(data):
        left = _BLOCK_BYTES - at % _BLOCK_BYTES
        if left < _FRAGMENT.size:
            at += left
            continue
        _, length, kind = _FRAGMENT.unpack_from(data, at)
        if kind == _UNWRITTEN:
            at, header = at + left, None
            continue
        at += _FRAGMENT.size + length
        if at > len(data):
            return
        if kind in (_WHOLE, _FIRST):
            header = b""
        if header is None:
            continue  # the rest of a batch whose beginning is gone
        if len(header) < _HEADER_BYTES:
            header += data[at - length : at][: _HEADER_BYTES - len(header)]
        if kind in (_WHOLE, _LAST):
            if len(header) >= _BATCH.size:
                sequence, count = _BATCH.unpack_from(header)
                skips = header.startswith(_FOLLOWS_PUT, _BATCH.size)
                yield int.from_bytes(header[-8:], "big") + 1 if skips else sequence, sequence + count, at
            header = None
