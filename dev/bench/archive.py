"""`python -m dev.bench.archive`: the archiver's rate, its memory with many partitions, and its start."""

import argparse
import json
import os
import random
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from quorumlog.archive.chain import Chain
from quorumlog.archive.location import open_store
from quorumlog.archive.names import ChainId
from tests.harness.cluster import Cluster
from tests.tools.archiver.files import write_chain


def log_lines(count):
    """JSON values like those of a web service's log. They are the same in each run."""
    rng = random.Random(1)
    lines = [
        {
            "time": f"2027-01-04T17:{rng.randrange(60):02}:{rng.random() * 60:06.3f}Z",
            "level": rng.choice(["info", "info", "info", "warning", "error"]),
            "service": rng.choice(["checkout", "search", "catalog", "payments"]),
            "trace_id": rng.randbytes(16).hex(),
            "path": f"/api/orders/{rng.randrange(10**7)}",
            "status": rng.choice([200, 200, 200, 404, 500]),
            "duration_ms": round(rng.expovariate(0.02), 1),
            "message": "request completed",
        }
        for _ in range(count)
    ]
    return [json.dumps(line).encode() for line in lines]


def fill(client, topic, partitions, values, megabytes):
    """Create a topic, and send it about `megabytes` of `values`, the same to each partition. Return the bytes sent."""
    client.topics.create(topic, partitions=partitions, timeout=120)
    per_partition = round(megabytes * 1e6 / partitions / len(values[0]))
    size_bytes = 0
    with client.producer() as producer:
        for number in range(per_partition * partitions):
            value = values[number % len(values)]
            producer.send(topic, value, partition=number // per_partition)
            size_bytes += len(value)
    return size_bytes


def archive(cluster, folder, *arguments):
    """Run an archiver until it is idle, and return what it has used, including Python's start."""
    command = [sys.executable, "-m", "quorumlog", "archive", "run", folder, *arguments, "-b", cluster.bootstrap]
    # A process reports at least the peak memory of the one that forked it, so a small one stands between.
    measure = "import resource as r, subprocess, sys; subprocess.run(sys.argv[1:], check=True); "
    measure += "u = r.getrusage(r.RUSAGE_CHILDREN); print(u.ru_utime + u.ru_stime, u.ru_maxrss)"
    printed = subprocess.check_output([sys.executable, "-c", measure, *command, "--until-idle"])
    cpu_seconds, peak_kib = map(float, printed.split())
    return {"cpu_seconds": round(cpu_seconds, 2), "peak_mib": round(peak_kib / 1024)}


def rate(cluster, client, folder, options):
    """How much the archiver stores for a second of CPU time, and how large its files are."""
    size_bytes = fill(client, "rate", partitions=3, values=log_lines(100_000), megabytes=options.megabytes)
    used = archive(cluster, folder, "rate", "--local", "0s")
    file_bytes = sum(path.stat().st_size for path in folder.glob("rate/*/*/*.parquet"))
    return used | {
        "megabytes": round(size_bytes / 1e6),
        "file_megabytes": round(file_bytes / 1e6),
        "megabytes_per_cpu_second": round(size_bytes / 1e6 / used["cpu_seconds"]),
    }


def memory(cluster, client, folder, options):
    """Many partitions; and the worst case, in which full files of records that do not compress come on top."""
    fill(client, "wide", partitions=options.partitions, values=log_lines(100_000), megabytes=options.megabytes)
    fill(client, "random", partitions=4, values=[os.urandom(1000) for _ in range(10_000)], megabytes=options.megabytes)
    return {
        "with_full_files": archive(cluster, folder / "both", "wide", "random"),
        f"{options.partitions}_partitions": archive(cluster, folder, "wide", "--local", "0s"),
    }


def start(cluster, client, folder, options):
    """What a start costs that finds nothing to archive.

    Part of it is the search for the end of the *chain*, a partition's files. One listing of them is timed to compare.
    """
    figures = {}
    for files in (options.files, 10 * options.files):
        topic = f"files-{files}"
        created = client.topics.create(topic)
        with client.producer() as producer:
            producer.send_many(topic, [b"x"] * files)
        store = open_store(folder)
        chain = ChainId(topic, created.topic_id, created.created_at_ms)
        write_chain(store, [1] * files, chain)  # one record in each file
        figures[topic] = {
            "start_cpu_seconds": min(archive(cluster, folder, topic)["cpu_seconds"] for _ in range(3)),
            "find_end_ms": best_ms(Chain(store, chain, partition=0).newest),
            "listing_ms": best_ms(store.names, f"{chain.folder}/0"),
        }
    return figures


def best_ms(function, *arguments):
    """The shortest time of several calls."""
    seconds = []
    for _ in range(9):
        began = time.perf_counter()
        function(*arguments)
        seconds.append(time.perf_counter() - began)
    return round(1000 * min(seconds), 2)


def main():
    parts = {"rate": rate, "memory": memory, "start": start}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=parts)
    parser.add_argument("--megabytes", type=int, default=300)
    parser.add_argument("--partitions", type=int, default=1000)
    parser.add_argument("--files", type=int, default=300)
    options = parser.parse_args()
    with TemporaryDirectory() as folder, Cluster(1) as cluster, cluster.connect() as client:
        chosen = [options.only] if options.only else parts
        print(json.dumps({name: parts[name](cluster, client, Path(folder), options) for name in chosen}, indent=2))


if __name__ == "__main__":
    main()
