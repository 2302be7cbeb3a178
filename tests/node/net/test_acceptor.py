"""Accepting connections, counted in iterations of the event loop."""

import asyncio
import errno
import socket
from contextlib import ExitStack, asynccontextmanager, suppress

import pytest
import uvloop

from quorumlog.node.net.acceptor import Acceptor


@asynccontextmanager
async def connecting(count, kind=socket.socket):
    """Yields a queue of the accepted transports, and the warnings. In the end no client may be left connected."""
    accepted, warnings = asyncio.Queue(), []

    class Protocol(asyncio.Protocol):
        connection_made = accepted.put_nowait

    with kind() as listening, ExitStack() as stack:
        listening.bind(("127.0.0.1", 0))
        acceptor = Acceptor(listening, Protocol, warnings.append)
        clients = [stack.enter_context(socket.create_connection(listening.getsockname(), 30)) for _ in range(count)]
        try:
            yield accepted, warnings
        finally:
            await acceptor.close()
            while not accepted.empty():
                accepted.get_nowait().close()
        for client in clients:
            with suppress(ConnectionResetError):
                assert await asyncio.to_thread(client.recv, 1) == b""


def test_waiting_clients_do_not_need_an_iteration_each():
    async def scene():
        async with connecting(100) as (accepted, _):
            for _ in range(20):
                await asyncio.sleep(0)
            assert accepted.qsize() > 50
            transport = accepted.get_nowait()
            assert transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
            transport.close()

    uvloop.run(scene())


@pytest.mark.parametrize("iterations", range(5))
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_closing_leaks_no_connection_that_is_just_arriving(run, iterations):
    async def scene():
        async with connecting(3) as (_, warnings):
            for _ in range(iterations):
                await asyncio.sleep(0)
        assert not warnings

    run(scene())


def test_it_goes_on_after_running_out_of_descriptors():
    errors = [OSError(errno.EMFILE, "Too many open files")]

    class Exhausted(socket.socket):
        def accept(self):
            if errors:
                raise errors.pop()
            return super().accept()

    async def scene():
        async with connecting(1, Exhausted) as (accepted, warnings):
            (await asyncio.wait_for(accepted.get(), 30)).close()
            assert len(warnings) == 1

    uvloop.run(scene())
