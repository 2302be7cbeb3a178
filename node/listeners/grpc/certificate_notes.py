"""Reports the client certificate of each gRPC connection, so that the node can warn before it expires."""

import ssl
from typing import Any, override

import grpc

from quorumlog.node.clock import SystemClock
from quorumlog.node.listeners.grpc.origin import Continuation, preceded_by
from quorumlog.node.net.access import certified_node
from quorumlog.node.net.grpc_errors import Context, fail
from quorumlog.node.net.metering import CURRENT_RESERVATION
from quorumlog.node.net.transport import Transport
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error


def _has_expired(pem: bytes) -> bool:
    from quorumlog.node.tls.checking import parse_der  # slow to import

    certificate = parse_der(ssl.PEM_cert_to_DER_cert(pem.decode()))
    return certificate is None or certificate.not_valid_after_utc.timestamp() * 1000 < SystemClock().wall_ms()


class CertificateNotes(grpc.aio.ServerInterceptor):
    """Reads the certificate at a connection's first call, because grpcio has no hook for TLS handshakes."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    @override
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
        properties = context.auth_context()
        pem = b"".join(properties.get("x509_pem_cert", ()))
        # A resumed TLS session has had no check of the certificate.
        if pem and b"true" in properties.get("ssl_session_reused", ()) and _has_expired(pem):
            message = "the client certificate of a resumed TLS session has expired"
            await fail(context, make_error(pb.UNAUTHENTICATED, message, hint="renew the certificate"))
        account.is_certificate_read = True
        # If the certificate names a node, the caller is no client. That node warns of its certificate itself.
        if pem and certified_node(context) is None:
            self._transport.on_client_certificate(account, "grpc", ssl.PEM_cert_to_DER_cert(pem.decode()))
