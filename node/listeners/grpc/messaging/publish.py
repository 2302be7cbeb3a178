"""The `Publish` call."""

from __future__ import annotations

import grpc

from quorumlog.node.listeners.grpc.service import ClientService
from quorumlog.node.net.grpc_errors import Context


class PublishCall(ClientService):
    """The `Publish` half of `MessagingService`."""

    async def Publish(self, request: object, context: Context) -> None:  # noqa: N802 # the name in the contract
        """Not served yet."""
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "this node does not serve Publish")
