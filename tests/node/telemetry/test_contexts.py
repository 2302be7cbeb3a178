"""A node looks for contexts before it has checked a batch, so a hostile one must cost it little."""

import gzip

from quorumlog.node.telemetry.contexts import HEADERS_MAX, OPENED_SIZE_BYTES_MAX, contexts_in
from quorumlog.proto import client_pb2 as pb

CONTEXT = pb.Header(name="ql.traceparent", value=b"context")


def found_in(value: bytes, *headers: pb.Header) -> list[dict[str, str]]:
    payload = pb.Columns(values=[value], headers=[pb.RecordHeaders(headers=headers)]).SerializeToString()
    return list(contexts_in(pb.RecordBatch(count=1, compression=pb.GZIP, payload=gzip.compress(payload, 1))))


def test_only_the_first_headers_of_a_small_batch_are_looked_at() -> None:
    assert found_in(b"", CONTEXT, *[pb.Header(name="a")] * HEADERS_MAX) == [{"traceparent": "context"}]
    assert found_in(b"", *[pb.Header(name="a")] * HEADERS_MAX, CONTEXT) == []
    assert found_in(bytes(OPENED_SIZE_BYTES_MAX), CONTEXT) == []


def test_bytes_that_are_no_batch_have_no_context() -> None:
    assert list(contexts_in(pb.RecordBatch(payload=b"\xff ql.traceparent"))) == []


def test_a_plain_traceparent_counts_unless_there_is_one_of_ours():
    plain, state = pb.Header(name="traceparent", value=b"plain"), pb.Header(name="tracestate", value=b"a=1")
    assert found_in(b"", plain, state) == [{"traceparent": "plain", "tracestate": "a=1"}]
    assert found_in(b"", CONTEXT, plain) == [{"traceparent": "context"}]
