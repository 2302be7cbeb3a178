"""How a node listens and dials: in plain text, or by TLS with files that may change while it runs."""

from __future__ import annotations

from functools import partial
from typing import Any

import grpc

from quorumlog.node.net.http2.client import ClientCall, open_call
from quorumlog.node.net.options import CHANNEL_OPTIONS
from quorumlog.node.net.tls_stream import TlsStream
from quorumlog.node.tls.names import ANY_NODE_NAME, node_name
from quorumlog.proto.tls import TlsFiles


class Transport:
    """Makes all ports and channels of a node.

    Args:
        files: checked ones; None for plain text, and then for good. Others may be put in their place at any time:
            ports use them from their next handshake on, and channels that are made from then on.
    """

    def __init__(self, files: TlsFiles | None) -> None:
        self.files = files

    def dial(self, address: str, node_id: int | None) -> grpc.aio.Channel:
        """A channel that connects only to one who has the certificate of that node; of any node, for None."""
        files, options = self.files, CHANNEL_OPTIONS
        if files is None:
            return grpc.aio.insecure_channel(address, options=options)
        name = ANY_NODE_NAME if node_id is None else node_name(node_id)
        credentials = grpc.ssl_channel_credentials(files.authorities, files.key, files.certificate)
        return grpc.aio.secure_channel(address, credentials, (*options, ("grpc.ssl_target_name_override", name)))

    async def open_call(self, address: str, node_id: int, method: str, ping_timeout_seconds: float) -> ClientCall:
        """A stream to that node, on its own connection. Raises OSError."""
        tls = self._tls(certificates_required=True, server_name=node_name(node_id))
        return await open_call(address, method, tls, ping_timeout_seconds)

    def listen(self, server: grpc.aio.Server, address: str, *, certificates_required: bool) -> int:
        """Add a port to a GrpcServer, and return its number. Raises OSError."""
        if self.files is None:
            return server.add_insecure_port(address)
        credentials: Any = partial(self._tls, certificates_required=certificates_required)
        return server.add_secure_port(address, credentials)

    def _tls(self, *, certificates_required: bool, server_name: str | None = None) -> TlsStream | None:
        files = self.files
        return None if files is None else TlsStream(files, certificates_required, http2=True, server_name=server_name)
