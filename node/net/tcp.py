"""TCP listeners for protocols other than gRPC, with the client port's TLS, connection limit and memory pool."""

import asyncio
import logging
import os
import socket
import ssl
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Final, cast, override

from quorumlog.common.addresses import host_of
from quorumlog.node.api.client_api import Cancel, ClientApi
from quorumlog.node.api.context import RequestContext
from quorumlog.node.api.refusals import CONNECT, Refusal
from quorumlog.node.config.addresses import split_address
from quorumlog.node.config.listeners import MQTT
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.errors import PortTaken
from quorumlog.node.net.acceptor import ACCEPTS_PER_ITERATION, Acceptor
from quorumlog.node.net.binding import bind, remote_address
from quorumlog.node.net.dead_connections import Keepalive, is_abandoned_handshake
from quorumlog.node.net.link import Link, Split, StreamHandler
from quorumlog.node.net.memory_watch import MemoryWatch
from quorumlog.node.net.open_files import TcpLimits
from quorumlog.node.net.pacing import Pacer
from quorumlog.node.net.proxies import TrustedProxies
from quorumlog.node.net.proxy_protocol import ProxyHeaderInvalid, looks_like_proxy_header, parse_proxy_header
from quorumlog.node.net.throttle import CostThrottle
from quorumlog.node.net.tls_stream import TlsStream
from quorumlog.node.net.transport import Transport
from quorumlog.node.security.principals import DevicePrincipal
from quorumlog.node.util.callbacks import ignore

log = logging.getLogger(__name__)

FLUSH_SECONDS: Final = 0.5
"""How long a closing connection may take to send what is left."""
HANDSHAKE_BYTES_MAX: Final = 16 << 10
"""More input than this does not wait for its turn, because no memory is reserved for it."""
MQTT_TURNS_PER_ITERATION: Final = 64
WARNINGS_MAX: Final = 50
WARNING_PERIOD_SECONDS: Final = 60.0


@dataclass
class TcpListeners:
    """All such listeners of a node."""

    api: ClientApi
    config: NodeConfig
    transport: Transport
    throttle: CostThrottle
    memory: MemoryWatch
    limits: TcpLimits
    mqtt_connections: int = 0
    endpoints: dict[str, str] = field(default_factory=dict)
    """The advertised address of each listener."""
    links: set[_TcpLink] = field(default_factory=set)
    stopped: bool = False
    new_handshakes: Pacer = field(default_factory=partial(Pacer, ACCEPTS_PER_ITERATION))
    begun_handshakes: Pacer = field(default_factory=partial(Pacer, ACCEPTS_PER_ITERATION))
    """Behind the new ones, they would time out with half of their work done."""
    mqtt_turns: Pacer = field(default_factory=partial(Pacer, MQTT_TURNS_PER_ITERATION))
    mqtt_endings: Pacer = field(default_factory=partial(Pacer, MQTT_TURNS_PER_ITERATION))
    """A fleet comes or goes all at once. Clients that stay do not wait for those that have gone."""
    _acceptors: list[Acceptor] = field(default_factory=list)
    _warnings: int = 0
    _warning_period_end: float = 0.0

    @property
    def is_at_limit(self) -> bool:
        """Whether the next AMQP connection would be refused. A fleet at MQTT's limit does not count."""
        return bool(self.why_full("amqp"))

    def why_full(self, listener: str) -> str:
        """Why the listener takes no further connection; empty if it does."""
        count = len(self.links) - self.mqtt_connections
        limit = self.limits.shared
        if listener == MQTT.name:
            count = self.mqtt_connections
            limit = self.limits.mqtt
        if count >= limit:
            return f"the node already has {limit} connections (connections_max)"
        if len(self.links) >= self.limits.files:
            return f"the node may open files for only {self.limits.files} connections: raise `ulimit -n`"
        return ""

    @cached_property
    def proxies(self) -> TrustedProxies:
        """Who may send a PROXY header."""
        return TrustedProxies(self.config.trusted_proxies)

    async def listen(self, listener: str, connect: Callable[[Link], StreamHandler]) -> None:
        """Listen at the setting `<listener>_address`, unless it is empty. Raises PortTaken."""
        setting = f"{listener}_address"
        if not (address := getattr(self.config, setting)):
            return
        host, port = split_address(address, setting)
        try:
            sockets = bind(host, port, self.transport.resolver.fallback(host))
        except OSError as error:
            cause = error.strerror if isinstance(error, socket.gaierror) else os.strerror(error.errno or 0)
            raise PortTaken(
                f"cannot listen on {setting} {address}: {cause}; choose another address, or stop the process using it"
            ) from error
        port = sockets[0].getsockname()[1]
        if (advertised := getattr(self.config, f"{listener}_advertised", None)) is not None:
            self.endpoints[listener] = advertised or f"{address.rpartition(':')[0]}:{port}"
        self.memory.start(port, self.api.pool)
        accept = partial(_TcpLink, self, listener, connect)
        self._acceptors += (Acceptor(bound, accept, self.warn) for bound in sockets)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Make new connections wait until the block ends."""
        for acceptor in self._acceptors:
            acceptor.pause()
        try:
            yield
        finally:
            for acceptor in self._acceptors:
                acceptor.resume()

    async def drain(self, may_wait: Callable[[], bool]) -> None:
        """Close all ports, and each connection once it is drained or `may_wait` returns False."""
        while self._acceptors:
            await self._acceptors.pop().close()
        for link in list(self.links):
            link.on_stopping()
        while self.links:
            await asyncio.sleep(0.01)  # responses that are ready go out first
            for link in list(self.links):
                if link.drained or not may_wait():
                    link.close()

    async def stop(self) -> None:
        """Close all ports and connections at once."""
        await self.drain(lambda: False)
        self.stopped = True

    def warn(self, message: str) -> None:
        """Log a client's fault, without letting clients fill the log."""
        if (now := self.throttle.clock.now()) >= self._warning_period_end:
            self._warnings = 0
            self._warning_period_end = now + WARNING_PERIOD_SECONDS
        self._warnings += 1
        if self._warnings <= WARNINGS_MAX:
            last = self._warnings == WARNINGS_MAX
            log.warning("%s%s", message, " (suppressing such messages for up to a minute)" if last else "")


class _TcpLink(asyncio.Protocol):
    """See Link."""

    def __init__(self, owner: TcpListeners, listener: str, connect: Callable[[Link], StreamHandler]) -> None:
        self.listener = listener
        self.principal: str | None = None
        self.writable = True
        self._owner = owner
        self._connect = connect
        self._loop = asyncio.get_running_loop()
        self._handler: StreamHandler | None = None
        self._tls: TlsStream | None = None
        self._proxy_header: bytes | None = None
        """The bytes of the PROXY header so far, while one is expected."""
        self._has_data = False
        self._active_at = owner.throttle.clock.now()
        self._queued_seconds = 0.0
        """How long the TLS handshake waited for its start. Its timeout is that much later."""
        self._unsent_bytes = 0
        self._reading = True
        self._closed = False

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        owner = self._owner
        config = self._owner.config
        self._socket = cast("asyncio.Transport", transport)
        self._socket_address = remote_address(transport)
        self._address = self._socket_address
        self.host = host_of(self._address)
        self._output = owner.api.pool.open(self._address, base_bytes=1 << 10)
        self.account = self._output.account
        first_check = min(config.handshake_timeout_seconds, config.connection_idle_seconds)
        self._timer = self._loop.call_later(first_check, self._check_idle)
        gone = partial(self.close, "the client's machine no longer answers (keepalive_seconds)")
        self._keepalive = Keepalive(transport, config.keepalive_seconds, gone)
        why_full = owner.why_full(self.listener)
        owner.links.add(self)
        owner.mqtt_connections += self.listener == MQTT.name
        if why_full:
            self._refuse("TOO_MANY_CONNECTIONS", why_full)
        elif not self.host:  # already reset, as a load balancer's health check is; its data has no known sender
            self.close()
        elif self.listener in config.proxy_protocol and self.host in owner.proxies:
            self._proxy_header = b""
        else:
            self._begin()

    def _begin(self) -> None:
        if (files := self._owner.transport.files_for_clients) is None:
            self._handler = self._connect(self)
        elif self.listener == MQTT.name:
            self._tls = TlsStream(
                files,
                self._owner.config.mqtt_certificates == "required",
                certificates_optional=self._owner.config.mqtt_certificates == "optional",
                device_authorities=self._owner.transport.device_authorities,
            )
        else:
            self._tls = TlsStream(files, self._owner.config.tls_client_certificates)

    def _tls_needs(self) -> str:
        """What a client must bring to this port."""
        config = self._owner.config
        if self.listener != MQTT.name:
            return "TLS and a client certificate signed by ca.crt" if config.tls_client_certificates else "TLS"
        signed = "signed by ca.crt" if config.mqtt_client_ca is None else "signed by ca.crt or mqtt_client_ca"
        return {
            "required": f"TLS and a client certificate {signed} (mqtt_client_certificates)",
            "optional": f"TLS, with no client certificate or one {signed}",
            "none": "TLS",
        }[config.mqtt_certificates]

    def _take_proxy_header(self, data: bytes) -> bytes:
        """Return what follows the header, once that is complete."""
        try:
            header = parse_proxy_header(data)
        except ProxyHeaderInvalid as invalid:
            self._refuse(
                "INVALID_PROXY_HEADER",
                f"{invalid}: turn the PROXY protocol on in this proxy, or take it out of trusted_proxies",
            )
            return b""
        if header is None:
            self._proxy_header = data
            return b""
        self._proxy_header = None
        if header.client is not None:
            ip, port = header.client
            self.host = str(ip)
            self._address = f"[{ip}]:{port}" if ip.version == 6 else f"{ip}:{port}"
            self.account.address = self._address
        self._begin()
        return data[header.size_bytes :]

    @override
    def data_received(self, data: bytes) -> None:
        self.account.on_read(len(data))
        self._active_at = self._owner.throttle.clock.now()
        is_first = not self._has_data
        self._has_data = True
        if self._proxy_header is not None:
            data = self._take_proxy_header(self._proxy_header + data)
        elif is_first and looks_like_proxy_header(data):
            fix = f"if it is your proxy, add it to trusted_proxies, and {self.listener} to proxy_protocol"
            self._refuse("INVALID_PROXY_HEADER", f"it sent a PROXY header: {fix}")
            return
        if self._tls is not None and not self._tls.established and 0 < len(data) <= HANDSHAKE_BYTES_MAX:
            self.set_reading(False)
            pacer = self._owner.begun_handshakes if self._tls.has_input else self._owner.new_handshakes
            pacer.add(partial(self._continue_handshake, self._tls, data))
        else:
            self._receive(data)

    def _continue_handshake(self, tls: TlsStream, data: bytes) -> None:
        if self._socket.is_closing():
            return
        if not tls.has_input:
            self._queued_seconds = self._owner.throttle.clock.now() - self._active_at
        self.set_reading(True)
        try:
            self._receive(data)
        except Exception:
            self._socket.abort()  # as the event loop does for `data_received`
            raise

    def _receive(self, data: bytes) -> None:
        if self._tls is not None:
            data = self._decrypt(self._tls, data)
        if data and self._handler is not None and not self._closed:
            self._handler.on_data(data)
        if self._tls is not None and self._tls.ended:
            self.close()

    def _decrypt(self, tls: TlsStream, data: bytes) -> bytes:
        if not tls.has_input and is_abandoned_handshake(self._socket.get_extra_info("socket"), data):
            self.close()
            return b""
        try:
            data = tls.decrypt(data)
            is_new = self._handler is None and tls.established
            device_prefix = tls.check_client(self._owner.throttle.clock.wall_ms() / 1000) if is_new else ""
        except ssl.SSLError as error:
            self.write(b"")  # sends the TLS alert
            self._refuse(
                "TLS_FAILED", f"TLS failed ({getattr(error, 'reason', error)}): this port needs {self._tls_needs()}"
            )
            return b""
        self.write(b"")
        if is_new:
            name = tls.common_name()
            self.principal = DevicePrincipal(f"{device_prefix}{name}") if device_prefix else name
            if (certificate := tls.certificate()) is not None:
                protocol = self.listener.removesuffix("_external")
                self._owner.transport.on_client_certificate(self.account, protocol, certificate)
            self._handler = self._connect(self)
        return data

    @override
    def eof_received(self) -> None:
        self._abort_soon()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._owner.links.discard(self)
        self._owner.mqtt_connections -= self.listener == MQTT.name
        self.account.user = ""
        self.account.certificate = None
        self.account.abort = None
        self.account.address = self._socket_address  # the next connection from there may get the same account
        self._timer.cancel()
        self._keepalive.cancel()
        self._output.close()
        self._tls = None  # OpenSSL holds 30 kB for it, and the handler may still have work to finish
        handler, self._handler = self._handler, None
        if handler is not None:
            handler.on_closed()

    def on_stopping(self) -> None:
        if self._handler is not None:
            self._handler.on_stopping()

    @property
    def drained(self) -> bool:
        return self._handler is None or self._handler.is_drained(self._owner.throttle.clock.now() - self._active_at)

    @override
    def pause_writing(self) -> None:
        self.writable = False

    @override
    def resume_writing(self) -> None:
        self.writable = True
        self._output.release(self._unsent_bytes)
        self._unsent_bytes = 0
        if self._handler is not None:
            self._handler.on_writable()

    @property
    def throttled(self) -> bool:
        return self._owner.throttle.is_paused(self.account)

    @property
    def costly_work_waits(self) -> bool:
        return self._owner.throttle.pauses

    def write(self, data: bytes, split: Split | None = None) -> None:
        if not self._socket.is_closing():
            self._active_at = self._owner.throttle.clock.now()
            self.account.sent_bytes += len(data)
            if self._tls is None:
                self._socket.write(data)
            else:
                self._socket.write(b"".join(map(self._tls.output, split(data))) if split else self._tls.output(data))
            if not self.writable:  # all of it stays in memory until its last byte is sent
                self._output.hold(len(data))
                self._unsent_bytes += len(data)

    def acknowledge(self) -> None:
        if sys.platform == "linux" and not self._socket.is_closing():
            self._socket.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)

    def set_reading(self, reading: bool) -> None:
        if reading != self._reading and not self._socket.is_closing():
            self._reading = reading
            (self._socket.resume_reading if reading else self._socket.pause_reading)()

    def call_later(self, seconds: float, action: Callable[[], None]) -> Cancel:
        if seconds or self.listener != MQTT.name:
            return self._loop.call_later(seconds, self._run, action).cancel
        pacer = self._owner.mqtt_endings if self._socket.is_closing() else self._owner.mqtt_turns
        pacer.add(partial(self._run, action))
        return ignore

    def _run(self, action: Callable[[], None]) -> None:
        if not self._owner.stopped:
            action()

    def warn(self, message: str) -> None:
        self._owner.warn(f"{self.listener} client at {self._address}: {message}")

    def close(self, reason: str | None = None) -> None:
        if reason is not None and not self._closed:
            self._owner.warn(f"closed the {self.listener} connection from {self._address}: {reason}")
        self._closed = True
        if not self._socket.is_closing():
            self._abort_soon()
            self._socket.close()

    def _refuse(self, reason: str, message: str) -> None:
        refusal = Refusal(self.listener.removesuffix("_external"), CONNECT, reason)
        caller = RequestContext(self.listener, host=self.host)
        self._owner.api.refusals.add(refusal, caller, "", message, self._owner.throttle.clock)
        self.close(message)

    def _abort_soon(self) -> None:
        """Closing waits for unsent output, which the client may never read."""
        self._timer.cancel()
        self._timer = self._loop.call_later(FLUSH_SECONDS, self._socket.abort)

    def _check_idle(self) -> None:
        limit = self._owner.config.connection_idle_seconds
        if self._handler is None and self._queued_seconds:
            self._timer = self._loop.call_later(self._queued_seconds, self._check_idle)
            self._queued_seconds = 0.0
        elif self._handler is None:
            step = "TLS handshake" if self._proxy_header is None else "PROXY header"
            self.close(f"the {step} took too long (handshake_timeout_seconds)")
        elif (left := limit if self._handler.busy else self._active_at + limit - self._owner.throttle.clock.now()) > 0:
            self._timer = self._loop.call_later(left, self._check_idle)
        else:
            self.close()
