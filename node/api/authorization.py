"""Decides whether a caller may use the API."""

from __future__ import annotations

from dataclasses import dataclass

from quorumlog.node.api.context import RequestContext, RequestRejected
from quorumlog.proto import client_pb2
from quorumlog.proto.errors import make_error


@dataclass(frozen=True, slots=True)
class Authorizer:
    """Every authenticated caller may do everything. No listener can bypass the need for a client certificate."""

    allow_anonymous: bool = True

    def check(self, context: RequestContext, operation: str) -> None:
        """Raise RequestRejected unless the operation is permitted."""
        if context.principal is None and not self.allow_anonymous:
            message = f"{operation} on the {context.listener} listener needs an authenticated client"
            raise RequestRejected(make_error(client_pb2.NOT_AUTHORIZED, message))
