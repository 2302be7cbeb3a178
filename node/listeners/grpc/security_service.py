"""Users and ACLs on gRPC."""

# ruff: noqa: N802 # the methods have the names of the contract

from __future__ import annotations

from quorumlog.node.api.security import SecurityApi
from quorumlog.node.listeners.grpc.service import ClientService
from quorumlog.node.net.grpc_errors import Context
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.client_pb2_grpc import SecurityServicer


class SecurityService(ClientService, SecurityServicer):
    """Users and ACLs."""

    async def WhoAmI(self, request: pb.WhoAmIRequest, context: Context) -> pb.WhoAmIResponse:
        """The caller's name."""
        return await self.unary(request, context, SecurityApi(self.api).who_am_i)

    async def DescribeSecurity(
        self, request: pb.DescribeSecurityRequest, context: Context
    ) -> pb.DescribeSecurityResponse:
        """All users and ACLs."""
        return await self.unary(request, context, SecurityApi(self.api).describe)

    async def AlterSecurity(self, request: pb.AlterSecurityRequest, context: Context) -> pb.AlterSecurityResponse:
        """Change them."""
        return await self.unary(request, context, SecurityApi(self.api).alter)
