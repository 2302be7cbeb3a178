"""The two gRPC servers of a node: one for clients, one for peers."""

from __future__ import annotations

import asyncio
from typing import Final, Protocol

import grpc
from grpc_health.v1 import health, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.context import MemoryPool
from quorumlog.node.api.observer import Observer
from quorumlog.node.config.budgets import budgets_of
from quorumlog.node.config.settings import MESSAGE_SIZE_BYTES_MAX, NodeConfig, split_address
from quorumlog.node.errors import PortTaken
from quorumlog.node.listeners.grpc.admin_service import AdminHost, AdminService
from quorumlog.node.listeners.grpc.backup_service import BackupService
from quorumlog.node.listeners.grpc.groups_service import GroupsService
from quorumlog.node.listeners.grpc.health import SERVICES, HealthService
from quorumlog.node.listeners.grpc.log_service import LogService
from quorumlog.node.listeners.grpc.login import PasswordLogin
from quorumlog.node.listeners.grpc.observing import CallWatch
from quorumlog.node.listeners.grpc.queues_service import QueuesService
from quorumlog.node.listeners.grpc.scheduling_service import SchedulingService
from quorumlog.node.listeners.grpc.security_service import SecurityService
from quorumlog.node.listeners.grpc.transactions_service import TransactionsService
from quorumlog.node.net.access import Guard
from quorumlog.node.net.http2.server import GrpcServer
from quorumlog.node.net.memory_watch import MemoryWatch
from quorumlog.node.net.metering import Meter
from quorumlog.node.net.open_files import PORTS, connections_that_fit
from quorumlog.node.net.options import server_limits
from quorumlog.node.net.throttle import Throttle
from quorumlog.node.net.transport import Transport
from quorumlog.node.peer.service import PeerHost, PeerService
from quorumlog.proto.backup_pb2_grpc import add_BackupServicer_to_server
from quorumlog.proto.client_pb2_grpc import (
    add_AdminServicer_to_server,
    add_GroupsServicer_to_server,
    add_LogServicer_to_server,
    add_QueuesServicer_to_server,
    add_SchedulingServicer_to_server,
    add_SecurityServicer_to_server,
    add_TransactionsServicer_to_server,
)
from quorumlog.proto.peer_pb2_grpc import add_PeerServicer_to_server

STOP_GRACE_SECONDS: Final = 0.5
STRANGER_BYTES_MAX: Final = 1 << 20
"""Of a message at the peer port that is not on the stream of a member."""


class Host(AdminHost, PeerHost, Protocol):
    """A node, as both servers need it."""


class Servers:
    """Listens for clients and peers."""

    def __init__(
        self, host: Host, api: ClientApi, throttle: Throttle, transport: Transport, config: NodeConfig
    ) -> None:
        self._config = config
        self._budgets = budgets_of(config)
        self.connections_max = connections_that_fit(self._budgets.connections, PORTS + bool(config.tcp_listeners))
        self.memory = MemoryWatch(self._budgets.memory_bytes)
        self._host = host
        self._transport = transport
        self._api = api
        self._throttle = throttle
        self._for_clients: grpc.aio.Server | None = None
        self._for_peers: grpc.aio.Server | None = None
        self.peers: PeerService | None = None
        """The streams from peers, once it listens."""
        self.client_address = ""
        """Where clients are listened for, with the port that was chosen where the configuration says 0."""
        self.peer_address = ""

    async def answer_clients(self) -> None:
        """Answer clients from now on, if only that the node starts. A second call does nothing. Raises PortTaken."""
        if self._for_clients is not None:
            return
        config, pool = self._config, self._api.pool
        meter = Meter(
            pool, self._throttle, size_bytes_max=self._budgets.request_bytes, items_max=config.request_items_max
        )
        server = self._server(meter, meter.size_bytes_max, self._api.observer)
        add_LogServicer_to_server(LogService(self._api), server)
        add_BackupServicer_to_server(BackupService(self._api), server)
        add_GroupsServicer_to_server(GroupsService(self._api), server)
        add_QueuesServicer_to_server(QueuesService(self._api), server)
        add_SchedulingServicer_to_server(SchedulingService(self._api), server)
        add_TransactionsServicer_to_server(TransactionsService(self._api), server)
        add_SecurityServicer_to_server(SecurityService(self._api), server)
        add_AdminServicer_to_server(AdminService(self._api, self._host), server)
        health_pb2_grpc.add_HealthServicer_to_server(HealthService(self._api.host), server)
        reflection.enable_server_reflection((*SERVICES, health.SERVICE_NAME, reflection.SERVICE_NAME), server)
        self.client_address = self._listen(
            server, config.client_address, "client_address", certificates_required=config.tls_client_certificates
        )
        self.memory.start(split_address(self.client_address, "client_address")[1], pool)
        self._for_clients = server
        await server.start()

    def listen_for_peers(self) -> None:
        """Take the port, so that the address is known; nobody is answered there yet. Raises PortTaken."""
        config, pool = self._config, MemoryPool(self._budgets.strangers_bytes)
        meter = Meter(
            pool, Throttle(self._throttle.clock), size_bytes_max=STRANGER_BYTES_MAX, items_max=config.request_items_max
        )
        server = self._server(meter, MESSAGE_SIZE_BYTES_MAX)  # whatever another node has taken
        self.peers = PeerService(self._host, config.node_id)
        add_PeerServicer_to_server(self.peers, server)
        self.peer_address = self._listen(server, config.peer_address, "peer_address", certificates_required=True)
        self.memory.start(split_address(self.peer_address, "peer_address")[1], pool)
        self._for_peers = server

    async def serve(self) -> None:
        """Answer peers too."""
        assert self._for_peers is not None, "the port is taken first"
        await self._for_peers.start()

    async def stop(self) -> None:
        """Take no more calls; those under way get a moment."""
        servers = (self._for_clients, self._for_peers)
        await asyncio.gather(*(server.stop(STOP_GRACE_SECONDS) for server in servers if server is not None))
        self.memory.stop()

    def _server(self, meter: Meter, message_bytes_max: int, observer: Observer | None = None) -> grpc.aio.Server:
        # In plain text nobody can be told from anybody: the two ports are all that keeps clients and peers apart.
        guards = () if self._transport.files is None else (Guard(),)
        watches = () if observer is None else (CallWatch(observer),)
        limits = server_limits(self._config, message_bytes_max, self.connections_max)
        return GrpcServer(limits, interceptors=(meter, *guards, *watches, PasswordLogin(self._api)))

    def _listen(self, server: grpc.aio.Server, address: str, setting: str, *, certificates_required: bool) -> str:
        host, _ = split_address(address, setting)
        try:
            port = self._transport.listen(server, address, certificates_required=certificates_required)
        except (OSError, UnicodeError) as error:
            raise PortTaken(
                f"{setting} {address} cannot be listened on: it is taken by another process, or is not an address of "
                "this machine; choose another port, or stop the process that has it"
            ) from error
        return f"{host}:{port}"
