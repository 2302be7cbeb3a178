"""Opens the RocketMQ bridge's port, and serves until a signal."""

import argparse
import asyncio
import logging
import signal
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import grpc

from quorumlog import aio
from quorumlog.aio.client import CONNECT_SECONDS
from quorumlog.aio.cluster import Deadline
from quorumlog.aio.rpc.tls import ClientTls
from quorumlog.cli.bridge.metrics import listen_address
from quorumlog.cli.errors import INTERRUPTED, CommandFailed, UsageError
from quorumlog.common.addresses import is_loopback
from quorumlog.errors import AuthenticationFailed
from quorumlog.tools.bridges.counts import BridgeCounts
from quorumlog.tools.bridges.rocketmq.accounts import Accounts
from quorumlog.tools.bridges.rocketmq.logins import UsersFile
from quorumlog.tools.bridges.rocketmq.messages import BODY_BYTES_MAX
from quorumlog.tools.bridges.rocketmq.service import Service
from quorumlog.util.signals import handling_async

TICK_SECONDS: Final = 1.0
STOP_SECONDS: Final = 2.0

_OPTIONS: Final = (
    ("grpc.so_reuseport", 0),
    ("grpc.max_receive_message_length", 2 * BODY_BYTES_MAX),
    ("grpc.keepalive_time_ms", 60_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.min_ping_interval_without_data_ms", 5000),
)


async def run(arguments: argparse.Namespace, counts: BridgeCounts) -> int:
    """Return the exit code."""
    serving, code = asyncio.create_task(_serve(arguments, counts)), 0

    def on_signal(number: int) -> None:
        nonlocal code
        code = INTERRUPTED if number == signal.SIGINT else 0
        serving.cancel()

    with handling_async(on_signal), suppress(asyncio.CancelledError):
        await serving
    return code


async def _serve(arguments: argparse.Namespace, counts: BridgeCounts) -> None:
    host = _checked_host(arguments)
    users = None if arguments.users is None else UsersFile(arguments.users)
    tls = None if arguments.listen_tls is None else _credentials(arguments.listen_tls)
    connect = partial(
        aio.connect,
        arguments.bootstrap,
        tls=arguments.tls,
        insecure=arguments.login_insecure,
        client_id="quorumlog-rocketmq",
    )
    accounts = Accounts(connect, users)
    server = grpc.aio.server(handlers=[Service(accounts, counts).handler()], options=_OPTIONS)
    try:
        try:  # a wrong address should show now, not at the first call
            await accounts.open(min(users.passwords.items()) if users else (None, None), Deadline(CONNECT_SECONDS))
        except AuthenticationFailed as error:
            if users is None:
                error.hint = "pass --users FILE for the clients' own logins, or --user for one that they share"
                raise
            logging.getLogger("quorumlog").warning("user %s cannot log in: %s", min(users.passwords), error)
        port = _bind(server, arguments.listen, tls)
        await server.start()
        print(f"ready {host}:{port}", flush=True)
        while True:
            await asyncio.sleep(TICK_SECONDS)
            await accounts.tick()
    finally:
        await server.stop(STOP_SECONDS)
        await accounts.close()


def _checked_host(arguments: argparse.Namespace) -> str:
    host, _ = listen_address("--listen", arguments.listen)
    if arguments.users and arguments.login_user:
        raise UsageError("--user has no effect with --users", "leave it out: each client logs in as itself")
    if not (is_loopback(host) or arguments.listen_insecure or (arguments.listen_tls and arguments.users)):
        raise UsageError(
            f"other machines could use {arguments.listen} without {'a login' if arguments.listen_tls else 'TLS'}",
            "pass --listen-tls and --users; on a trusted network, pass --listen-insecure",
        )
    return host


def _bind(server: grpc.aio.Server, address: str, tls: grpc.ServerCredentials | None) -> int:
    try:
        return server.add_insecure_port(address) if tls is None else server.add_secure_port(address, tls)
    except RuntimeError:
        hint = "choose a free port and an address of this machine with --listen"
        raise CommandFailed(f"cannot listen on {address}", hint) from None


def _credentials(folder: Path) -> grpc.ServerCredentials:
    """Each new connection gets the certificate that the folder holds then."""
    tls = ClientTls(folder, for_server=True)
    if not tls.files.certificate:
        raise UsageError(f"{folder} has no tls.crt and tls.key", "put the bridge's certificate and key there")

    def current() -> grpc.ServerCertificateConfiguration:
        return grpc.ssl_server_certificate_configuration([(tls.files.key, tls.files.certificate)])

    def renewed() -> grpc.ServerCertificateConfiguration | None:
        """None if unchanged. gRPC frees a replaced configuration, and crashes if another handshake is just starting."""
        served = tls.files
        tls.look_again()
        return None if tls.files is served else current()

    return grpc.dynamic_ssl_server_credentials(current(), renewed)  # type: ignore[arg-type]  # the stubs lack None
