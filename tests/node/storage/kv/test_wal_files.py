"""Whether the write-ahead log is without a gap is told from its bytes."""

import random
from struct import pack

import pytest

from quorumlog.node.storage.kv.wal_files import find_gap

BLOCK_BYTES = 32768


def wal(*batches: tuple[int, int, int]) -> bytes:
    """A file as RocksDB writes it, with batches of (sequence number, changes, size in bytes)."""
    data = bytearray()
    for sequence, count, size_bytes in batches:
        rest = pack("<QI", sequence, count) + bytes(size_bytes - 12)
        begun = False
        while rest:
            room = BLOCK_BYTES - len(data) % BLOCK_BYTES
            if room <= 7:
                data += bytes(room)
                continue
            part, rest = rest[: room - 7], rest[room - 7 :]
            kind = (3 if begun else 2) if rest else (4 if begun else 1)
            data += pack("<IHB", 0, len(part), kind) + part
            begun = True
    return bytes(data)


SHORT = wal((1, 2, 100), (3, 1, 100), (4, 5, 100))


@pytest.mark.parametrize(
    ("files", "gap"),
    [
        ([], None),
        ([SHORT], None),
        ([SHORT, wal((9, 1, 100))], None),
        ([SHORT, wal((10, 1, 100))], (1, 0)),
        ([SHORT, b"", wal((9, 1, 100)), bytes(5000)], None),
        ([SHORT, wal((9, 1, 100)), wal((11, 1, 100)), wal((12, 1, 100))], (2, 0)),
        ([SHORT, wal((9, 1, 100), (11, 1, 100)), wal((12, 1, 100))], (1, 107)),
        ([SHORT[:-1], wal((9, 1, 100))], (1, 0)),
        ([SHORT[:200] + bytes(1000), wal((9, 1, 100))], (1, 0)),
        ([b"", wal((9, 1, 100))], (1, 0)),
        ([bytes(100_000), wal((9, 1, 100))], (1, 0)),
        ([wal((9, 1, 100))], (0, 0)),
    ],
)
def test_a_gap_is_found_where_a_batch_begins_beyond_the_end_of_those_before(
    files: list[bytes], gap: tuple[int, int] | None
) -> None:
    assert find_gap(files, reached=1) == gap


def test_a_log_may_begin_before_what_is_in_tables_and_anywhere_where_they_do_not_say() -> None:
    assert find_gap([SHORT, wal((9, 1, 100))], reached=6) is None
    assert find_gap([wal((9, 1, 100))], reached=None) is None
    assert find_gap([wal((9, 1, 100)), wal((11, 1, 100))], reached=None) == (1, 0)


def test_zeros_from_the_end_of_a_batch_on_are_a_gap_if_anything_follows() -> None:
    data = bytearray(wal(*((number, 1, 249) for number in range(1, 301))))
    data[10 * 256 : 4096] = bytes(4096 - 10 * 256)
    assert find_gap([bytes(data[:BLOCK_BYTES])], reached=1) is None
    assert find_gap([bytes(data)], reached=1) == (0, 10 * 256)


def test_batches_of_any_size_and_place_are_read() -> None:
    draw = random.Random(1)
    for _ in range(300):
        sequence, batches = 1, []
        for _ in range(draw.randint(1, 8)):
            count, near = draw.randint(1, 9), draw.choice((12, BLOCK_BYTES, 5 * BLOCK_BYTES))
            batches.append((sequence, count, max(12, near + draw.randint(-40, 40))))
            sequence += count
        data, following = wal(*batches), wal((sequence, 1, 12))
        assert find_gap([data, following], reached=1) is None
        assert find_gap([data[: -draw.randint(1, 12)], following], reached=1) == (1, 0), "the last batch is not whole"


def test_bytes_that_are_no_log_at_all_are_no_error() -> None:
    draw = random.Random(2)
    for _ in range(300):
        find_gap([bytes(draw.choices(range(9), k=200)), SHORT, draw.randbytes(200)], reached=1)
