"""How ZeroMQ's multipart messages map to records, requests and replies."""

from quorumlog import Job, Record
from quorumlog.errors import Outcome, QuorumlogError

FRAME_HEADER = "zmq-frame"

Frames = list[bytes]


def to_record(frames: Frames) -> tuple[bytes | None, list[tuple[str, bytes]], bytes]:
    """Return key, headers and value. The key comes first, because SUB sockets filter by the first frame."""
    return frames[0] if len(frames) > 1 else None, [(FRAME_HEADER, frame) for frame in frames[1:-1]], frames[-1]


def from_record(record: Record | Job) -> Frames:
    """The inverse of `to_record`."""
    middle = [value or b"" for name, value in record.headers if name == FRAME_HEADER]
    return [*([] if record.key is None else [record.key]), *middle, record.value or b""]


def split_request(frames: Frames) -> tuple[Frames, Frames]:
    """Return the reply envelope and the body of what a ROUTER received. A DEALER may omit the empty delimiter."""
    end = frames.index(b"") + 1 if b"" in frames[:-1] else 1
    return frames[:end], frames[end:]


def error_reply(error: QuorumlogError) -> bytes:
    """ERROR if the request certainly had no effect, else UNKNOWN. One frame, so that a plain `recv` reads it."""
    return f"{'UNKNOWN' if error.outcome is Outcome.UNKNOWN else 'ERROR'} {error}".encode()


def status_of(reply: bytes) -> str:
    """The first word of one of the bridge's replies, such as OK or ERROR."""
    return reply.partition(b" ")[0].decode()
