"""Figures that must stay below a limit: paths that programs take by default, and costs that must not grow."""

from collections import Counter
from collections.abc import Callable, Iterator
from statistics import median
from typing import NamedTuple
from unittest.mock import patch

from dev.bench.features.row import BASES, GROWTH, Row
from dev.bench.features.rows import ROWS, library
from dev.bench.features.site import Site
from quorumlog.aio.rpc.requests import Requests

DUE_PER_SECOND = 500
DUE_SECONDS = 4
ORDERED_JOBS = 400


class Figure(NamedTuple):
    label: str
    value: float
    limit: float


class Bench(NamedTuple):
    """A figure is the median of `rounds`, unless one is long. Its two sides are measured right after each other."""

    site: Site
    rounds: int
    scale: float

    def sized(self, size: int) -> int:
        return max(1, round(size * self.scale))

    def ratio(self, row: Row, size: int, other: Row, other_size: int, part: str = "cpu") -> float:
        def cost(one: Row, count: int) -> float:
            return getattr(one.measure(self.site, self.sized(count)), part)

        return median(cost(row, size) / cost(other, other_size) for _ in range(self.rounds))

    def in_bases(self, name: str, growth: int = GROWTH) -> float:
        row = ROWS[name]
        return self.ratio(row, growth * row.size, BASES[row.base], BASES[row.base].size)


def priorities(bench: Bench) -> Iterator[Figure]:
    row = ROWS["queues.100-priorities"]
    for backlog, rounds in (50_000, bench.rounds), (500_000, 1):
        label = f"100 priorities: a job at a backlog of {bench.sized(backlog):,}, against {bench.sized(5000):,}"
        yield Figure(label, bench._replace(rounds=rounds).ratio(row, backlog, row, 5000), 1.5)


def concurrency(bench: Bench) -> Iterator[Figure]:
    yield Figure("`worker.run(concurrency=8)`, in jobs", bench.in_bases("queues.run-concurrency-8"), 1.5)


def defaults(bench: Bench) -> Iterator[Figure]:
    yield Figure("`worker.run` on defaults, in jobs", bench.in_bases("queues.run"), 4)
    yield Figure("`quorumlog work` on defaults, in jobs", bench.in_bases("cli.work"), 4)


def ordered(bench: Bench) -> Iterator[Figure]:
    site = bench.site
    jobs = bench.sized(ORDERED_JOBS)

    def last_index(queue: str) -> int:
        replicas = (replica for node in site.client.cluster.status().nodes for replica in node.replicas)
        return max(replica.last_index for replica in replicas if replica.topic == queue)

    def entries(ordered_by: str | None) -> int:
        with site.stack:
            queue = site.filled_queue(jobs, ordered_by=ordered_by)
            before = last_index(queue)
            site.run(queue, jobs, prefetch=1)
            return last_index(queue) - before

    ratio = median(entries("key") / entries(None) for _ in range(bench.rounds))
    yield Figure("Order by key, no key repeating: Raft entries against unordered", ratio, 1.2)


def consume(bench: Bench) -> Iterator[Figure]:
    yield Figure("gRPC `Consume` on defaults, in jobs", bench.in_bases("grpc.consume"), 20)
    yield Figure("gRPC `Consume` with `lists`, in jobs", bench.in_bases("grpc.consume-lists"), 3)


def headers(bench: Bench) -> Iterator[Figure]:
    many = ROWS["amqp.headers-1000-bindings"]
    ratio = bench._replace(rounds=1).ratio(many, 20_000, ROWS["amqp.headers-1-binding"], 20_000, "nodes")
    yield Figure("Headers exchange: the nodes' CPU with 1,000 bindings, against one", ratio, 1.2)


def delayed(bench: Bench) -> Iterator[Figure]:
    yield Figure("One send in ten is delayed, in sends", bench.in_bases("timers.send-one-in-ten"), 1.5)


def due(bench: Bench) -> Iterator[Figure]:
    with bench.site.stack:
        library.fall_due(bench.site, DUE_PER_SECOND * DUE_SECONDS, DUE_SECONDS)
    cores = bench.site.meter.cost.nodes * DUE_PER_SECOND / 1e6
    yield Figure("500 delayed messages fall due each second: share of a core", cores, 0.15)


def lookups(bench: Bench) -> Iterator[Figure]:
    indexed = ROWS["tables.send-with-lookups"]
    ratio = bench._replace(rounds=1).ratio(indexed, 60_000, ROWS["tables.send"], 60_000, "nodes")
    yield Figure("Writing to a compacted topic: the nodes' CPU with lookups, against without", ratio, 2.5)


def exactly_once(bench: Bench) -> Iterator[Figure]:
    ratio = bench.in_bases("transactions.loop-48-partitions", growth=1)
    yield Figure("The exactly-once loop on 48 partitions with a small backlog, in sends", ratio, 4)


def schedule(bench: Bench) -> Iterator[Figure]:
    site = bench.site
    library.among_topics(site, bench.sized(1000))
    with patch.object(Requests, "ask", autospec=True, side_effect=Requests.ask) as ask, site.meter(1):
        assert len(site.client.schedules.list()) == 1
    asked = Counter(call.args[1] for call in ask.call_args_list)
    label = f"A schedule among {bench.sized(1000):,} topics, in {site.meter.cost.wall / 1e6:.2f} s"
    yield Figure(f"{label}: requests to each node, besides one for the topics", (asked.total() - 1) / len(asked), 1)


TARGETS: dict[str, Callable[[Bench], Iterator[Figure]]] = {
    function.__name__.replace("_", "-"): function
    # `schedule` comes last, because it leaves its topics behind.
    for function in (
        *(priorities, concurrency, defaults, ordered, consume),
        *(headers, delayed, due, lookups, exactly_once, schedule),
    )
}
