"""What telemetry costs a producer: `python -m dev.bench.telemetry`. Linux only.

The speed of a shared machine changes from one second to the next by more than the few hundredths in question. So two
clusters run at the same time, each under `bench produce` from a process of its own, and one has every signal exported
and scraped. Records for each second of processor time are told as well, since a disk that both wait for would hide a
cost. `--control` leaves telemetry off on both sides, to show what the method makes of nothing.
"""

import argparse
import asyncio
import math
import multiprocessing
import os
import statistics
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import Future, ProcessPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest.mock import patch

from quorumlog import aio
from quorumlog.cli.bench.measure import Settings
from quorumlog.cli.bench.produce import produce
from quorumlog.cli.output import Progress
from quorumlog.node.config.fields import FIELDS
from tests.harness.cluster import Cluster
from tests.harness.collector import Collector, get
from tests.harness.node import FAST
from tests.harness.ports import free_ports

DEFAULTS: dict[str, object] = {name: FIELDS[name].default for name in FAST}
ROUND_SECONDS = 15.0
"""In which Prometheus scrapes once."""
WARM_UP_SECONDS = 1.0
PARTITIONS = 12

Rates = dict[str, float]


def processor_seconds(pids: list[int]) -> float:
    fields = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids)
    return sum(int(one[11]) + int(one[12]) for one in fields) / os.sysconf("SC_CLK_TCK")


def measure(bootstrap: str, pids: list[int], settings: Settings) -> Rates:
    async def run() -> Rates:
        async with aio.connect(bootstrap) as client:
            own, nodes = time.process_time(), processor_seconds(pids)
            figures = await produce(client, "bench", settings, Progress())
            return {
                "records a second": figures.records / figures.seconds,
                "for the producer's processor time": figures.records / (time.process_time() - own),
                "for the nodes' processor time": figures.records / (processor_seconds(pids) - nodes),
            }

    return asyncio.run(run())


class Side:
    """A cluster, and the process of its producer."""

    def __init__(self, cluster: Cluster, producer: ProcessPoolExecutor, pages: list[str]) -> None:
        self._cluster, self._producer, self.pages = cluster, producer, pages

    def begin(self, api: str, seconds: float) -> Future[Rates]:
        settings = Settings("produce", seconds, PARTITIONS, 3, 100, api, 8 << 20, seed=1, own_nodes=3)
        pids = [node.pid for node in self._cluster.processes]
        return self._producer.submit(measure, self._cluster.bootstrap, pids, settings)


@contextmanager
def side(api: str, variables: dict[str, str]) -> Iterator[Side]:
    spawning = multiprocessing.get_context("spawn")
    with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(1, spawning) as producer:
        cluster = Cluster(settings=DEFAULTS, folder=Path(folder), bare=True)
        made = Side(cluster, producer, [f"127.0.0.1:{port}" for port in free_ports(3)] if variables else [])
        try:
            for node, page in zip(cluster.processes, made.pages, strict=False):
                node.configure(http_address=page, **DEFAULTS)
            with patch.dict(os.environ, variables or {"OTEL_SDK_DISABLED": "true"}):
                cluster.up().create_topic("bench", PARTITIONS)
                made.begin(api, WARM_UP_SECONDS).result()
            yield made
        finally:
            cluster.clean_up()


def log_ratios(api: str, variables: dict[str, str], order: tuple[bool, bool]) -> Rates:
    """One round, on new processes: two of the same kind may differ for as long as they live."""
    with ExitStack() as stack:
        sides = {is_on: stack.enter_context(side(api, variables if is_on else {})) for is_on in order}
        runs = {is_on: one.begin(api, ROUND_SECONDS) for is_on, one in sides.items()}
        wait(runs.values(), ROUND_SECONDS / 2)
        for page in sides[True].pages:
            get(page, "/metrics")
        on, off = runs[True].result(), runs[False].result()
    return {name: math.log(on[name] / off[name]) for name in on}


def main(api: str, rounds: int, *, control: bool) -> None:
    # Inherited by all. On two cores, rounds of `send` differed by a tenth; on one, by under two hundredths.
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    collector = Collector()
    variables = {} if control else {"OTEL_EXPORTER_OTLP_ENDPOINT": collector.endpoint}
    found = [log_ratios(api, variables, (number % 2 == 0, number % 2 == 1)) for number in range(rounds)]
    assert control or collector.spans("send bench"), "the producer has not traced"
    assert control or collector.spans("append bench"), "the nodes have not traced"
    collector.close()
    print(f"{api}, {rounds} rounds: one side's share of the other's, and its standard error")
    for name in found[0]:
        each = [one[name] for one in found]
        print(f"  {math.exp(statistics.mean(each)):.3f} ± {statistics.stdev(each) / math.sqrt(rounds):.3f}  {name}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Measure what telemetry costs a producer.")
    parser.add_argument("--api", choices=["send_many", "send"], default="send_many")
    parser.add_argument("--rounds", type=int, default=12, help=f"of {ROUND_SECONDS:g} s; at least 2 (default 12)")
    parser.add_argument("--control", action="store_true", help="leave telemetry off on both sides")
    arguments = parser.parse_args()
    main(arguments.api, arguments.rounds, control=arguments.control)
