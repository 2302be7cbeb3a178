"""Results as Markdown."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tests.bench.compare.plan import SYSTEMS
from tests.bench.compare.results import Results


class Row(NamedTuple):
    label: str
    workload: str
    figure: str = "per_second"

    @property
    def higher_is_better(self) -> bool:
        return self.figure.endswith("per_second")


class Ratio(NamedTuple):
    """quorumlog's figure in `row`, divided by the peer's in the same or another workload."""

    row: Row
    peer: str
    target: float
    peer_workload: str = ""


ROWS = (
    Row("Produce 100 B, records/s", "produce-100"),
    Row("Produce 1 kB, records/s", "produce-1000"),
    Row("Bulk 100 B, records/s", "bulk-100"),
    Row("Bulk 1 kB, records/s", "bulk-1000"),
    Row("Consume, records/s", "consume"),
    Row("Queue: publish, messages/s", "queue", "sent_per_second"),
    Row("Queue: receive and ack, messages/s", "queue"),
    Row("50 waiting clients, records/s", "clients"),
    Row("50 waiting clients, p99 ms", "clients", "p99_ms"),
    Row("One record, p50 ms", "latency", "p50_ms"),
    Row("One record, p99 ms", "latency", "p99_ms"),
    Row("End to end, p50 ms", "end-to-end", "p50_ms"),
    Row("End to end, p99 ms", "end-to-end", "p99_ms"),
    Row("Failover, ms", "failover", "stall_ms"),
    Row("Bytes written per byte and node", "disk", "per_byte"),
    Row("Node memory, idle MB", "disk", "rss_idle_mb"),
    Row("Node memory, peak MB", "disk", "rss_peak_mb"),
)
RATIOS = (
    Ratio(Row("One record, p50", "latency", "p50_ms"), "kafka-fsync", 0.8),
    Ratio(Row("50 waiting clients", "clients"), "rabbitmq", 1.0),
    Ratio(Row("`send`, 100 B", "produce-100"), "kafka-fsync", 1.3),
    Ratio(Row("`send_many`, 100 B, against the Java tool", "bulk-100"), "kafka", 1.3),
    Ratio(Row("`send_many`, 1 kB, against confluent-kafka", "bulk-1000"), "kafka-fsync", 1.1, "produce-1000"),
    Ratio(Row("Consume record by record", "consume"), "kafka", 1.3),
    Ratio(Row("Failover", "failover", "stall_ms"), "rabbitmq", 0.3),
)


def number(value: float) -> str:
    """Round to three significant digits."""
    rounded = f"{value:.3g}"
    return f"{float(rounded):,.0f}" if value >= 100 else rounded


def values(results: Results, row: Row) -> dict[str, float]:
    """Return the figure of each system that has it."""
    medians = {system: results.median(system, row.workload, row.figure) for system in SYSTEMS}
    return {system: value for system, value in medians.items() if value is not None}


def report(results: Results) -> str:
    """Return the table of figures, the conditions, and the table of ratios."""
    parts = [markdown(list(_figures(results))), *_notes(results), markdown(list(_ratios(results)))]
    return "\n\n".join(parts) + "\n"


def markdown(lines: Sequence[Sequence[str]]) -> str:
    """Return a table whose first line is the header."""
    header, *body = ("| " + " | ".join(line) + " |" for line in lines)
    return "\n".join([header, "|---|" + "--:|" * (len(lines[0]) - 1), *body])


def _figures(results: Results) -> Iterator[list[str]]:
    systems = [system for system in SYSTEMS if any(sample.system == system for sample in results.samples)]
    yield ["Best in bold", *(SYSTEMS[system].label for system in systems)]
    for row in ROWS:
        found = values(results, row)
        best = (max if row.higher_is_better else min)(found.values(), default=0)
        cells = []
        for system in systems:
            text = number(found[system]) if system in found else ""
            text = f"**{text}**" if text == number(best) else text
            failures = sum(not sample.figures for sample in results.of(system, row.workload))
            if failures:
                text = f"{text} ({failures} failed)" if text else "failed"
            cells.append(text)
        if any(cells):
            yield [row.label, *cells]


def _ratios(results: Results) -> Iterator[list[str]]:
    yield ["quorumlog divided by the peer", "Peer", "Ratio", "Target", "Met"]
    for row, peer, target, peer_workload in RATIOS:
        ours = results.median("quorumlog", row.workload, row.figure)
        theirs = results.median(peer, peer_workload or row.workload, row.figure)
        if ours and theirs:
            ratio = ours / theirs
            bound, met = ("at least", ratio >= target) if row.higher_is_better else ("at most", ratio <= target)
            yield [row.label, SYSTEMS[peer].label, f"{ratio:.2f}", f"{bound} {target}", "yes" if met else "no"]


def _notes(results: Results) -> Iterator[str]:
    for place, (conditions, _) in enumerate(Counter(one.conditions for one in results.samples).most_common()):
        samples = [one for one in results.samples if one.conditions == conditions]
        rounds = max(one.round for one in samples)
        which = ", ".join(dict.fromkeys(f"{one.system} {one.workload}" for one in samples))
        how = "One round" if rounds == 1 else f"Medians of up to {rounds} rounds"
        yield f"{how}{f' of {which}' if place else ''} on {conditions}."
    for system, reason in results.skipped.items():
        yield f"{SYSTEMS[system].label} was skipped: {reason}."
