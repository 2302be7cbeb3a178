"""The CPU of three idle nodes while groups hold every partition past its retention, beside release 0.7.

Both clusters run at once. Each has one record in each partition, and as many groups as partitions, which have read
nothing. Then the nodes' clocks are set eight days ahead. Release 0.7 deletes the records, and so holds nothing.
"""

import argparse
import asyncio
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from quorumlog import aio
from quorumlog.cli.arguments import duration, positive
from tests.bench.company.measure import idle_percent
from tests.bench.compare import FOLDER, clusters
from tests.compat.release import Release

TOPICS = 100
SETTLE_SECONDS = 90
CLOCK = """\
import os, time
real_time_ns = time.time_ns
time.time_ns = lambda: real_time_ns() + 8 * 86_400 * 10**9 * os.path.exists({mark!r})
"""


@asynccontextmanager
async def prepared(build: Path, partitions: int) -> AsyncIterator[tuple[clusters.Cluster, aio.Client]]:
    """`build` is on the nodes' import path. Their clocks jump when it gets the file `later`."""
    (build / "sitecustomize.py").write_text(CLOCK.format(mark=str(build / "later")))
    with clusters.running(clusters.Quorumlog, FOLDER, build, build=build) as cluster:
        async with aio.connect(cluster.grpc_address) as client:
            async with client.producer() as producer:
                for topic in map(str, range(TOPICS)):
                    await client.topics.create(topic, partitions=partitions // TOPICS, timeout=120)
                    for partition in range(partitions // TOPICS):
                        await producer.send(topic, b"unread", partition=partition)
                        await client.groups.reset(f"{topic}-{partition}", topic, to="earliest")
            (build / "later").touch()
            yield cluster, client


async def main(folder: Path, partitions: int, seconds: float) -> None:
    for name in "old", "new":
        (folder / name).mkdir()
    Release(folder / "old", "0.7")
    async with (
        prepared(folder / "old", partitions) as (old, old_client),
        prepared(folder / "new", partitions) as (new, new_client),
    ):
        await asyncio.sleep(SETTLE_SECONDS)
        assert (await old_client.offsets("0", at="earliest"))[0] == 1, "the clocks have not moved"
        assert (await new_client.offsets("0", at="earliest"))[0] == 0, "nothing is held"
        before, now = await asyncio.gather(idle_percent(old, seconds), idle_percent(new, seconds))
    print(f"% of a core: 0.7 {before:.2f}, this version {now:.2f}; ratio {now / before:.2f}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser("python -m tests.bench.held", description=__doc__)
    parser.add_argument("--partitions", type=positive, default=1000, help=f"a multiple of {TOPICS} (default 1000)")
    parser.add_argument("--seconds", type=duration, default=60.0, help="of the measurement (default 60)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        asyncio.run(main(Path(temporary), options.partitions, options.seconds))
