"""Starts the ZeroMQ bridge, and stops it on a signal."""

import argparse
import asyncio
import signal
from contextlib import closing

from quorumlog import aio
from quorumlog.cli.arguments import CLIENT_ID
from quorumlog.cli.errors import INTERRUPTED, CommandFailed, UsageError
from quorumlog.cli.output import note
from quorumlog.cli.waiting import Waiting
from quorumlog.common.addresses import is_loopback
from quorumlog.tools.bridges.counts import BridgeCounts
from quorumlog.tools.bridges.zeromq import topics
from quorumlog.tools.bridges.zeromq.jobs import JobServer
from quorumlog.tools.bridges.zeromq.sockets import BridgeSocket
from quorumlog.tools.notation.text import counted
from quorumlog.util.signals import handling_async

STOP_SECONDS = 30.0


async def run(arguments: argparse.Namespace, counts: BridgeCounts) -> int:
    """Return the exit code. The first signal lets received messages commit; a second one does not wait for that."""
    if not arguments.listen_insecure:
        _check_local(arguments.bind)
    loop, code = asyncio.get_running_loop(), 0

    def on_signal(number: int) -> None:
        nonlocal code
        code = INTERRUPTED if number == signal.SIGINT else 0
        loop.call_later(0 if socket.stopping else STOP_SECONDS, abort)
        socket.stopping = True

    def abort() -> None:
        serving.cancel()
        loop.call_later(0.5, abort)  # closing the producer and the client waits for the cluster too

    with closing(BridgeSocket(arguments.mode, arguments.bind, arguments.connect, _print_ready)) as socket:
        serving = asyncio.create_task(_serve(arguments, socket, counts))
        try:
            with handling_async(on_signal):
                await serving
        except asyncio.CancelledError:
            raise CommandFailed(
                "stopped before the cluster answered: the last messages may not be stored", "run quorumlog doctor"
            ) from None
    return code


def _check_local(endpoints: list[str]) -> None:
    """Whoever reaches the socket acts with the bridge's login. It refuses other transports than tcp and ipc itself."""
    for endpoint in endpoints:
        host = endpoint.removeprefix("tcp://").rpartition(":")[0]
        if endpoint.startswith("tcp://") and host and not (is_loopback(host) or host == "lo"):
            raise UsageError(
                f"other machines could use {endpoint!r} without a login",
                "bind to tcp://127.0.0.1:PORT or ipc://PATH; on a trusted network, pass --listen-insecure",
            )


def _print_ready(endpoints: list[str]) -> None:
    print("ready", ",".join(endpoints), flush=True)


async def _serve(arguments: argparse.Namespace, socket: BridgeSocket, counts: BridgeCounts) -> None:
    mode, name, waiting = arguments.mode, arguments.name, Waiting(patient=True)
    if mode == "sub":
        for prefix in arguments.subscribe or [""]:
            socket.subscribe(prefix)
    async with aio.connect(arguments.bootstrap, tls=arguments.tls, client_id=CLIENT_ID, on_waiting=waiting) as client:
        if mode == "jobs":
            async with client.worker(name, prefetch=arguments.prefetch) as worker:
                await JobServer(worker, socket, arguments.ack_timeout, counts).run()
        elif mode == "router":
            await topics.append_and_reply(client, socket, name, counts)
        elif mode == "pub":
            await topics.publish(client, socket, name, counts)
        elif skipped := await topics.append(client, socket, name, counts, note):
            raise CommandFailed(
                f"skipped {counted(skipped, 'message')}", "the router mode tells senders of such errors"
            )
