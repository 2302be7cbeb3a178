"""The command line."""

import csv

from pyarrow import parquet

from dev.bench.features.messages import messages
from dev.bench.features.row import row


def write_lines(path, size):
    path.write_bytes(b"".join(message.value + b"\n" for message in messages(size)))


def write_csv(path, size):
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, ["id", "cents", "comment"], extrasaction="ignore")
        writer.writeheader()
        writer.writerows(message.order for message in messages(size))


def produce(site, size, suffix, write, flags=()):
    write(path := site.path(suffix), size)
    topic = site.topic()
    with site.meter(size):
        site.command("produce", topic, path, *flags)
    site.check_stored(size, topic)


def consume(site, size, flags=(), *, prints=True):
    topic = site.filled_topic(size)
    with site.meter(size):
        site.command("consume", topic, "--until", "end", *flags)
    assert site.printed_lines() == (size if prints else 0)


def export(site, size, flags=()):
    path = site.path(".parquet")
    consume(site, size, ["--parquet", path, *flags], prints=False)
    assert parquet.read_table(path).num_rows == size


def peek(site, size):
    queue = site.filled_queue(size)
    with site.meter(size):
        site.command("queue", "peek", queue, "--field", "customer.id=-1")


def work(site, size):
    module = site.path(".py")
    module.write_text("def handle(job):\n    pass\n")
    queue = site.filled_queue(size)
    with site.meter(size):
        site.command("work", queue, "-n", size, "--handler", f"{module.stem}:handle")
    site.check_acked(queue, size)


BY_ID = "--key-field", "id"
ROWS = [
    row("cli.produce-lines", "send", 5000, produce, suffix=".txt", write=write_lines),
    row("cli.produce-json", "send", 5000, produce, suffix=".jsonl", write=write_lines, flags=BY_ID),
    row("cli.produce-csv", "send", 5000, produce, suffix=".csv", write=write_csv, flags=BY_ID),
    row("cli.consume", "consume", 5000, consume),
    row("cli.consume-json", "consume", 5000, consume, flags=("--output", "json")),
    row("cli.consume-filter", "consume", 5000, consume, flags=("--field", "customer.id=-1"), prints=False),
    row("cli.parquet", "consume", 5000, export),
    row("cli.parquet-columns", "consume", 5000, export, flags=("--columns",)),
    row("cli.peek-filter", "consume", 2000, peek),
    row("cli.work", "job", 1000, work),
]
