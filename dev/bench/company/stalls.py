"""Times a trivial request to each node, from a process of its own so that the clients' work does not count."""

import asyncio
import struct
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from time import monotonic

PAUSE_SECONDS = 0.01
API_VERSIONS = struct.pack(">ihhih", 10, 18, 0, 0, -1)
"""A Kafka request that the event loop answers by itself."""


@asynccontextmanager
async def longest_stall(host: str, ports: Sequence[int], figures: dict[str, float], name: str) -> AsyncIterator[None]:
    """Set `figures[name]` to the slowest answer during the block, in milliseconds."""
    pipe = asyncio.subprocess.PIPE
    probe = await asyncio.create_subprocess_exec(
        sys.executable, __file__, host, *map(str, ports), stdin=pipe, stdout=pipe
    )
    assert probe.stdin is not None
    assert probe.stdout is not None
    try:
        await probe.stdout.readline()
        yield
    finally:
        probe.stdin.close()
        printed, _ = await probe.communicate()
    figures[name] = float(printed)


async def _probe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, end: asyncio.Task[str]) -> float:
    longest = 0.0
    while not end.done():
        sent_at = monotonic()
        writer.write(API_VERSIONS)
        await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
        longest = max(longest, monotonic() - sent_at)
        await asyncio.sleep(PAUSE_SECONDS)
    writer.close()
    return longest


async def _main(host: str, *ports: str) -> None:
    connections = [await asyncio.open_connection(host, port) for port in ports]
    end = asyncio.create_task(asyncio.to_thread(sys.stdin.read))
    print("connected", flush=True)
    print(1000 * max(await asyncio.gather(*(_probe(*connection, end) for connection in connections))))


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
