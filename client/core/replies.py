"""The reply address in a request, and the future of a reply."""

import re
from collections.abc import Generator
from typing import Any

from quorumlog.core.producer.batch import Headers
from quorumlog.core.producer.rows import row_of
from quorumlog.core.producer.send_plan import HeadersLike
from quorumlog.errors import InvalidRequest, RecordTooLarge
from quorumlog.futures import WaitableCompletion
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.queue_headers import DEAD_QUEUE, DEAD_REASON
from quorumlog.proto.replies import REPLY_QUEUE, REPLY_TO, reply_too_large
from quorumlog.util.durations import Timeout

# A reply address is NODE_ID.INBOX_ID.REQUEST_ID. It holds no host name, so a record cannot make a worker connect
# outside its cluster.
_ADDRESS = re.compile(rb"(\d{1,10})\.([0-9a-f]{32})\.(\d{1,19})")


def reply_header(node_id: int, inbox_id: bytes, request_id: int) -> tuple[str, bytes]:
    """Return the header that makes a record a request."""
    return REPLY_TO, f"{node_id}.{inbox_id.hex()}.{request_id}".encode()


def is_request(headers: Headers, queue: str) -> bool:
    """Whether a caller awaits this queue's reply. False for a dead letter, although it keeps its reply address."""
    named = dict(headers)
    is_asked = named.get(REPLY_QUEUE) in (None, queue.encode())
    return is_asked and DEAD_REASON not in named and _ADDRESS.fullmatch(named.get(REPLY_TO) or b"") is not None


def check_asked(request: Headers, queue: str) -> None:
    """Raise InvalidRequest if the request is for another queue. The dead letter of the asked one may be answered."""
    named = dict(request)
    if (asked := named.get(REPLY_QUEUE)) is not None and asked not in (queue.encode(), named.get(DEAD_QUEUE)):
        raise InvalidRequest(
            f"the request asks queue {asked.decode(errors='replace')}, so queue {queue} cannot answer it",
            hint=f"send no reply here, or let the caller ask {queue}",
        )


def reply_to(request: Headers, value: bytes | str | None, headers: HeadersLike | None) -> tuple[int, pb.ReplyRequest]:
    """Return the node to send a reply to, and the reply. Raises InvalidRequest or RecordTooLarge."""
    if (match := _ADDRESS.fullmatch(dict(request).get(REPLY_TO) or b"")) is None:
        raise InvalidRequest(f"the message has no valid {REPLY_TO} header", hint="send it with client.request()")
    row = row_of(value, None, headers)
    if error := reply_too_large(row):
        raise RecordTooLarge(error.message, hint=error.hint)
    return int(match[1]), pb.ReplyRequest(
        inbox_id=bytes.fromhex(match[2].decode()), request_id=int(match[3]), record=row
    )


class ReplyFuture(WaitableCompletion):
    """Done when sending a reply has succeeded or failed. Use `result(timeout)` in threads, `await` in asyncio."""

    __slots__ = ("_delivered",)

    def _complete(self, delivered: bool) -> None:
        self._delivered = delivered
        self.finish()
        self.call_back()

    def result(self, timeout: Timeout = None) -> bool:
        """Wait, and return False if the requester could not be reached."""
        self.wait(timeout, "sending a reply")
        return self._delivered

    def exception(self, timeout: Timeout = None) -> None:
        """Wait as `result` does. There is never an error, but code for any futures asks."""
        self.result(timeout)

    def __await__(self) -> Generator[Any, None, bool]:
        yield from self.wait_async().__await__()
        return self._delivered
