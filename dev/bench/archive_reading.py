"""`python -m dev.bench.archive_reading`: what reading and seeking in an archive cost. Linux only.

Reading compares the CPU time of client and nodes for the same records, from the cluster and from a folder, in
alternating rounds. Seeking compares the time to a partition's first records with that of one listing of its files.
"""

import argparse
import json
import secrets
import statistics
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from dev.bench.archive import archive, best_ms, fill, log_lines
from dev.bench.lookup import cpu_seconds
from quorumlog.archive.chain import Chain
from quorumlog.archive.history import History
from quorumlog.archive.links import Stage
from quorumlog.archive.location import open_store
from tests.harness.cluster import Cluster
from tests.harness.s3 import BUCKET, log_in, seaweedfs
from tests.tools.archiver.files import CHAIN, next_file

FILE_RECORDS = 100


def read_records(consumer):
    return sum(1 for _ in consumer)


def read_values(consumer):
    return sum(map(len, consumer.values()))


def reading(folder, options):
    with Cluster(options.nodes) as cluster, cluster.connect() as client:
        values = log_lines(100_000)
        for topic in ("cluster", "files"):
            fill(client, topic, partitions=3, values=values, megabytes=options.megabytes)
        # Both topics have the same records. Those of "files" move to the archive, and leave the cluster.
        archive(cluster, folder, "files", "--local", "0s")
        records = sum(client.offsets("cluster", at="latest").values())
        assert client.offsets("files", at="earliest") == client.offsets("files", at="latest")

        def cost(read, topic):
            """The CPU seconds of this process and the nodes, for reading a whole topic."""
            before = time.process_time() + cpu_seconds(cluster)
            with client.consumer(topic, stop="latest", archive=folder if topic == "files" else None) as consumer:
                assert read(consumer) == records
            return time.process_time() + cpu_seconds(cluster) - before

        figures = {"records": records}
        for read in (read_records, read_values):
            rounds = [(cost(read, "cluster"), cost(read, "files")) for _ in range(options.rounds)]
            from_cluster, from_files = map(statistics.median, zip(*rounds, strict=True))
            figures[read.__name__] = {
                "cluster_cpu_seconds": round(from_cluster, 2),
                "files_cpu_seconds": round(from_files, 2),
                "ratio": round(from_files / from_cluster, 2),
            }
        return figures


def seeking(folder, options):
    store = open_store(folder)
    return {files: seek_among(store, files) for files in (options.files, 10 * options.files)}


def seeking_in_s3(folder, options):
    with seaweedfs(folder) as endpoint, pytest.MonkeyPatch.context() as patch:
        log_in(patch, endpoint)
        return seeking(f"s3://{BUCKET}/lake", options)


def seek_among(store, files):
    """Write a partition's chain of files, and seek to two thirds of it. A record's timestamp is its offset."""
    chain = Chain(store, CHAIN._replace(topic=secrets.token_hex(4)), partition=0)
    previous = None
    for _ in range(files):
        file = next_file(chain, previous, FILE_RECORDS)
        store.put_if_absent(chain.path(file.footer.name_offset), file.data)
        previous = file.footer
    history = History(store, [Stage(chain.id, start=0)], partition=0)
    target = previous.end * 2 // 3
    assert history.search(target, previous.end).offset == history.read(target, previous.end).rows.offsets[0] == target
    return {
        "listing_ms": best_ms(store.names, f"{chain.id.folder}/0"),
        "by_offset_ms": best_ms(history.read, target, previous.end),
        "by_time_ms": best_ms(history.search, target, previous.end),
    }


def main():
    parts = {"reading": reading, "seeking": seeking, "seeking-s3": seeking_in_s3}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=parts)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--megabytes", type=int, default=200)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--files", type=int, default=1000)
    options = parser.parse_args()
    for name in [options.only] if options.only else parts:
        with TemporaryDirectory() as folder:
            print(name, json.dumps(parts[name](Path(folder), options), indent=2), flush=True)


if __name__ == "__main__":
    main()
