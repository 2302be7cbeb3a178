"""Batches are merged into full lists, and nothing is lost on the way."""

import contextlib
import gzip
import itertools
import random
from unittest.mock import Mock

import pytest

from quorumlog import JSON
from quorumlog.core.consumer.chunk import LIST_BYTES
from quorumlog.core.consumer.cursor import Cursor
from quorumlog.core.consumer.decoding import Deserializer
from quorumlog.errors import BatchCorrupt, DecodeFailed
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import CONTROL, encode_columns, header_for, seal
from quorumlog.records import Offset
from tests.client.reading import ID, TP, batch
from tests.client.signals import signal_at

codecs = pytest.mark.parametrize("codec", [None, JSON])
ways = pytest.mark.parametrize("way", ["next_list", "next_values"])


def chunk_of(batches, codec=None, on_error="raise", start=0):
    chunk = Deserializer(codec, None, on_error).chunk(Cursor(TP, ID, Offset(start), "earliest"))
    chunk.batches.extend(batches)
    return chunk


def single(offset, value, compression=pb.NONE):
    payload = encode_columns([value], None, None, [5])
    header = header_for(1, first_timestamp_ms=5, compression=compression)
    sealed = seal(header, gzip.compress(payload) if compression else payload)
    sealed.base_offset = offset
    return sealed


def marker(offset, count=1):
    return pb.RecordBatch(base_offset=offset, last_offset_delta=count - 1, flags=CONTROL)


def numbers(items):
    return [int(getattr(item, "value", item)) for item in items]


@codecs
@ways
def test_lists_are_bounded_in_records_and_bytes(codec, way):
    def lengths(batches):
        return list(map(len, iter(getattr(chunk_of(batches, codec), way), [])))

    assert lengths(batch(n, 7) for n in range(0, 1050, 7)) == [500, 500, 50]
    assert lengths([batch(0, 800), batch(800, 1)]) == [800, 1]
    for compression in pb.NONE, pb.GZIP:
        assert lengths(single(n, b"1".ljust(LIST_BYTES // 2), compression) for n in range(5)) == [2, 2, 1]


@codecs
def test_any_mix_of_reads_gives_full_lists_across_markers_and_ends_at_the_stop(codec):
    for seed in range(60):
        rng = random.Random(seed)
        spans = list(itertools.pairwise(sorted({0, 60, *rng.sample(range(60), 25)})))
        batches = [rng.choice([batch, marker])(first, end - first) for first, end in spans]
        start, stop = rng.randrange(10), rng.choice([60, rng.randrange(10, 60)])
        left = [one.base_offset + n for one in batches for n in range(one.count) if start <= one.base_offset + n < stop]
        chunk = chunk_of(batches, codec, start=start)
        chunk.cursor.stop = stop
        while left:
            count = rng.choice([1, 2, 5, 9, 500])
            if count == 1:
                got = [next(chunk.records())]
            else:
                got = chunk.next_values() if count == 500 else chunk.next_list(count)
            assert numbers(got) == left[:count], seed
            assert chunk.cursor.last_processed is None or chunk.cursor.last_processed.offset < left[0], seed
            chunk.mark_done()
            del left[:count]
        assert chunk.next_list() == []
        assert chunk.cursor.next_offset() == stop, seed


@codecs
@ways
def test_a_damaged_batch_fails_after_the_records_before_it(codec, way):
    batches = [batch(n, 1) for n in range(4)]
    batches[2].payload += b"?"
    chunk = chunk_of(batches, codec)
    assert numbers(getattr(chunk, way)()) == [0, 1]
    with pytest.raises(BatchCorrupt):
        getattr(chunk, way)()
    assert chunk.cursor.next_offset() == 2


@ways
def test_a_record_that_the_codec_rejects_ends_a_list_unless_it_is_skipped(way, caplog):
    batches = list(itertools.starmap(single, enumerate([b"0", b"1", b"{", b"3", b"{"])))
    read = getattr(chunk_of(batches, JSON), way)
    assert numbers(read()) == [0, 1]
    with pytest.raises(DecodeFailed):
        read()

    chunk = chunk_of(batches, JSON, "skip")
    assert numbers(getattr(chunk, way)()) == [0, 1, 3]
    assert chunk.cursor.last_processed is None
    assert getattr(chunk, way)() == []
    assert (chunk.cursor.next_offset(), len(caplog.records)) == (5, 2)


@pytest.mark.slow
@codecs
@ways
def test_a_signal_at_any_moment_loses_and_repeats_nothing(codec, way):
    batches = [batch(0, 2), marker(2), batch(3, 1), batch(4, 1)]
    for moment in itertools.count():
        read, got = getattr(chunk_of(batches, codec), way), []
        handler = Mock(side_effect=KeyboardInterrupt)
        with contextlib.suppress(KeyboardInterrupt), signal_at(moment, handler):
            got = read()
        assert numbers(got + read()) == [0, 1, 3, 4], moment
        if not handler.called:
            break
