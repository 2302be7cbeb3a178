"""Reports the client certificate of each gRPC connection, so that the node can warn before it expires."""

from __future__ import annotations

import ssl
from typing import Any

import grpc

from quorumlog.node.listeners.grpc.origin import Continuation, preceded_by
from quorumlog.node.net.access import certified_node
from quorumlog.node.net.grpc_errors import Context
from quorumlog.node.net.metering import CURRENT_RESERVATION
from quorumlog.node.net.transport import Transport


class CertificateNotes(grpc.aio.ServerInterceptor):
    """Reads the certificate at a connection's first call, because grpcio has no hook for TLS handshakes."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    async def intercept_service(self, continuation: Continuation, details: grpc.HandlerCallDetails) -> Any:
        """Run `_note` before each call of quorumlog's own services."""
        handler = await continuation(details)
        if handler is None or not details.method.startswith("/quorumlog."):
            return handler
        return preceded_by(self._note, handler)

    async def _note(self, context: Context) -> None:
        """Report the caller's certificate, unless an earlier call of its connection has."""
        # Each call reserves memory from its connection's account. That is the one object which all its calls share.
        account = CURRENT_RESERVATION.get().account
        if account.is_certificate_read:
            return
        account.is_certificate_read = True
        pem = b"".join(context.auth_context().get("x509_pem_cert", ()))
        # If the certificate names a node, the caller is no client. That node warns of its certificate itself.
        if pem and certified_node(context) is None:
            self._transport.on_client_certificate(account, "grpc", ssl.PEM_cert_to_DER_cert(pem.decode()))
