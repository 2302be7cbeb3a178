"""What telemetry costs a producer: `python -m tests.bench.telemetry`.

Whole runs on a shared machine differ by more than the few hundredths in question. So two clusters run side by side, one
with every signal exported and scraped, and `bench produce` goes back and forth between them in short bursts. Spans are
exported within the burst that has made them, not every five seconds, or the other cluster would pay for half of that.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import math
import os
import statistics
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from quorumlog import aio
from quorumlog.bench.measure import Settings
from quorumlog.bench.produce import produce
from quorumlog.cli.output import Progress
from quorumlog.node.config import FIELDS
from tests.integration.cluster import FAST, LocalCluster, free_ports
from tests.integration.collector import Collector, get

DEFAULTS: dict[str, object] = {name: FIELDS[name].default for name in FAST}
BURST_SECONDS = 0.5
PARTITIONS = 12
PAIRS = 30
"""On the same two clusters: they hold gigabytes by then. And 15 s of bursts, in which Prometheus scrapes once."""


class Side:
    """A cluster, and the variables of its nodes and its producer."""

    def __init__(self, cluster: LocalCluster, variables: dict[str, str], pages: list[str]) -> None:
        self._cluster, self._variables, self._pages = cluster, variables, pages

    async def records_per_second(self, api: str, number: int) -> float:
        settings = Settings("produce", BURST_SECONDS, PARTITIONS, 3, 100, api, 8 << 20, seed=number, own_nodes=3)
        scraped = self._pages if number == PAIRS // 2 else []
        with patch.dict(os.environ, self._variables):
            async with aio.connect(self._cluster.bootstrap) as client:
                scrapes = asyncio.gather(*(asyncio.to_thread(get, page, "/metrics") for page in scraped))
                figures = await produce(client, "bench", settings, Progress())
                await scrapes
        return figures.records / figures.seconds


@contextmanager
def side(variables: dict[str, str]) -> Iterator[Side]:
    with tempfile.TemporaryDirectory() as folder:
        cluster = LocalCluster(Path(folder), settings=DEFAULTS)
        pages = [f"127.0.0.1:{port}" for port in free_ports(3)] if variables else []
        try:
            for node, page in zip(cluster.nodes, pages, strict=False):
                node.configure(http_address=page, **DEFAULTS)
            with patch.dict(os.environ, variables):
                cluster.up().create_topic("bench", PARTITIONS)
            yield Side(cluster, variables or {"OTEL_SDK_DISABLED": "true"}, pages)
        finally:
            cluster.clean_up()


async def log_ratios(api: str, collector: Collector) -> list[float]:
    variables = {"OTEL_EXPORTER_OTLP_ENDPOINT": collector.endpoint, "OTEL_BSP_SCHEDULE_DELAY": "250"}
    found = []
    with side({}) as off, side(variables) as on:
        for number in range(PAIRS):
            rates = {one: await one.records_per_second(api, number) for one in ((off, on) if number % 2 else (on, off))}
            found.append(math.log(rates[on] / rates[off]))
    return found


async def main(rounds: int) -> None:
    collector = Collector()
    for api in ("send_many", "send"):
        found = [one for _ in range(rounds) for one in await log_ratios(api, collector)]
        assert collector.spans("send bench"), "the producer has not traced"
        assert collector.spans("append bench"), "the nodes have not traced"
        ratio, error = math.exp(statistics.mean(found)), statistics.stdev(found) / math.sqrt(len(found))
        print(f"{api}: {ratio:.3f} of the throughput without, standard error {error:.3f}, {len(found)} pairs")
    collector.close()
    logging.disable()  # at the exit the client complains that it is gone


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Measure what telemetry costs a producer.")
    parser.add_argument("--rounds", type=int, default=4, help=f"of {PAIRS} pairs, for each API (default 4)")
    asyncio.run(main(parser.parse_args().rounds))
