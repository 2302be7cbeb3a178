"""How a node listens and dials: in plain text, or by TLS with files that may change while it runs."""

from __future__ import annotations

from collections.abc import Sequence

import grpc

from quorumlog.node.net.options import CHANNEL_OPTIONS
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

    def dial(
        self, address: str, node_id: int | None, options: Sequence[tuple[str, int]] = CHANNEL_OPTIONS
    ) -> grpc.aio.Channel:
        """A channel that connects only to one who has the certificate of that node; of any node, for None."""
        files = self.files
        if files is None:
            return grpc.aio.insecure_channel(address, options=options)
        name = ANY_NODE_NAME if node_id is None else node_name(node_id)
        credentials = grpc.ssl_channel_credentials(files.authorities, files.key, files.certificate)
        return grpc.aio.secure_channel(address, credentials, (*options, ("grpc.ssl_target_name_override", name)))

    def listen(self, server: grpc.aio.Server, address: str, *, certificates_required: bool) -> int:
        """Add a port, and return its number. Raises RuntimeError where it cannot be had."""
        served = self.files
        if served is None:
            return server.add_insecure_port(address)

        def renewed() -> grpc.ServerCertificateConfiguration | None:
            """Called by a thread of gRPC before each handshake."""
            nonlocal served
            files = self.files
            if files is served or files is None:
                return None
            served = files
            return _configuration(files)

        credentials = grpc.dynamic_ssl_server_credentials(
            _configuration(served),
            renewed,  # type: ignore[arg-type]  # None for "as it is" is documented, and missing in the stubs
            certificates_required,
        )
        return server.add_secure_port(address, credentials)


def _configuration(files: TlsFiles) -> grpc.ServerCertificateConfiguration:
    return grpc.ssl_server_certificate_configuration([(files.key, files.certificate)], files.authorities)
