"""A member of a group: writes every record it has handled as a line into a file, until it is killed."""

import asyncio
import sys
from pathlib import Path

from quorumlog import aio


async def consume(bootstrap: str, topic: str, group: str, path: Path) -> None:
    async with (
        aio.connect(bootstrap) as client,
        client.consumer(topic, group=group, session_timeout=2.0) as consumer,
    ):
        with path.open("a", buffering=1) as handled:
            async for record in consumer:
                assert record.value is not None
                handled.write(f"{record.partition} {record.offset} {record.value.decode()}\n")


if __name__ == "__main__":
    asyncio.run(consume(sys.argv[1], sys.argv[2], sys.argv[3], Path(sys.argv[4])))
