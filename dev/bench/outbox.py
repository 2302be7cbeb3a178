"""`python -m dev.bench.outbox`: a relay's rate beside that of inserts, its idle CPU time, and its latency."""

import argparse
import random
import statistics
import tempfile
import time
from contextlib import closing
from functools import partial

from quorumlog.sql import Outbox, create_tables, relay
from quorumlog.testing import LocalCluster
from tests.client.sql.helpers import open_url, relaying
from tests.client.sql.postgres import Postgres

IDLE_SECONDS = 4
LATENCY_SAMPLES = 20


def backlog(client, db, connect, name, rows):
    """Rows a second that one connection inserts in transactions of 100, and that a new relay then sends."""
    outbox, value, began = Outbox(), random.randbytes(100), time.perf_counter()
    for number in range(1, rows + 1):
        outbox.send(db, name, value, key=str(number % 1000))
        if number % 100 == 0 or number == rows:
            db.commit()
    inserted = time.perf_counter()
    assert relay(client, connect, name=name, until_idle=True) == rows
    return rows / (inserted - began), rows / (time.perf_counter() - inserted)


def idle_share():
    began = time.process_time()
    time.sleep(IDLE_SECONDS)
    return (time.process_time() - began) / IDLE_SECONDS


def latencies(client, db, name):
    """From the database commit to the consumer."""
    with client.consumer(partitions={name: client.offsets(name)}) as consumer:
        for _ in range(LATENCY_SAMPLES):
            time.sleep(random.uniform(0, 0.1))
            Outbox().send(db, name, b"")
            db.commit()
            began = time.perf_counter()
            next(consumer)
            yield time.perf_counter() - began


def measure(client, url, rows):
    name, connect = url.partition(":")[0], partial(open_url, url)
    client.topics.create(name, partitions=3)
    with closing(connect()) as db:
        if name == "sqlite":
            db.execute("pragma journal_mode = wal")
        create_tables(db)
        backlog(client, db, connect, name, 100)  # creates the topics of transactions and receipts
        for count in (rows, 10 * rows):
            inserts, sends = backlog(client, db, connect, name, count)
            print(f"{name}, {count:,} rows: inserted {inserts:,.0f}/s, relayed {sends:,.0f}/s ({sends / inserts:.2f}x)")
        with relaying(client, connect, name):
            times = list(latencies(client, db, name))
            print(f"{name}, latency: median {statistics.median(times):.3f} s, maximum {max(times):.3f} s")
            print(f"{name}, idle: {idle_share():.1%} of a core")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=10_000, help="of the smaller backlog; the other has ten times more")
    rows = parser.parse_args().rows
    with LocalCluster() as cluster, cluster.connect() as client, tempfile.TemporaryDirectory() as folder:
        measure(client, f"sqlite:///{folder}/outbox.db", rows)
        with Postgres(fsync=True) as postgres:
            measure(client, postgres.url(), rows)


if __name__ == "__main__":
    main()
