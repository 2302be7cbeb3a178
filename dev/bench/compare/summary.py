"""The main rows of the results, and what they mean, for the top of the performance page."""

import re
from typing import NamedTuple

from dev.bench.compare.plan import SYSTEMS
from dev.bench.compare.results import Results
from dev.bench.compare.tables import ROWS, Row, figure_cell, markdown, measured, number, ratio_cell

NAMES = {
    "quorumlog": "With its own client",
    "quorumlog-kafka": "With the same Kafka client",
    "quorumlog-amqp": "With the same AMQP client",
    "kafka-fsync": "Kafka with fsync",
    "kafka": "Kafka without fsync",
    "rabbitmq": "RabbitMQ",
}
"""How a sentence names each system. One of ours begins the sentence, and a peer stands within it."""
ROUNDS_FOR_A_VERDICT = 2


class Headline(NamedTuple):
    """A row, what it measures, and the two systems that its sentence compares."""

    label: str
    meaning: str
    ours: str
    peer: str


HEADLINES = (
    Headline("Produce 100 B, records/s", "One client sends small records without waiting.", "quorumlog", "kafka-fsync"),
    Headline("Keyed JSON, records/s", "The same with events that have a key and three headers.", "quorumlog", "kafka"),
    Headline("Consume, records/s", "One client reads a backlog.", "quorumlog", "kafka"),
    Headline("Queue: publish, messages/s", "One client fills a queue, with confirms.", "quorumlog-amqp", "rabbitmq"),
    Headline(
        "Queue: receive and ack with prefetch 1000, messages/s", "One worker drains it.", "quorumlog-amqp", "rabbitmq"
    ),
    Headline(
        "Queue: receive and ack on defaults, messages/s",
        "The same without any setting: `worker.run(handler)`, or a consumer that sets no prefetch limit.",
        "quorumlog",
        "rabbitmq",
    ),
    Headline("Four workers with prefetch 100, messages/s", "Four share the backlog.", "quorumlog-amqp", "rabbitmq"),
    Headline(
        "50 waiting clients, records/s",
        "Each has its own connections, and waits for its ack.",
        "quorumlog-kafka",
        "kafka-fsync",
    ),
    Headline(
        "50 handlers on four producers, records/s",
        "They share the producers and use random keys, as the handlers of a web service do.",
        "quorumlog",
        "kafka-fsync",
    ),
    Headline("One record, p50 ms", "The time until a lone record is acknowledged.", "quorumlog-kafka", "kafka-fsync"),
    Headline("Job end to end, p50 ms", "The time until a waiting worker has a job.", "quorumlog-amqp", "rabbitmq"),
    Headline("Leader killed, ms", "How long writes stall when a process crashes.", "quorumlog-kafka", "kafka-fsync"),
    Headline("Leader frozen, ms", "How long they stall when a machine hangs.", "quorumlog-amqp", "rabbitmq"),
)


def summary(results: Results) -> str:
    """Return a table of medians, a list that explains each row, and the conditions."""
    rows = {row.label: row for row in ROWS}
    systems = measured(results)
    table = [["Median", *(SYSTEMS[system].label for system in systems)]]
    items = []
    for headline in HEADLINES:
        row = rows[headline.label]
        cells = [figure_cell(results, system, row, lambda spread: number(spread.median)) for system in systems]
        if any(cells):
            table.append([row.label, *cells])
            name = row.label.rpartition(",")[0]  # without the unit
            items.append(f"- **{name}.** {headline.meaning} {_verdict(results, row, headline)}".strip())
    return "\n\n".join([markdown(table), "\n".join(items), *_machines(results)]) + "\n"


def _machines(results: Results) -> list[str]:
    """Name each machine with its versions. The options of the runs stay in the JSON file."""
    conditions = (re.sub(r"; `.*`; ", ", with ", sample.conditions) for sample in results.samples)
    return [f"Measured on {one}." for one in dict.fromkeys(conditions)]


def _verdict(results: Results, row: Row, headline: Headline) -> str:
    """Call a system faster only if it was so in every round."""
    ratios = results.ratios((headline.ours, row.workload), (headline.peer, row.workload), row.figure)
    if not ratios:
        return ""
    client = NAMES[headline.ours]
    peer = NAMES[headline.peer]
    ratio = ratio_cell(ratios)
    claim = f"has {ratio} times the rate of" if row.higher_is_better else f"takes {ratio} times as long as"
    if len(ratios) < ROUNDS_FOR_A_VERDICT:
        verdict = "from one round only"
    elif min(ratios) <= 1 <= max(ratios):
        verdict = f"with no clear difference in {len(ratios)} rounds"
    else:
        faster = (min(ratios) > 1) == row.higher_is_better
        verdict = f"and was {'faster' if faster else 'slower'} in each of {len(ratios)} rounds"
    return f"{client}, quorumlog {claim} {peer}, {verdict}."
