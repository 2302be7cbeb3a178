"""Measures the storage layer alone: `python -m dev.bench.storage [steady|cpu|growth]`. Linux only.

steady   write amplification and disk space over live data, with retention running
cpu      CPU time to write and to read
growth   write throughput and CPU time for each GB stored, without retention
"""

import argparse
import os
import random
import tempfile
import time
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from quorumlog.node.errors import StorageBusy
from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.rocks import RocksStorage
from quorumlog.node.storage.kv.rocks_options import MemoryBudget
from quorumlog.node.storage.log.entry import HEADER_BYTES, encode_entry
from quorumlog.node.storage.log.raft_log import StoredRaftLog
from quorumlog.node.storage.log.reads import read_records
from quorumlog.proto.crc32c import crc32c
from quorumlog.raft.types import Entry, EntryKind

MB = 1 << 20
FOREVER = 1 << 40
MIXED = [4, 16, 48]
# Partitions, bytes of an entry, and each topic's retention, in memtables written to the node.
WORKLOADS = {
    "uniform": (12, 32 << 10, [32]),
    "mixed": (12, 32 << 10, MIXED),
    "queue": (12, 32 << 10, [0] * 11 + [FOREVER]),
    "half": (12, 32 << 10, [4, FOREVER]),
    "partitions": (300, 8 << 10, MIXED),
    "small": (12, 1 << 10, MIXED),
    "tiny": (12, 200, MIXED),
}
WARM_UP_MEMTABLES = 64
MEASURED_MEMTABLES = 96
RETENTION_EVERY_MEMTABLES = 2


class Logs:
    """The partitions of one node."""

    def __init__(self, storage, partitions, entry_bytes):
        self.storage = storage
        self.logs = [StoredRaftLog(storage, group, tail_bytes_max=0) for group in range(1, partitions + 1)]
        self.entry_bytes = entry_bytes
        self.rng = random.Random(1)
        self.payload = self.rng.randbytes(entry_bytes - HEADER_BYTES)
        self.crc = crc32c(self.payload)

    def append(self, size_bytes, per_write=4):
        for _ in range(size_bytes // self.entry_bytes // per_write):
            batch = self.storage.new_batch()
            for log in self.rng.choices(self.logs, k=per_write):
                index = log.last_index() + 1
                data = encode_entry(EntryKind.RECORDS, log.group_id, index, 1, index - 1, 1, 0, self.payload, self.crc)
                log.append(batch, [Entry(index, 1, EntryKind.RECORDS, data)])
            self.write(batch)

    def write(self, batch):
        while not batch.written:
            try:
                self.storage.write(batch)
            except StorageBusy:
                time.sleep(0.002)

    def retain(self, node_bytes):
        batch = self.storage.new_batch()
        for number, log in enumerate(self.logs):
            log.compact(batch, log.upto_for_size(node_bytes[number % len(node_bytes)] // len(self.logs)))
        self.write(batch)

    def read(self):
        for log in self.logs:
            offset = 0
            while offset < log.log_end_offset - 8:  # the last write is still cached
                offset += len(read_records(self.storage, log.plan_read(offset, log.log_end_offset, MB)))


@contextmanager
def opened(options, partitions, entry_bytes):
    memory = MemoryBudget(log_memtable_bytes=options.memtable_mb * MB)
    with (
        tempfile.TemporaryDirectory(dir=options.folder) as folder,
        closing(RocksStorage(Path(folder), memory=memory)) as storage,
    ):
        storage.begin_compaction()
        if not options.no_blob_files:
            storage.enable_blob_files()
        yield Logs(storage, partitions, entry_bytes)


def written_bytes():
    return int(dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())["wchar"])


def folder_bytes(folder):
    total = 0
    for file in os.scandir(folder):
        with suppress(FileNotFoundError):
            total += file.stat().st_size
    return total


def steady(options):
    memtable = options.memtable_mb * MB
    print("workload    written/appended  disk/live mean   max  live MB")
    for name in options.workloads:
        partitions, entry_bytes, retentions = WORKLOADS[name]
        with opened(options, partitions, entry_bytes) as node:
            space = []
            for done in range(-WARM_UP_MEMTABLES, MEASURED_MEMTABLES, RETENTION_EVERY_MEMTABLES):
                if done == 0:
                    before, space = written_bytes(), []
                node.append(RETENTION_EVERY_MEMTABLES * memtable)
                node.retain([retention * memtable for retention in retentions])
                node.storage.reclaim(Family.LOG, [log.reclaimable() for log in node.logs if log.first_index() > 1])
                while node.storage.collect_garbage():
                    pass
                live = sum(log.size_bytes for log in node.logs)
                space.append(folder_bytes(node.storage.path) / live)
            written = (written_bytes() - before) / (MEASURED_MEMTABLES * memtable)
        print(f"{name:11} {written:16.2f} {sum(space) / len(space):15.2f} {max(space):5.2f} {live // MB:8}", flush=True)


def cpu(options):
    for entry_bytes, total, per_write in [(200, 8 * MB, 1), (30_000, 512 * MB, 4), (300_000, 512 * MB, 1)]:
        with opened(options, 12, entry_bytes) as node:
            began, caller_began = time.process_time(), time.thread_time()
            node.append(total, per_write)
            node.storage.flush()
            write, read_began = time.process_time() - began, time.thread_time()
            node.read()
            seconds = {
                "write": write,
                "in the caller": read_began - caller_began,
                "read": time.thread_time() - read_began,
            }
        costs = ", ".join(f"{name} {value * 1e6 * entry_bytes / total:.1f}" for name, value in seconds.items())
        print(f"CPU µs per entry of {entry_bytes} B: {costs}", flush=True)


def growth(options):
    with opened(options, 12, 32 << 10) as node:
        for stored in range(11):
            began, cpu_began, before = time.monotonic(), time.process_time(), written_bytes()
            node.append(1024 * MB)
            print(
                f"{stored:2} GB stored: {1024 / (time.monotonic() - began):4.0f} MB/s, "
                f"{time.process_time() - cpu_began:.2f} CPU s/GB, written {(written_bytes() - before) / 1024 / MB:.2f}",
                flush=True,
            )


def main():
    measurements = {"steady": steady, "cpu": cpu, "growth": growth}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("measurement", nargs="?", choices=measurements, default="steady")
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--memtable-mb", type=int, default=16, help="scales all sizes of `steady`; a node has 16")
    parser.add_argument("--no-blob-files", action="store_true", help="as below feature level 8")
    parser.add_argument("--folder", help="on the disk to measure; the default is the temporary folder")
    options = parser.parse_args()
    measurements[options.measurement](options)


if __name__ == "__main__":
    main()
