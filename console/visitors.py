"""The caller of the current HTTP request, and how the console's clients name it to the nodes."""

from contextvars import ContextVar
from typing import Final

from quorumlog.aio.http2.channel import Metadata
from quorumlog.aio.rpc.dialing import Dialing
from quorumlog.node.console.options import Options
from quorumlog.node.security.visitors import Origin, visitor_metadata
from quorumlog.node.tls.names import ANY_NODE_NAME

VISITOR: Final[ContextVar[Origin | None]] = ContextVar("visitor", default=None)


def dialing_of(options: Options) -> Dialing:
    """Reach the own node directly. Its certificate need not name that address, but has the internal name."""

    def server_name(address: str) -> str:
        # That name also makes a node present the certificate whose CA the console knows.
        return ANY_NODE_NAME if address == options.bootstrap or options.tls_client_ports else ""

    def metadata() -> Metadata:
        return () if (visitor := VISITOR.get()) is None else (visitor_metadata(options.key, visitor),)

    return Dialing({options.bootstrap: options.node_address}, server_name, metadata)
