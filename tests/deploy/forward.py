"""`forward.py ADDRESS PORT:TARGET_PORT...`: a TCP load balancer with one backend."""

import asyncio
import sys
from contextlib import closing, suppress
from functools import partial


async def copy(reader, writer):
    with closing(writer), suppress(ConnectionError):
        while data := await reader.read(1 << 16):
            writer.write(data)


async def forward(address, port, reader, writer):
    far_reader, far_writer = await asyncio.open_connection(address, port)
    await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))


async def main(address, *pairs):
    for port, target in (pair.split(":") for pair in pairs):
        await asyncio.start_server(partial(forward, address, target), port=port)
    print("forwarding")
    await asyncio.Event().wait()


asyncio.run(main(*sys.argv[1:]))
