"""Transactions on gRPC."""

# ruff: noqa: N802 # the methods have the names of the contract

from __future__ import annotations

from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.transactions import TransactionsApi
from quorumlog.node.listeners.grpc.service import ClientService
from quorumlog.node.net.grpc_errors import Context
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.client_pb2_grpc import TransactionsServicer


class TransactionsService(ClientService, TransactionsServicer):
    """The calls of the transaction coordinator."""

    def __init__(self, api: ClientApi) -> None:
        super().__init__(api)
        self._transactions = TransactionsApi(api)

    async def InitTransactions(self, request: pb.InitTransactionsRequest, context: Context) -> pb.TransactionResponse:
        """Start an instance of a producer."""
        return await self.unary(request, context, self._transactions.init)

    async def AddToTransaction(self, request: pb.AddToTransactionRequest, context: Context) -> pb.TransactionResponse:
        """Add partitions and groups."""
        return await self.unary(request, context, self._transactions.add)

    async def EndTransaction(self, request: pb.EndTransactionRequest, context: Context) -> pb.TransactionResponse:
        """Commit or abort."""
        return await self.unary(request, context, self._transactions.end)

    async def ListTransactions(
        self, request: pb.ListTransactionsRequest, context: Context
    ) -> pb.ListTransactionsResponse:
        """The unfinished transactions."""
        return await self.unary(request, context, self._transactions.list)
