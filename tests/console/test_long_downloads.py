"""A response may outlast the time limit of an exchange, but only while the caller reads it."""

import asyncio
import socket
from contextlib import closing, suppress

import pytest
import uvicorn
from starlette.responses import StreamingResponse

from quorumlog.console import server

pytestmark = [pytest.mark.slow, pytest.mark.processes]

LIMIT_SECONDS = 0.5
CHUNKS = 30
CHUNK_BYTES = 1 << 20


async def slow_download(scope, receive, send):
    async def chunks():
        for _ in range(CHUNKS):
            await asyncio.sleep(2 * LIMIT_SECONDS / CHUNKS)
            yield bytes(CHUNK_BYTES)

    await StreamingResponse(chunks())(scope, receive, send)


async def received_bytes(address, pause_seconds):
    reader, writer = await asyncio.open_connection(*address)
    writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
    await asyncio.sleep(pause_seconds)
    total = 0
    with suppress(ConnectionResetError), closing(writer):
        while data := await reader.read(CHUNK_BYTES):
            total += len(data)
    return total


def test_a_download_outlasts_the_limit_unless_nobody_reads_it(monkeypatch):
    monkeypatch.setattr(server, "EXCHANGE_SECONDS", LIMIT_SECONDS)

    async def run():
        config = uvicorn.Config(slow_download, http=server._Connection, ws="none", lifespan="off", log_config=None)
        running = uvicorn.Server(config)
        with socket.create_server(("127.0.0.1", 0)) as listening:
            serving = asyncio.create_task(running.serve([listening]))
            try:
                pauses = 0, 6 * LIMIT_SECONDS
                return [await received_bytes(listening.getsockname(), pause) for pause in pauses]
            finally:
                running.should_exit = True
                await serving

    reading, stalled = asyncio.run(run())
    assert reading > CHUNKS * CHUNK_BYTES > stalled
