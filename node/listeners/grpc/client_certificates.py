"""Keeps clients with a certificate of the nodes' CA out of a port that has its own trust bundle.

The handshake must accept that CA, because consoles and `cluster init` connect with their node's certificate.
"""

from typing import Any, override

import grpc

from quorumlog.node.listeners.grpc.origin import Continuation, preceded_by
from quorumlog.node.net.access import certified_node
from quorumlog.node.net.grpc_errors import Context, fail
from quorumlog.node.net.metering import CURRENT_RESERVATION
from quorumlog.node.net.transport import Transport
from quorumlog.node.tls.client_ports import is_issued_by
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error


class ClientCertificates(grpc.aio.ServerInterceptor):
    """Checks a client's certificate once per connection, so open connections survive a change of the CA."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    @override
    async def intercept_service(self, continuation: Continuation, details: grpc.HandlerCallDetails) -> Any:
        """See grpc.aio."""
        if (handler := await continuation(details)) is None or not details.method.startswith("/quorumlog."):
            return handler
        return preceded_by(self._check, handler)

    async def _check(self, context: Context) -> None:
        properties = context.auth_context()
        account = CURRENT_RESERVATION.get().account
        own = b"".join(properties.get("x509_pem_cert", ()))
        if own == account.accepted_certificate or certified_node(context) is not None:
            return
        assert self._transport.client_port_files is not None
        chain = b"".join((own, *properties.get("x509_pem_cert_chain", ())))
        if not is_issued_by(chain, self._transport.client_port_files.authorities):
            hint = "use a certificate from a CA in ca.crt of the node's tls_client_ports, or add this CA there"
            await fail(context, make_error(pb.UNAUTHENTICATED, "the client certificate's CA is for nodes", hint=hint))
        account.accepted_certificate = own
