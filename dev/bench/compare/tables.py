"""Results as Markdown."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from dev.bench.compare.plan import BASELINES, SYSTEMS, WORKLOADS
from dev.bench.compare.results import Results, Sample, Spread


class Row(NamedTuple):
    label: str
    workload: str
    figure: str = "per_second"

    @property
    def higher_is_better(self) -> bool:
        return self.figure.endswith("per_second")


ROWS = (
    Row("Produce 100 B, records/s", "produce-100"),
    Row("Produce 1 kB, records/s", "produce-1000"),
    Row("Keyed JSON, records/s", "events"),
    Row("Bulk 100 B, records/s", "bulk-100"),
    Row("Bulk 1 kB, records/s", "bulk-1000"),
    Row("Consume, records/s", "consume"),
    Row("Consume singly sent, records/s", "singles"),
    Row("Queue: publish, messages/s", "queue", "sent_per_second"),
    Row("Queue: receive and ack with prefetch 1000, messages/s", "queue"),
    Row("Queue: receive and ack on defaults, messages/s", "defaults"),
    Row("Four workers with prefetch 100, messages/s", "shared"),
    Row("Ordered by key with prefetch 1000, messages/s", "ordered"),
    Row("50 backlogs with prefetch 10, messages/s", "backlogs"),
    Row("Prefetch 1: receive and ack, messages/s", "prefetch-1"),
    Row("50 waiting clients, records/s", "clients"),
    Row("50 waiting clients, p99 ms", "clients", "p99_ms"),
    Row("50 handlers on four producers, records/s", "handlers"),
    Row("50 handlers on four producers, p99 ms", "handlers", "p99_ms"),
    Row("One record, p50 ms", "latency", "p50_ms"),
    Row("One record, p99 ms", "latency", "p99_ms"),
    Row("Record end to end, p50 ms", "end-to-end", "p50_ms"),
    Row("Record end to end, p99 ms", "end-to-end", "p99_ms"),
    Row("Job end to end, p50 ms", "job", "p50_ms"),
    Row("Job end to end, p99 ms", "job", "p99_ms"),
    Row("Wide topic, p50 ms", "wide", "p50_ms"),
    Row("Scattered records, p50 ms", "scattered", "p50_ms"),
    Row("Scattered records, CPU ms each", "scattered", "cpu_ms"),
    Row("Scattered jobs, p50 ms", "scattered-jobs", "p50_ms"),
    Row("Scattered jobs, CPU ms each", "scattered-jobs", "cpu_ms"),
    Row("50 Celery workers: idle, % of a core", "celery", "idle_cpu_percent"),
    Row("50 Celery workers: a task, p50 ms", "celery", "p50_ms"),
    Row("Leader killed, ms", "failover", "stall_ms"),
    Row("Leader frozen, ms", "frozen", "stall_ms"),
    Row("Produce 100 B: client's CPU, µs each", "produce-100", "client_cpu_us"),
    Row("Produce 100 B: nodes' CPU, µs each", "produce-100", "nodes_cpu_us"),
    Row("Keyed JSON: client's CPU, µs each", "events", "client_cpu_us"),
    Row("Keyed JSON: nodes' CPU, µs each", "events", "nodes_cpu_us"),
    Row("Produce 1 kB: client's CPU, µs each", "produce-1000", "client_cpu_us"),
    Row("Produce 1 kB: nodes' CPU, µs each", "produce-1000", "nodes_cpu_us"),
    Row("Bulk 1 kB: client's CPU, µs each", "bulk-1000", "client_cpu_us"),
    Row("Bulk 1 kB: nodes' CPU, µs each", "bulk-1000", "nodes_cpu_us"),
    Row("Publish to a queue: client's CPU, µs each", "queue", "sent_client_cpu_us"),
    Row("Publish to a queue: nodes' CPU, µs each", "queue", "sent_nodes_cpu_us"),
    Row("Receive and ack: client's CPU, µs each", "queue", "client_cpu_us"),
    Row("Receive and ack: nodes' CPU, µs each", "queue", "nodes_cpu_us"),
    Row("Four workers: nodes' CPU, µs each", "shared", "nodes_cpu_us"),
    Row("Ordered by key: nodes' CPU, µs each", "ordered", "nodes_cpu_us"),
    Row("Bytes written per byte and node", "disk", "per_byte"),
    Row("Node memory, idle MB", "disk", "rss_idle_mb"),
    Row("Node memory, peak MB", "disk", "rss_peak_mb"),
)
VARIANTS = (
    Row("TLS: produce 100 B, records/s", "tls-produce"),
    Row("TLS: one record, p50 ms", "tls-latency", "p50_ms"),
    Row("Zones: produce 100 B, records/s", "zones-produce"),
    Row("Zones: one record, p50 ms", "zones-latency", "p50_ms"),
    Row("Zones: job end to end, p50 ms", "zones-job", "p50_ms"),
    Row("Defaults against prefetch 1000, messages/s", "defaults"),
    Row("Four workers against one, messages/s", "shared"),
    Row("Ordered by key against unordered, messages/s", "ordered"),
)
"""Shown as ratios to their plain workloads."""
SAME_CLIENT = {
    "Kafka client ÷ Kafka, fsync": ("quorumlog-kafka", "kafka-fsync"),
    "Kafka client ÷ Kafka, no fsync": ("quorumlog-kafka", "kafka"),
    "AMQP client ÷ RabbitMQ": ("quorumlog-amqp", "rabbitmq"),
}
OWN_CLIENT = {f"÷ {system.label}": ("quorumlog", name) for name, system in SYSTEMS.items() if not system.ours}
RELEASES = {SYSTEMS[name].label: (name, baseline) for name, baseline in BASELINES.items()}


def number(value: float) -> str:
    """Round to three significant digits."""
    rounded = f"{value:.3g}"
    return f"{float(rounded):,.0f}" if value >= 100 else rounded


def values(results: Results, row: Row) -> dict[str, Spread]:
    """Return the figure of each system that has it."""
    spreads = {system: results.spread(system, row.workload, row.figure) for system in SYSTEMS}
    return {system: value for system, value in spreads.items() if value is not None}


def report(results: Results) -> str:
    """Return all tables and the conditions."""
    parts = [
        *_section(
            "Ratios with the same client",
            "quorumlog's figure divided by the peer's, with confluent-kafka or pika on both.",
            _ratios(results, SAME_CLIENT),
        ),
        *_section(
            "Ratios with quorumlog's own client",
            "quorumlog's figure divided by the peer's. These compare the clients as well as the servers.",
            _ratios(results, OWN_CLIENT),
        ),
        *_section(
            "Ratios to the baseline",
            "This version's figure divided by the earlier release's.",
            _ratios(results, RELEASES),
        ),
        *_section(
            "TLS, zones and kinds of queues",
            "Each figure is divided by that of the same system's plain run in the same round.",
            _variants(results),
        ),
        *_section("Figures", "Each system's own measurements, over all rounds.", _figures(results)),
        "## Conditions",
        *_notes(results),
    ]
    if trips := [one.figures["round_trip_ms"] for one in results.samples if "round_trip_ms" in one.figures]:
        parts.append(f"Between zones, a round trip took {cell(Spread.of(trips))} ms.")
    return "\n\n".join(parts) + "\n"


def markdown(lines: Sequence[Sequence[str]]) -> str:
    """Return a table whose first line is the header."""
    header, *body = ("| " + " | ".join(line) + " |" for line in lines)
    return "\n".join([header, "|---|" + "--:|" * (len(lines[0]) - 1), *body])


def cell(spread: Spread) -> str:
    median, low, high = map(number, spread)
    return median if low == high else f"{median} ({low}\N{EN DASH}{high})"


def _figures(results: Results) -> Iterator[list[str]]:
    systems = measured(results)
    yield ["Median (range)", *(SYSTEMS[system].label for system in systems)]
    for row in ROWS:
        if any(cells := [figure_cell(results, system, row, cell) for system in systems]):
            yield [row.label, *cells]


def measured(results: Results) -> list[str]:
    """Return the systems that have a sample."""
    return [system for system in SYSTEMS if any(sample.system == system for sample in results.samples)]


def figure_cell(results: Results, system: str, row: Row, show: Callable[[Spread], str]) -> str:
    spread = results.spread(system, row.workload, row.figure)
    return _with_failures(show(spread) if spread else "", results.of(system, row.workload))


def _with_failures(text: str, samples: Sequence[Sample]) -> str:
    if failures := sum(not sample.figures for sample in samples):
        return f"{text} ({failures} failed)" if text else "failed"
    return text


def ratio_cell(ratios: Sequence[float]) -> str:
    """Return their median and range, to two significant digits."""
    return cell(Spread(*(float(f"{value:.2g}") for value in Spread.of(ratios)))) if ratios else ""


def _ratios(results: Results, pairs: Mapping[str, tuple[str, str]]) -> Iterator[list[str]]:
    yield ["Ratio (range)", *pairs]
    for row in ROWS:
        ratios = [results.ratios((one, row.workload), (to, row.workload), row.figure) for one, to in pairs.values()]
        yield [row.label, *map(ratio_cell, ratios)]


def _variants(results: Results) -> Iterator[list[str]]:
    yield ["Ratio (range)", *(system.label for system in SYSTEMS.values())]
    for row in VARIANTS:
        cells, plain = [], WORKLOADS[row.workload].plain
        for system in SYSTEMS:
            ratios = results.ratios((system, row.workload), (system, plain), row.figure)
            cells.append(_with_failures(ratio_cell(ratios), results.of(system, row.workload)))
        yield [row.label, *cells]


def _section(title: str, text: str, lines: Iterable[list[str]]) -> list[str]:
    """Return a titled table without its empty rows and columns, or nothing if all are empty."""
    header, *body = lines
    body = [line for line in body if any(line[1:])]
    kept = [column for column in range(len(header)) if any(line[column] for line in body)]
    table = [[line[column] for column in kept] for line in (header, *body)]
    return [f"## {title}", text, markdown(table)] if body else []


def _notes(results: Results) -> Iterator[str]:
    """Yield the conditions of the measurements, and what was skipped."""
    for place, (conditions, _) in enumerate(Counter(one.conditions for one in results.samples).most_common()):
        samples = [one for one in results.samples if one.conditions == conditions]
        which = ", ".join(dict.fromkeys(f"{one.system} {one.workload}" for one in samples))
        yield f"Measured{f' {which}' if place else ''} on {conditions}."
    if not all(sample.pairing for sample in results.samples):
        yield "Figures without a ratio may have been measured minutes apart."
    for system, reason in results.skipped.items():
        yield f"{SYSTEMS[system].label} was skipped: {reason}."
