"""Single records that are sent outside a producer's batches."""

from quorumlog.core.producer.send_plan import HeadersLike, check_record, headers_of
from quorumlog.proto import client_pb2 as pb


def row_of(value: bytes | str | None, key: bytes | str | None, headers: HeadersLike | None) -> pb.Record:
    """Return the record as a protobuf message. Raises InvalidRequest."""
    value, key = check_record(value, key)
    pairs = [pb.Header(name=name, value=content) for name, content in headers_of(headers or ())]
    return pb.Record(value=value, key=key, headers=pairs)
