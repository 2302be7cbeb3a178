"""A dispatcher and one worker in one thread, over a node's real record cache and decoder. Nothing is replicated."""

import random
from bisect import bisect_right
from collections import deque
from types import SimpleNamespace

from quorumlog.node.broker.queues.cache import PartitionCache, RecordCache
from quorumlog.node.broker.queues.log import READ_BYTES, UNDECODED_READ_BYTES, ReplicaQueueLog
from quorumlog.node.clock import ClusterClock, ManualClock
from quorumlog.node.metadata.queues import with_defaults
from quorumlog.node.queues.capacity import NodeUsage
from quorumlog.node.queues.dispatcher import Dispatcher
from quorumlog.node.queues.log import NotLoaded
from quorumlog.node.queues.replicated.state import QueueState
from quorumlog.node.storage.log.entry import all_intact, encode_entry
from quorumlog.node.timers import Timers
from quorumlog.node.transactions.partition import AbortedRanges
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import header_for, pack_stored, seal
from quorumlog.proto.columns import encode_columns
from quorumlog.raft import Entry, EntryKind

VALUE = bytes(100)
BATCH_RECORDS = 100
SLOTS = 64
ACKS_AT_ONCE = 16
OPEN_BYTES = 512 << 20
KEPT_BYTES = 32 << 20
"""These two are the shares of a node with 2 GiB."""


class EntryLog(ReplicaQueueLog):
    """Its entries are in a list. Reads and commits finish later, as on a node."""

    start = 0
    end = 0
    restored_end = 0
    delayed = 0
    passes = 0
    compacted_end = 0
    writable = True
    leaving = False

    def __init__(self):
        self.term = 1
        self.problem = ""
        self.compacts = False
        partition = SimpleNamespace(transactions=SimpleNamespace(aborted=AbortedRanges()))
        self.replica = SimpleNamespace(log_start_offset=0, partition=partition)
        self._cache = PartitionCache(RecordCache())
        self._cached_passes = 0
        self._loading = set()
        self._entries = []
        self._bases = []
        self.state = QueueState(0, 0)
        self.wake = None
        self.unfinished = deque()
        """What finishes each read and commit that has begun."""
        self.read_bytes = 0
        self.commits = 0

    def append(self, keys, now_ms):
        """Add one batch."""
        header = header_for(len(keys), first_timestamp_ms=now_ms, max_timestamp_ms=now_ms)
        payload = encode_columns([VALUE] * len(keys), keys, {}, [now_ms] * len(keys))
        stored = pack_stored(header, payload)
        index = len(self._entries) + 1
        crc = seal(header, payload).crc
        data = encode_entry(EntryKind.RECORDS, 0, index, self.term, self.end, len(keys), now_ms, stored, crc)
        self._entries.append(Entry(index, self.term, EntryKind.RECORDS, data))
        self._bases.append(self.end)
        self.end += len(keys)

    def _read_later(self, offset, size_bytes, done):
        def finish():
            first = bisect_right(self._bases, offset) - 1
            stop = min(first + max(1, size_bytes // len(self._entries[first].data)), len(self._entries))
            entries = self._entries[first:stop]
            assert all_intact([entry.data for entry in entries])
            self.read_bytes += sum(len(entry.data) for entry in entries)
            self._loading.discard(offset)
            done(entries, self._bases[stop] if stop < len(self._bases) else self.end)
            self.wake()

        if offset not in self._loading:
            self._loading.add(offset)
            self.unfinished.append(finish)
        raise NotLoaded

    def _segment_at(self, offset):
        def decode(entries, _):
            if self._cache.find(offset) is None:
                self._decode(offset, self._open(entries, checked=True))

        return self._cache.find(offset) or self._read_later(offset, READ_BYTES, decode)

    def read_batches(self, start, done):
        self._read_later(start, UNDECODED_READ_BYTES, lambda entries, end: done(end, self._decoder_of(entries)))

    def commit(self, update, done):
        def finish():
            self.state.apply(type(update).FromString(data))
            done()

        data = update.SerializeToString()
        self.commits += 1
        self.unfinished.append(finish)


class Queue:
    """One partition with these fields in its `QueuePolicy`."""

    def __init__(self, **policy):
        self._clock = ManualClock()
        self._timers = Timers()
        self.log = EntryLog()
        self.usage = NodeUsage(open_bytes_max=OPEN_BYTES, kept_bytes_max=KEPT_BYTES)
        queue = pb.Queue(name="q", owns_topic=True, policy=with_defaults("q", pb.QueuePolicy(lease_ms=10**9, **policy)))
        clock = ClusterClock(self._clock)
        rng = random.Random(1)
        self.dispatcher = Dispatcher(
            queue, None, self.log.state, self.log, clock, self._timers, rng, self.usage, ack_linger_seconds=0.2
        )
        self.log.wake = self.dispatcher.wake
        self._worker = None
        self._held = deque()
        self.acked = 0
        self.on_records = lambda records: None
        """Gets the records of each delivery."""

    def run(self):
        """Do all that is due."""
        while self._timers.run(self._clock.now()) or self.log.unfinished:
            if self.log.unfinished:
                self.log.unfinished.popleft()()

    def append(self, keys):
        """Store a job for each key. The dispatcher sees them at the next `run`."""
        for start in range(0, len(keys), BATCH_RECORDS):
            self.log.append(keys[start : start + BATCH_RECORDS], self._clock.wall_ms())
        self.dispatcher.wake()

    def _on_response(self, response):
        if records := response.deliveries.records:
            self._held.extend([record.offset for record in records])
            self.on_records(records)
            self.dispatcher.workers.on_written(self._worker)

    def work_until(self, acked):
        """Take and acknowledge jobs until so many are done in all."""
        workers = self.dispatcher.workers
        if self._worker is None:
            self._worker = workers.attach(pb.WorkOpen(worker_id=1), self._on_response)
            workers.on_request(self._worker, pb.WorkRequest(credit=SLOTS))
        while self.acked < acked:
            self.run()
            assert self._held, "the queue has stopped delivering"
            offsets = [self._held.popleft() for _ in range(min(ACKS_AT_ONCE, len(self._held)))]
            self.acked += len(offsets)
            request = pb.WorkRequest(acks=offsets, credit=len(offsets), sequence=self.acked, linger=True)
            workers.on_request(self._worker, request)
            self._clock.advance(0.001)
        self.run()
