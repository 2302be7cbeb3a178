"""Items are counted as protobuf would parse them."""

from contextlib import suppress

import pytest
from google.protobuf.message import DecodeError
from hypothesis import example, given
from hypothesis import strategies as st

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.items import count_items


def test_lists_count_at_any_depth_and_payloads_do_not() -> None:
    rows = pb.PartitionBatch(rows=pb.Rows(records=[pb.Record(headers=[pb.Header()] * 3)] * 2))
    request = pb.ProduceRequest(batches=[rows, pb.PartitionBatch(batch=pb.RecordBatch(payload=b"\x12\0" * 1000))])
    assert count_items(request.DESCRIPTOR, request.SerializeToString(), 100) == 2 + 2 + 6


@pytest.mark.parametrize("field", [b"\x12\0", b"\x92\x80\0\x80\0", b"\x08\x01"], ids=["item", "padded", "no list"])
def test_counting_stops_beyond_the_limit(field: bytes) -> None:
    assert count_items(pb.ProduceRequest.DESCRIPTOR, field * 10_000, 100) == 101


def test_packed_numbers_count_by_their_bytes() -> None:
    assert count_items(pb.Columns.DESCRIPTOR, pb.Columns(timestamp_deltas_ms=[1] * 800).SerializeToString(), 500) == 100


@pytest.mark.parametrize(
    ("data", "why"), [(b"\x12\x05", "truncated"), (b"\x80" * 20, "not terminated"), (b"\x0b", "wire type 3")]
)
def test_what_cannot_be_followed_is_refused(data: bytes, why: str) -> None:
    with pytest.raises(ValueError, match=why):
        count_items(pb.ProduceRequest.DESCRIPTOR, data, 100)


@given(st.lists(st.sampled_from([b"\x0a\0", b"\x12\0", b"\x32\x02", b"\x32\0"]) | st.binary(max_size=2)).map(b"".join))
@example(b"\x32\x02\x12\0")
def test_nothing_parses_into_more_than_was_counted(data: bytes) -> None:
    with suppress(ValueError, DecodeError):
        counted, parsed = count_items(pb.Columns.DESCRIPTOR, data, len(data)), pb.Columns.FromString(data)
        assert counted >= len(parsed.values) + len(parsed.keys) + sum(1 + len(one.headers) for one in parsed.headers)
