"""Appends history to the logs of stopped nodes through the storage layer, which is much faster than sending it.

It writes no snapshots: the nodes replay the history at their next start, and take their own.
"""

import random
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from dev.bench.company.workload import VALUE_BYTES
from dev.bench.compare.runner import log
from quorumlog.node.errors import StorageBusy
from quorumlog.node.metadata.topics import GROUPS_TOPIC
from quorumlog.node.storage.datadir.database import DATABASE_NAME
from quorumlog.node.storage.kv.interface import Family, Storage, WriteBatch
from quorumlog.node.storage.kv.keys import MetaRow, all_groups_range, group_and_row_of_meta_key, meta_key
from quorumlog.node.storage.kv.rocks import RocksStorage
from quorumlog.node.storage.log.entry import encode_entry
from quorumlog.node.storage.log.raft_log import StoredRaftLog
from quorumlog.proto.batch import encode_columns, header_for, pack_stored
from quorumlog.proto.crc32c import crc32c
from quorumlog.proto.internal_pb2 import GroupCommand, ReplicaDescriptor, TopicPartitionId
from quorumlog.proto.murmur2 import partition_for_key
from quorumlog.raft import Entry, EntryKind, LogIndex, Term

PRODUCERS = 3
OFFSETS_PER_GROUP = 10
ENTRIES_PER_WRITE = 5000


class History:
    """The databases of a whole cluster."""

    def __init__(self, databases: Sequence[Storage]) -> None:
        self._now_ms = int(time.time() * 1000)
        self._partitions: dict[str, dict[int, ReplicaDescriptor]] = defaultdict(dict)
        self._holders: dict[int, list[Storage]] = defaultdict(list)
        for database in databases:
            for key, value in database.scan(Family.META, *all_groups_range()):
                if group_and_row_of_meta_key(key)[1] == MetaRow.REPLICA:
                    replica = ReplicaDescriptor.FromString(value)
                    self._partitions[replica.topic][replica.partition] = replica
                    self._holders[replica.group_id].append(database)

    def add_records(self, topics: Sequence[str], count: int) -> None:
        """Give each partition `count` entries of one record, from a few new idempotent producers."""
        rng = random.Random(0)
        for first in range(0, count, ENTRIES_PER_WRITE):
            payloads = []
            for number in range(first, min(count, first + ENTRIES_PER_WRITE)):
                sequence, producer = divmod(number, PRODUCERS)
                header = header_for(
                    1, first_timestamp_ms=self._now_ms, producer_id=self._now_ms + producer, base_sequence=sequence
                )
                payloads.append(pack_stored(header, encode_columns([rng.randbytes(VALUE_BYTES)])))
            for topic in topics:
                for replica in self._partitions[topic].values():
                    self._append(replica, EntryKind.RECORDS, payloads)

    def add_abandoned_groups(self, topics: Sequence[str], count: int) -> None:
        """Add groups without members, each with offsets in one of the topics."""
        coordinators, payloads = self._partitions[GROUPS_TOPIC], defaultdict(list)
        for number in range(count):
            command = GroupCommand(group=f"abandoned-{self._now_ms}-{number}")
            for replica in list(self._partitions[topics[number % len(topics)]].values())[:OFFSETS_PER_GROUP]:
                partition = TopicPartitionId(topic_id=replica.topic_id, partition=replica.partition)
                command.commit_offsets.offsets.add(partition=partition, offset=1, committed_at_ms=self._now_ms)
            payloads[partition_for_key(command.group.encode(), len(coordinators))].append(command.SerializeToString())
        for number, commands in payloads.items():
            self._append(coordinators[number], EntryKind.COMMAND, commands)

    def _append(self, replica: ReplicaDescriptor, kind: EntryKind, payloads: Sequence[bytes]) -> None:
        """Continue the newest term, as its leader would have. A replica that is behind catches up by Raft."""
        group_id = replica.group_id
        logs = [(database, StoredRaftLog(database, group_id)) for database in self._holders[group_id]]
        term, index = max(_end_of(stored) for _, stored in logs)
        current = [(database, stored) for database, stored in logs if _end_of(stored) == (term, index)]
        if not term or 2 * len(current) <= len(logs):
            log(f"{replica.topic}[{replica.partition}] was stopped during an election, and gets no history")
            return
        offset, records, entries = current[0][1].log_end_offset, int(kind is EntryKind.RECORDS), []
        for payload in payloads:
            index += 1
            data = encode_entry(kind, group_id, index, term, offset, records, self._now_ms, payload, crc32c(payload))
            entries.append(Entry(LogIndex(index), term, kind, data))
            offset += records
        for database, stored in current:
            stored.append(batch := database.new_batch(), entries)
            batch.put(Family.META, meta_key(group_id, MetaRow.COMMIT_HINT), index.to_bytes(8, "big"))
            _write(database, batch)


def _end_of(stored: StoredRaftLog) -> tuple[Term, int]:
    return stored.term(stored.last_index()) or Term(0), stored.last_index()


def _write(database: Storage, batch: WriteBatch) -> None:
    while not batch.written:
        try:
            database.write(batch)
        except StorageBusy:
            time.sleep(0.01)


@contextmanager
def history_of(folders: Iterable[Path]) -> Iterator[History]:
    """Open the data folders of all nodes, which must be stopped."""
    with ExitStack() as stack:
        databases = [stack.enter_context(closing(RocksStorage(folder / DATABASE_NAME))) for folder in folders]
        for database in databases:
            database.enable_blob_files()
            database.begin_compaction()
        yield History(databases)
