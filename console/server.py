"""HTTP and TLS, by uvicorn."""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial
from pathlib import Path
from typing import ClassVar, Final, cast, override

import uvicorn
from starlette.datastructures import Headers
from starlette.types import ASGIApp, Receive, Scope, Send
from uvicorn.protocols.http.h11_impl import H11Protocol, RequestResponseCycle

from quorumlog.common.tls import TlsFiles, read_tls
from quorumlog.console.accounts import Accounts
from quorumlog.console.app import create_app
from quorumlog.console.rabbitmq.app import create_management_app
from quorumlog.console.refusals import report
from quorumlog.console.registry.app import create_registry_app
from quorumlog.console.visitors import VISITOR
from quorumlog.node.config.listeners import CONSOLE, MANAGEMENT, SCHEMA_REGISTRY
from quorumlog.node.console.options import Options, RefusalReport
from quorumlog.node.net.acceptor import Acceptor, TlsHandshake
from quorumlog.node.net.proxies import TrustedProxies
from quorumlog.node.net.tls_stream import load_certificate
from quorumlog.node.security.visitors import Origin

CONNECTIONS_MAX: Final = 256
HEADER_BYTES_MAX: Final = 256 << 10
"""A cursor in the query names every partition."""
EXCHANGE_SECONDS: Final = 120.0

log = logging.getLogger(__name__)


class _Connection(H11Protocol):
    """Drops a caller that never finishes its request or never reads the response; uvicorn would keep it forever."""

    options: ClassVar[Options]
    _has_read = False
    """Whether the caller has emptied a full write buffer since the timer was last set."""

    @override
    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._expiry = self.loop.call_later(EXCHANGE_SECONDS, self._expire)
        if len(self.connections) > CONNECTIONS_MAX:
            self._report("TOO_MANY_CONNECTIONS", f"the console already has {CONNECTIONS_MAX} connections")
            transport.abort()

    @override
    def resume_writing(self) -> None:
        self._has_read = True
        super().resume_writing()

    def _expire(self) -> None:
        """A download goes on for as long as the caller reads it."""
        cycle = cast("RequestResponseCycle | None", self.cycle)  # None before the first request
        is_streaming = cycle is not None and cycle.response_started and not cycle.response_complete
        if is_streaming and (self._has_read or not self.flow.write_paused):
            self._has_read = False
            self._expiry = self.loop.call_later(EXCHANGE_SECONDS, self._expire)
        else:
            self.transport.abort()

    @override
    def send_400_response(self, msg: str) -> None:
        self._report("INVALID_REQUEST", "the request is not valid HTTP/1.1")
        super().send_400_response(msg)

    def _report(self, reason: str, message: str) -> None:
        if self.server and self.client:
            report(
                RefusalReport(_listener_at(self.server[1], self.options), self.client[0], "connect", reason, message)
            )

    @override
    def on_response_complete(self) -> None:
        self._expiry.cancel()
        self._expiry = self.loop.call_later(EXCHANGE_SECONDS, self._expire)
        super().on_response_complete()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._expiry.cancel()
        super().connection_lost(exc)


class _TlsServer(uvicorn.Server):
    """Accepts connections itself, because the event loop's own server drops a failed handshake silently."""

    def __init__(self, config: uvicorn.Config, options: Options, context: ssl.SSLContext) -> None:
        super().__init__(config)
        self._options = options
        self._context = context
        self._acceptors: list[Acceptor] = []

    @override
    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        """Start the application, then accept connections."""
        await super().startup([])
        for listening in sockets or ():
            tls = TlsHandshake(self._context, partial(_report_handshake, self._options, listening.getsockname()[1]))
            self._acceptors.append(Acceptor(listening, self._protocol, log.warning, tls))

    @override
    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Stop accepting, then stop the application."""
        for acceptor in self._acceptors:
            await acceptor.close()
        await super().shutdown(sockets)

    def _protocol(self) -> asyncio.Protocol:
        create = cast("Callable[..., asyncio.Protocol]", self.config.http_protocol_class)
        return create(config=self.config, server_state=self.server_state, app_state=self.lifespan.state)


@lru_cache(maxsize=1)
def _context_of(files: TlsFiles) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_certificate(context, files)
    return context


def _tls_context(folder: Path) -> ssl.SSLContext:
    """Return a context that presents the latest usable certificate of the folder."""
    latest = _context_of(read_tls(folder, with_authorities=False))

    def renew(connection: ssl.SSLSocket | ssl.SSLObject, _name: str | None, _context: object) -> None:
        nonlocal latest
        with suppress(OSError):  # half replaced
            latest = _context_of(read_tls(folder, with_authorities=False))
        connection.context = latest

    latest.sni_callback = renew
    return latest


def _listener_at(port: int | None, options: Options) -> str:
    if port == options.registry_port:
        return SCHEMA_REGISTRY.name
    _, management_port = options.listeners.get("http", ("", 0))
    return (MANAGEMENT if port == management_port else CONSOLE).name


def _report_handshake(options: Options, port: int, host: str, error: ssl.SSLError) -> None:
    message = f"TLS failed ({error.reason}): this port needs HTTPS, and a client that trusts its certificate"
    report(RefusalReport(_listener_at(port, options), host, "connect", "TLS_FAILED", message))


def _all_apps(options: Options) -> ASGIApp:
    accounts = Accounts(options)
    apps = {
        CONSOLE.name: create_app(options, accounts),
        MANAGEMENT.name: create_management_app(options, accounts),
        SCHEMA_REGISTRY.name: create_registry_app(options, accounts),
    }
    header = options.forwarded_header
    proxies = TrustedProxies(() if header == "none" else options.trusted_proxies)

    async def by_port(scope: Scope, receive: Receive, send: Send) -> None:
        listener = _listener_at(scope["server"][1] if scope["type"] == "http" else None, options)
        if scope.get("client"):
            host = proxies.client_of(scope["client"][0], header, Headers(scope=scope).getlist(header))
            scope["client"] = host, 0
            VISITOR.set(Origin(listener, host))
        await apps[listener](scope, receive, send)

    return by_port


def serve(options: Options) -> None:
    """Serve on the inherited sockets."""
    sockets = [socket.socket(fileno=descriptor) for descriptor in options.sockets]
    for one in sockets:
        one.set_inheritable(False)  # or the process that checks schemas would hold the ports of a node that has ended
    context = None if options.tls is None else _tls_context(Path(options.tls_client_ports or options.tls))
    _Connection.options = options  # uvicorn makes the instances
    config = uvicorn.Config(
        _all_apps(options),
        http=_Connection,
        ws="none",
        log_config=None,
        log_level="error",
        access_log=False,
        server_header=False,
        proxy_headers=False,
        timeout_graceful_shutdown=1,
        h11_max_incomplete_event_size=HEADER_BYTES_MAX,
    )
    server = uvicorn.Server(config) if context is None else _TlsServer(config, options, context)
    server.run(sockets)
