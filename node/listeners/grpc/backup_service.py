"""Backup and restore on gRPC."""

# ruff: noqa: N802 # the methods have the names of the contract

from __future__ import annotations

from quorumlog.node.api.backup import BackupApi
from quorumlog.node.listeners.grpc.service import ClientService
from quorumlog.node.net.grpc_errors import Context
from quorumlog.proto import backup_pb2 as bp
from quorumlog.proto.backup_pb2_grpc import BackupServicer


class BackupService(ClientService, BackupServicer):
    """The calls of `quorumlog backup`."""

    async def ExportCluster(self, request: bp.ExportClusterRequest, context: Context) -> bp.ExportClusterResponse:
        """Read the cluster metadata, with password hashes."""
        return await self.unary(request, context, BackupApi(self.api).export_cluster)

    async def Checkpoint(self, request: bp.CheckpointRequest, context: Context) -> bp.CheckpointResponse:
        """Read the state of a partition."""
        return await self.unary(request, context, BackupApi(self.api).checkpoint)

    async def ExportLog(self, request: bp.ExportLogRequest, context: Context) -> bp.ExportLogResponse:
        """Read entries of a partition."""
        return await self.unary(request, context, BackupApi(self.api).export_log)

    async def ImportCluster(self, request: bp.ImportClusterRequest, context: Context) -> bp.ImportClusterResponse:
        """Restore a part of the cluster metadata."""
        return await self.unary(request, context, BackupApi(self.api).import_cluster)

    async def ImportLog(self, request: bp.ImportLogRequest, context: Context) -> bp.ImportLogResponse:
        """Restore entries of a partition."""
        return await self.unary(request, context, BackupApi(self.api).import_log)
