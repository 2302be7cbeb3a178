"""Results as Markdown."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tests.bench.compare.plan import SYSTEMS
from tests.bench.compare.results import Results, Spread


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
    Row("Queue: receive and ack, messages/s", "queue"),
    Row("50 backlogs: receive and ack, messages/s", "backlogs"),
    Row("Prefetch 1: receive and ack, messages/s", "prefetch-1"),
    Row("50 waiting clients, records/s", "clients"),
    Row("50 waiting clients, p99 ms", "clients", "p99_ms"),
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
    Row("TLS: produce 100 B, records/s", "tls-produce"),
    Row("TLS: one record, p50 ms", "tls-latency", "p50_ms"),
    Row("Zones: round trip between nodes, ms", "zones-latency", "round_trip_ms"),
    Row("Zones: produce 100 B, records/s", "zones-produce"),
    Row("Zones: one record, p50 ms", "zones-latency", "p50_ms"),
    Row("Zones: job end to end, p50 ms", "zones-job", "p50_ms"),
    Row("Leader killed, ms", "failover", "stall_ms"),
    Row("Leader frozen, ms", "frozen", "stall_ms"),
    Row("Produce 100 B: client's CPU, µs each", "produce-100", "client_cpu_us"),
    Row("Produce 100 B: nodes' CPU, µs each", "produce-100", "nodes_cpu_us"),
    Row("Produce 1 kB: client's CPU, µs each", "produce-1000", "client_cpu_us"),
    Row("Produce 1 kB: nodes' CPU, µs each", "produce-1000", "nodes_cpu_us"),
    Row("Bulk 1 kB: client's CPU, µs each", "bulk-1000", "client_cpu_us"),
    Row("Bulk 1 kB: nodes' CPU, µs each", "bulk-1000", "nodes_cpu_us"),
    Row("Receive and ack: client's CPU, µs each", "queue", "client_cpu_us"),
    Row("Receive and ack: nodes' CPU, µs each", "queue", "nodes_cpu_us"),
    Row("Bytes written per byte and node", "disk", "per_byte"),
    Row("Node memory, idle MB", "disk", "rss_idle_mb"),
    Row("Node memory, peak MB", "disk", "rss_peak_mb"),
)


def number(value: float) -> str:
    """Round to three significant digits."""
    rounded = f"{value:.3g}"
    return f"{float(rounded):,.0f}" if value >= 100 else rounded


def values(results: Results, row: Row) -> dict[str, Spread]:
    """Return the figure of each system that has it."""
    spreads = {system: results.spread(system, row.workload, row.figure) for system in SYSTEMS}
    return {system: value for system, value in spreads.items() if value is not None}


def report(results: Results) -> str:
    """Return the table of figures and the conditions."""
    parts = [markdown(list(_figures(results))), *_notes(results)]
    return "\n\n".join(parts) + "\n"


def markdown(lines: Sequence[Sequence[str]]) -> str:
    """Return a table whose first line is the header."""
    header, *body = ("| " + " | ".join(line) + " |" for line in lines)
    return "\n".join([header, "|---|" + "--:|" * (len(lines[0]) - 1), *body])


def cell(spread: Spread) -> str:
    median, low, high = map(number, spread)
    return median if low == high else f"{median} ({low}\N{EN DASH}{high})"


def _figures(results: Results) -> Iterator[list[str]]:
    systems = [system for system in SYSTEMS if any(sample.system == system for sample in results.samples)]
    yield ["Median (range)", *(SYSTEMS[system].label for system in systems)]
    for row in ROWS:
        found = values(results, row)
        cells = []
        for system in systems:
            text = cell(found[system]) if system in found else ""
            failures = sum(not sample.figures for sample in results.of(system, row.workload))
            if failures:
                text = f"{text} ({failures} failed)" if text else "failed"
            cells.append(text)
        if any(cells):
            yield [row.label, *cells]


def _notes(results: Results) -> Iterator[str]:
    for place, (conditions, _) in enumerate(Counter(one.conditions for one in results.samples).most_common()):
        samples = [one for one in results.samples if one.conditions == conditions]
        which = ", ".join(dict.fromkeys(f"{one.system} {one.workload}" for one in samples))
        yield f"Measured{f' {which}' if place else ''} on {conditions}."
    for system, reason in results.skipped.items():
        yield f"{SYSTEMS[system].label} was skipped: {reason}."
