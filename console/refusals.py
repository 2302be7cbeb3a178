"""Tells the node of the requests that the console and the management API refuse."""

import json
import socket
from contextlib import suppress
from functools import cache
from http import HTTPStatus
from typing import Final

from starlette.requests import Request

from quorumlog.console.errors import status_of
from quorumlog.console.visitors import VISITOR
from quorumlog.errors import AuthenticationFailed, DeliveryFailed, QuorumlogError
from quorumlog.node.console.options import RefusalReport

TEXT_CHARACTERS_MAX: Final = 256


def report_error(request: Request, error: QuorumlogError) -> None:
    """Report the error that a request is answered with. `request.state` has its `api` and `user`, once known."""
    if isinstance(error, DeliveryFailed):
        error = error.batches[0].error
    status = HTTPStatus(status_of(error))
    visitor = VISITOR.get()
    own_failure = status >= HTTPStatus.INTERNAL_SERVER_ERROR and error.code in ("CLIENT", "INTERNAL")
    # The node counts the logins that it refuses, because only it knows whether the user exists.
    if visitor is None or own_failure or isinstance(error, AuthenticationFailed):
        return
    api = getattr(request.state, "api", "request")
    user = getattr(request.state, "user", None) or ""
    reason = status.name if error.code == "CLIENT" else error.code
    agent = request.headers.get("user-agent", "")
    report(RefusalReport(visitor.listener, visitor.host, api, reason, error.message, user, agent))


def report(refusal: RefusalReport) -> None:
    """Never waits: if the node is too busy to read, the report is dropped."""
    line = json.dumps([text[:TEXT_CHARACTERS_MAX] for text in refusal]) + "\n"
    with suppress(OSError):
        _node().send(line.encode(), socket.MSG_DONTWAIT)


@cache
def _node() -> socket.socket:
    """Standard input is one end of the launcher's socket pair."""
    return socket.fromfd(0, socket.AF_UNIX, socket.SOCK_STREAM)
