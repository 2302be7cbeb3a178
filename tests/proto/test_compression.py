"""Every codec brings back what it was given, and none can be made to use more than the bound."""

import os
import random
import subprocess
import sys
import zlib
from collections.abc import Callable
from contextlib import suppress

import cramjam
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.compression import deflate, inflate
from quorumlog.proto.invalid import BatchInvalid

pytestmark = pytest.mark.processes

CODECS = [pb.NONE, pb.GZIP, pb.SNAPPY, pb.LZ4, pb.ZSTD]
REAL_CODECS = CODECS[1:]
names = pb.Compression.Name

BOMB_BYTES = 80_000_000
BOUND_BYTES = 1 << 20


def bomb(codec: int) -> bytes:
    """A small payload that inflates to BOMB_BYTES."""
    if codec == pb.GZIP:
        packer = zlib.compressobj(9, zlib.DEFLATED, 31)
        return b"".join(packer.compress(bytes(10_000_000)) for _ in range(BOMB_BYTES // 10_000_000)) + packer.flush()
    return deflate(codec, bytes(BOMB_BYTES))


@pytest.mark.parametrize("codec", CODECS, ids=names)
@given(data=st.binary(max_size=5000), repeat=st.integers(1, 40))
def test_round_trip(codec: int, data: bytes, repeat: int) -> None:
    data *= repeat
    assert inflate(codec, deflate(codec, data), len(data), 100_000) == data


@pytest.mark.parametrize("codec", CODECS, ids=names)
def test_the_size_bound_is_exact(codec: int) -> None:
    data = os.urandom(3000) * 3
    packed = deflate(codec, data)
    assert inflate(codec, packed, len(data), 1000) == data
    with pytest.raises(BatchInvalid, match=f"more than the {len(data) - 1} bytes allowed") as refused:
        inflate(codec, packed, len(data) - 1, 1000)
    assert refused.value.code == pb.COMPRESSION_BOMB


@pytest.mark.parametrize("codec", REAL_CODECS, ids=names)
def test_the_ratio_bound_refuses_what_compresses_too_well(codec: int) -> None:
    packed = deflate(codec, bytes(200_000))
    assert inflate(codec, packed, 1 << 20, 200_000 / len(packed) + 1) == bytes(200_000)
    with pytest.raises(BatchInvalid) as refused:
        inflate(codec, packed, 1 << 20, 200_000 / len(packed) - 1)
    assert refused.value.code == pb.COMPRESSION_BOMB


BOMB_PROGRAM = """
import re, sys
from quorumlog.proto.compression import inflate
from quorumlog.proto.invalid import BatchInvalid
def peak_bytes():  # getrusage would count the peak of the parent too
    with open("/proc/self/status") as status:
        return int(re.search(r"VmHWM:\\s*(\\d+)", status.read())[1]) * 1024
codec, bound, payload = int(sys.argv[1]), int(sys.argv[2]), sys.stdin.buffer.read()
before = peak_bytes()
try:
    inflate(codec, payload, bound, 1e9)
except BatchInvalid as error:
    print(peak_bytes() - before, error.code)
"""


@pytest.mark.parametrize("codec", REAL_CODECS, ids=names)
@pytest.mark.slow
def test_a_bomb_is_refused_without_the_memory_it_asks_for(codec: int) -> None:
    payload = bomb(codec)
    assert len(payload) < BOMB_BYTES // 15
    done = subprocess.run(
        [sys.executable, "-c", BOMB_PROGRAM, str(codec), str(BOUND_BYTES)],
        input=payload,
        capture_output=True,
        check=True,
        timeout=60,
    )
    grown_bytes, code = map(int, done.stdout.split())
    assert code == pb.COMPRESSION_BOMB
    # The decoders keep windows and copies of their own; none of it grows with what the bomb asks for.
    assert grown_bytes < 16 * BOUND_BYTES


def test_a_zstd_frame_that_asks_for_a_huge_window_is_refused_unopened() -> None:
    def frame(window_exponent: int) -> bytes:
        return b"\x28\xb5\x2f\xfd\x00" + bytes([(window_exponent - 10) << 3]) + b"\x19\x00\x00abc"

    assert inflate(pb.ZSTD, frame(23), 3, 100) == b"abc"
    with pytest.raises(BatchInvalid, match="a window of 134217728 bytes") as refused:
        inflate(pb.ZSTD, frame(27), 3, 100)
    assert refused.value.code == pb.COMPRESSION_BOMB
    assert refused.value.hint


@pytest.mark.parametrize("codec", REAL_CODECS, ids=names)
@pytest.mark.parametrize("damage", [lambda p: p[:-6], lambda p: b"", lambda p: b"garbage" + p, lambda p: p + b"rest"])
def test_damaged_payloads_are_refused(codec: int, damage: Callable[[bytes], bytes]) -> None:
    packed = deflate(codec, os.urandom(50) * 40)
    with pytest.raises(BatchInvalid) as refused:
        inflate(codec, damage(packed), 1 << 20, 1000)
    assert refused.value.code in (pb.BATCH_INVALID, pb.COMPRESSION_BOMB)
    assert pb.Compression.Name(pb.Compression.ValueType(codec)).lower() in refused.value.message


@pytest.mark.parametrize("codec", REAL_CODECS, ids=names)
@given(data=st.binary(max_size=200))
def test_no_input_raises_anything_else(codec: int, data: bytes) -> None:
    for candidate in (data, deflate(codec, data)[: len(data)], b"\x28\xb5\x2f\xfd" + data, b"\x04\x22\x4d\x18" + data):
        with suppress(BatchInvalid):
            assert len(inflate(codec, candidate, 10_000, 1000)) <= 10_000


def test_zstd_of_other_encoders_is_read() -> None:
    data = os.urandom(1000) * 5
    for level in (1, 3, 11):
        assert inflate(pb.ZSTD, bytes(cramjam.zstd.compress(data, level=level)), 5000, 100) == data
    # A single-segment frame with a content size of one byte and one raw block, drawn by hand from RFC 8878.
    assert inflate(pb.ZSTD, b"\x28\xb5\x2f\xfd\x20\x03\x19\x00\x00abc", 3, 100) == b"abc"


def test_a_single_segment_zstd_frame_may_be_larger_than_the_largest_window():
    """It names no window, so only the bound limits it."""
    blocks = 72
    size_bytes = blocks << 17
    header = b"\x28\xb5\x2f\xfd\xa0" + size_bytes.to_bytes(4, "little")
    frame = header + b"\x02\x00\x10x" * (blocks - 1) + b"\x03\x00\x10x"  # each block repeats a byte for 128 KiB
    assert inflate(pb.ZSTD, frame, size_bytes, 1e9) == b"x" * size_bytes
    with pytest.raises(BatchInvalid) as refused:
        inflate(pb.ZSTD, frame, size_bytes - 1, 1e9)
    assert refused.value.code == pb.COMPRESSION_BOMB


def test_an_unknown_codec_names_the_known_ones() -> None:
    for call in (lambda: inflate(9, b"x", 1, 1), lambda: deflate(9, b"x")):
        with pytest.raises(BatchInvalid, match="compression 9 is not known") as refused:
            call()
        assert refused.value.code == pb.UNSUPPORTED_VERSION
        assert "4 zstd" in refused.value.hint


def test_lz4_frames_have_independent_blocks_and_no_block_checksums():
    data = random.Random(1).randbytes(70_000) + bytes(200_000)
    frame = deflate(pb.LZ4, data)
    assert frame[4] & 0x30 == 0x20, "Kafka's Java or Go clients could not read it"
    assert len(frame) < 75_000
    assert inflate(pb.LZ4, frame, len(data), 1000) == data
