"""The node's side: holds the console's ports, and starts the console process when somebody connects."""

import asyncio
import json
import logging
import os
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from importlib.util import find_spec
from typing import Final
from urllib.parse import urlsplit

from quorumlog.common.extras import install_hint
from quorumlog.node.api.context import RequestContext
from quorumlog.node.api.refusals import ROUTINE_ERRORS, Refusal, RefusalLog
from quorumlog.node.clock import Clock
from quorumlog.node.config.addresses import is_wildcard, split_address
from quorumlog.node.config.issuers import Issuer
from quorumlog.node.config.listeners import CLIENT_EXTERNAL, MANAGEMENT, SCHEMA_REGISTRY, TCP_LISTENERS, WEB_LISTENERS
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.console.options import (
    OPTIONS_VARIABLE,
    Options,
    RefusalReport,
    SignOnOptions,
    how_to_install,
    is_installed,
)
from quorumlog.node.errors import ConfigError, PortTaken
from quorumlog.node.net.binding import bind
from quorumlog.node.net.resolver import Resolver
from quorumlog.proto.client_pb2 import ErrorCode

log = logging.getLogger(__name__)

RESTART_SECONDS: Final = 1.0
READ_BYTES: Final = 4096
_ROUTINE_REASONS: Final = frozenset(map(ErrorCode.Name, ROUTINE_ERRORS))


def check_installed(config: NodeConfig) -> None:
    """Raise ConfigError if the console is wanted and cannot run."""
    for one in WEB_LISTENERS:
        if getattr(config, one.address_setting) and not is_installed(one):
            raise ConfigError(f"{one.address_setting} is set, but {one.title} is not installed: {how_to_install(one)}")
    if (
        config.schema_registry_url
        and config.console_address
        and not all(map(find_spec, ("confluent_kafka", "fastavro")))
    ):
        raise ConfigError(f"schema_registry_url needs an extra: {install_hint('schemas')}")


class ConsoleLauncher:
    """Until the first visit, a console costs only its listening sockets."""

    def __init__(self, config: NodeConfig, refusals: RefusalLog, clock: Clock, resolver: Resolver) -> None:
        self._resolver = resolver
        self._config = config
        self._refusals = refusals
        self._clock = clock
        self._sockets: list[socket.socket] = []
        self._task: asyncio.Task[None] | None = None

    def listen(self, client_address: str, bound_address: str, key: str) -> None:
        """Open the ports that are set. The node advertises `client_address` for `bound_address`. Raises PortTaken."""
        config = self._config
        bound = {one: self._bind(one.address_setting) for one in WEB_LISTENERS if getattr(config, one.address_setting)}
        if not bound:
            return
        hosts = ["localhost", split_address(client_address, "client_address")[0], *config.console_hosts]
        if external := config.client_external_advertised or config.client_external_address:
            hosts.append(split_address(external, "client_external_address")[0])
        if public := urlsplit(config.console_url).hostname:
            hosts.append(public)
        for listener, (host, port) in bound.items():
            hosts.append(host)
            log.info("node %d serves %s on port %d", config.node_id, listener.title, port)
        listeners = {"http": bound[MANAGEMENT]} if MANAGEMENT in bound else {}
        for name, address in ("amqp", config.amqp_address), ("mqtt", config.mqtt_address):
            if address:
                listeners[name] = split_address(address, f"{name}_address")
        tls = None if config.tls is None else str(config.tls)
        options = Options(
            config.node_id,
            client_address,
            tls,
            hosts,
            [one.fileno() for one in self._sockets],
            listeners,
            node_address=_connectable(bound_address),
            key=key,
            tls_client_ports=None if config.tls_client_ports is None else str(config.tls_client_ports),
            trusted_proxies=list(config.trusted_proxies),
            forwarded_header=config.forwarded_header,
            issuers=[one.issuer for one in config.issuers],
            sign_on=_sign_on(config, issuer) if (issuer := config.console_issuer) else None,
            ports=[*((one.protocol, port) for one, (_, port) in bound.items()), *_node_ports(config, bound_address)],
            registry_port=bound[SCHEMA_REGISTRY][1] if SCHEMA_REGISTRY in bound else 0,
            base_path=config.console_path,
            schema_registry_url=config.schema_registry_url,
        )
        self._task = asyncio.create_task(self._serve(options))

    def _bind(self, setting: str) -> tuple[str, int]:
        host, port = split_address(address := getattr(self._config, setting), setting)
        try:
            sockets = bind(host, port, self._resolver.fallback(host))
        except OSError as error:
            raise PortTaken(
                f"{setting} {address} cannot be listened on: {error.strerror}; choose another port, or stop the "
                "process that has it"
            ) from error
        for one in sockets:
            one.setblocking(False)
        self._sockets += sockets
        return host, sockets[0].getsockname()[1]

    async def stop(self) -> None:
        """End the process and close the ports."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        for one in self._sockets:
            one.close()

    async def _serve(self, options: Options) -> None:
        while True:
            await _readable(self._sockets)
            try:
                outcome = f"exited with code {await _run(options, self._on_refused)}"
            except OSError as error:
                outcome = f"cannot be started: {error}"
            for one in self._sockets:  # or one waiting connection would restart a broken console forever
                with suppress(OSError):
                    one.accept()[0].close()
            log.error("the console %s; the next visit starts it again", outcome)
            await asyncio.sleep(RESTART_SECONDS)

    def _on_refused(self, report: RefusalReport) -> None:
        if report.reason not in _ROUTINE_REASONS:
            refusal = Refusal(report.listener, report.api, report.reason)
            caller = RequestContext(report.listener, report.user, host=report.host)
            self._refusals.add(refusal, caller, report.user_agent, report.message, self._clock)


def _connectable(address: str) -> str:
    """gRPC's wildcard addresses all include IPv4's loopback."""
    host, port = split_address(address, "client_address")
    return f"127.0.0.1:{port}" if is_wildcard(host) else address


def _node_ports(config: NodeConfig, client_address: str) -> list[tuple[str, int]]:
    """The ports of the node's own process, under RabbitMQ's names for the protocols that it has too."""
    addresses = [(one.protocol, getattr(config, one.address_setting)) for one in (*TCP_LISTENERS, CLIENT_EXTERNAL)]
    addresses += ("grpc", client_address), ("clustering", config.peer_address), ("http/prometheus", config.http_address)
    return [(protocol, split_address(address, protocol)[1]) for protocol, address in addresses if address]


def _sign_on(config: NodeConfig, issuer: Issuer) -> SignOnOptions:
    return SignOnOptions(
        url=config.console_url.rstrip("/"),
        client_id=config.console_oidc_client_id,
        secret_file=str(config.console_oidc_client_secret_file or ""),
        scopes=list(config.console_oidc_scopes),
        issuer=issuer.issuer,
        discovery_url=issuer.discovery_url,
        audience=issuer.audiences[0],
        ca_file=str(issuer.ca_file or ""),
        clock_skew_seconds=config.oidc_clock_skew_seconds,
    )


async def _run(options: Options, on_refused: Callable[[RefusalReport], None]) -> int:
    """Run the process to its end. Each side learns of the other's death when the socket pair closes."""
    # Credentials in the node's environment must not become those of an anonymous visitor.
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("QUORUMLOG_", "OTEL_"))}
    command = [sys.executable, "-P", "-m", "quorumlog.console"]
    environment[OPTIONS_VARIABLE] = json.dumps(asdict(options))
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            # Popen uses vfork. The event loop's own way would fork a large process, and run gRPC's fork handlers.
            process = subprocess.Popen(  # noqa: ASYNC220
                command, stdin=theirs.fileno(), pass_fds=options.sockets, env=environment, process_group=0
            )
        try:
            await _read_reports(ours, on_refused)
        finally:
            process.kill()
            await asyncio.to_thread(process.wait)
    return process.returncode


async def _read_reports(console: socket.socket, on_refused: Callable[[RefusalReport], None]) -> None:
    """Return when the process has ended."""
    rest = b""
    while True:
        await _readable([console])
        if not (data := console.recv(READ_BYTES)):
            return
        *lines, rest = (rest + data).split(b"\n")
        for line in lines:
            with suppress(ValueError, TypeError):  # a full socket has cut it short
                on_refused(RefusalReport(*json.loads(line)))


async def _readable(sockets: list[socket.socket]) -> None:
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    for one in sockets:
        loop.add_reader(one.fileno(), ready.set)
    try:
        await ready.wait()
    finally:
        for one in sockets:
            loop.remove_reader(one.fileno())
