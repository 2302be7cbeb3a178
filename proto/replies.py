"""What clients and nodes agree on for request/reply."""

from typing import Final

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error

REPLY_TO: Final = "ql-reply-to"
REPLY_QUEUE: Final = "ql-reply-queue"
"""In a request: the only queue whose workers answer it. Without it, any does."""
ACCEPTS_ERROR: Final = "ql-accepts-error"
"""In a request: its sender knows REPLY_ERROR. Any other would take such a reply for a result."""
REPLY_ERROR: Final = "ql-reply-error"
"""In a reply: why the request was rejected."""
REPLY_BYTES_MAX: Final = 3 << 20
"""Below the default message limit of gRPC clients."""


def reply_too_large(record: pb.Record) -> pb.Error | None:
    """Return the error for a reply over the limit."""
    if (size_bytes := record.ByteSize()) <= REPLY_BYTES_MAX:
        return None
    message = f"a reply of {size_bytes} bytes; {REPLY_BYTES_MAX} are allowed"
    return make_error(pb.RECORD_TOO_LARGE, message, hint="store the result elsewhere, and reply with its location")
