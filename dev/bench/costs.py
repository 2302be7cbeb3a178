"""What a single record or job costs three brokers: `python -m dev.bench.costs`.

They run under virtual time, without listeners and without the simulator's checks, so the counts are exact.
"""

import random
import sys
from collections import Counter
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

from quorumlog.chaos.sim.cluster.storage import SimQuarantine
from quorumlog.node.broker.broker import Broker
from quorumlog.node.clock import ManualClock
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.coordination.view import NoCoordination
from quorumlog.node.metadata import decisions
from quorumlog.node.peer.codec import encode_frame, packet_of
from quorumlog.node.storage.datadir.database import MemoryDatabase
from quorumlog.node.storage.datadir.identity import Founder, Founding, save_identity
from quorumlog.node.storage.datadir.memory_files import MemoryFileSystem
from quorumlog.node.storage.startup.open import open_node
from quorumlog.node.timers import Timers
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2, peer_pb2
from quorumlog.proto.batch import encode_columns, header_for, seal
from tests.harness.profiling import python_calls

WIRE_SECONDS, SYNC_SECONDS = 0.0005, 0.001


class Traffic(NamedTuple):
    """Operations at random times, on random partitions."""

    kind: str
    partitions: int
    per_second: int
    operations: int


TRAFFIC = {
    "100 records/s, 1 partition": Traffic("topic", 1, 100, 300),
    "100 records/s, 12 partitions": Traffic("topic", 12, 100, 300),
    "20 records/s, 100 partitions": Traffic("topic", 100, 20, 200),
    "40 jobs/s, 1 partition": Traffic("queue", 1, 40, 160),
    "20 jobs/s, 100 partitions": Traffic("queue", 100, 20, 200),
    "the same for a minute": Traffic("queue", 100, 20, 1200),  # long enough for every partition's trims
}
COLUMNS = {
    "calls": "Python calls",
    "entries": "entries",
    "messages": "Raft messages",
    "frames": "frames",
    "syncs": "syncs",
}


class Brokers:
    def __init__(self):
        self.clock, self.events, self.counts, self.rng = ManualClock(1000.0), Timers(), Counter(), random.Random(1)
        self.brokers, self.woken, folders, descriptors = {}, set(), {}, []
        for node in 1, 2, 3:
            files = MemoryFileSystem()
            opened = open_node(files, MemoryDatabase(files, self.rng.randbytes), node, self.rng.randbytes)
            folders[node] = files, opened
            places = {"client_address": f"n{node}:1", "peer_address": f"n{node}:2", "host": f"n{node}"}
            descriptors.append(
                internal_pb2.NodeDescriptor(node_id=node, incarnation=opened.identity.incarnation, **places)
            )
        founding = decisions.founding(descriptors, cluster_id=b"", rng=self.rng, now_ms=self.clock.wall_ms())
        founders = tuple(Founder(one.node_id, one.incarnation) for one in descriptors)
        for descriptor, (node, (files, opened)) in zip(descriptors, folders.items(), strict=True):
            save_identity(
                files, opened.identity.founded(Founding(founding.cluster_id, founders, founding.SerializeToString()))
            )
            self.brokers[node] = Broker(
                config=NodeConfig(node, Path("/none"), descriptor.client_address, descriptor.peer_address),
                opened=opened, founding=founding, descriptor=descriptor, session_id=node, clock=self.clock,
                timers=Timers(), rng=random.Random(node), coordination=NoCoordination(),
                syncer=SimpleNamespace(submit=partial(self.sync, node)),
                cold_reader=SimpleNamespace(submit=partial(self.read, node, opened.storage)),
                quarantine=SimQuarantine(MemoryDatabase(files, self.rng.randbytes), self.rng.randbytes),
                send=partial(self.send, node),
                **dict.fromkeys(("reclaim", "on_synced", "on_nodes_changed", "on_coordination"), lambda *_: None),
            )  # fmt: skip
        for node, broker in self.brokers.items():
            broker.start()
            self.clock.advance(0.031)
            for peer in self.brokers.keys() - {node}:
                broker.on_connected(peer, peer)
        self.run(5)

    def later(self, seconds, node, action):
        self.events.at(self.clock.now() + seconds, lambda: (action(), self.woken.add(node)))

    def sync(self, node, *, votes, done):
        self.counts["syncs"] += 1
        self.later(SYNC_SECONDS + node / 1e5, node, done)

    def read(self, node, storage, read, done):
        self.later(0, node, lambda: done(read(storage)))

    def send(self, node, peer, _, packet):
        self.counts["frames"] += 1
        self.counts["messages"] += len(packet.raft)
        packet = packet_of(peer_pb2.Frame.FromString(b"".join(encode_frame([packet], b""))), node, peer)
        self.later(WIRE_SECONDS, peer, partial(self.brokers[peer].on_packet, node, node, packet))

    def run(self, seconds):
        end = self.clock.now() + seconds
        while (now := self.clock.now()) < end:
            self.events.run(now)
            woken, self.woken = self.woken, set()
            for node, broker in self.brokers.items():
                if (broker.timers.run(now) or node in woken) and broker.pump():
                    self.woken.add(node)
            dues = [end, self.events.next_due() or end, *(one.timers.next_due() for one in self.brokers.values())]
            self.clock.advance(0 if self.woken else max(0, min(dues) - now))

    def entries(self):
        return sum(replica.raft.last_index for replica in self.brokers[1].multi.replicas.values())

    def measure(self, seconds, count_calls):
        self.counts, before = Counter(), self.entries()
        with python_calls() if count_calls else nullcontext(()) as rows:
            self.run(seconds)
        for row in rows:
            if not row.code.co_filename.endswith((__file__, "kv/memory.py", "node/clock.py", "node/timers.py")):
                self.counts["calls"] += row.callcount
        self.counts["entries"] = self.entries() - before
        return self.counts

    def create(self, kind, partitions):
        """Returns the leaders of topic or queue "a"."""
        parts, answers = self.brokers[1].parts, []
        if kind == "queue":
            parts.queue_admin.change(pb.CreateQueueRequest(name="a", partitions=partitions), answers.append)
        else:
            parts.admin.create_topic(pb.CreateTopicRequest(name="a", partitions=partitions), answers.append)
        self.run(5)
        assert not answers[0].HasField("error"), answers
        groups = [one.group_id for one in self.brokers[1].catalogue.topics["a"].partitions]
        return [next(one for one in self.brokers.values() if one.multi.replicas[group].leads) for group in groups]

    def work(self, leader, partition):
        """A worker that acks each job after 2 ms, and does not wait for the commit."""

        def on_response(response):
            if offsets := [record.offset for record in response.deliveries.records]:
                ack = pb.WorkRequest(acks=offsets, credit=len(offsets), sequence=offsets[-1] + 1, linger=True)
                self.later(0.002, leader.node_id, lambda: (workers.on_written(worker), workers.on_request(worker, ack)))
            self.counts["acks"] += bool(response.committed)

        opening = pb.WorkOpen(source=pb.QueuePartition(queue="a", partition=partition), worker_id=1)
        workers = leader.parts.queues.find(opening.source, sys.exit).workers
        worker = workers.attach(opening, on_response, leader.parts.queues.memory)
        workers.on_request(worker, pb.WorkRequest(credit=1))

    def produce(self, leader, partition, seconds):
        def on_result(result):
            self.counts["stored"] += not result.HasField("error")

        batch = seal(header_for(1, first_timestamp_ms=self.clock.wall_ms()), encode_columns([bytes(100)]))
        request = pb.ProduceRequest(batches=[pb.PartitionBatch(topic="a", partition=partition, batch=batch)])
        self.later(seconds, leader.node_id, partial(leader.parts.producing.produce, request, on_result))


def costs(kind, partitions, rate, operations, *, count_calls=False):
    """The counts for one operation, above those of the idle cluster."""
    brokers, seconds = Brokers(), operations / rate + 4
    leaders = brokers.create(kind, partitions)
    for partition, leader in enumerate(leaders if kind == "queue" else ()):
        brokers.work(leader, partition)
    brokers.run(4)
    idle = brokers.measure(seconds, count_calls)
    rng = random.Random(2)
    for partition in rng.choices(range(partitions), k=operations):
        brokers.produce(leaders[partition], partition, rng.uniform(0, operations / rate))
    busy = brokers.measure(seconds, count_calls)
    assert (busy["stored"], busy["acks"]) == (operations, operations * (kind == "queue")), busy
    return {name: (busy[name] - idle[name]) / operations for name in COLUMNS}


if __name__ == "__main__":
    print(f"{'Per operation, on all nodes':30}", *(f"{title:>13}" for title in COLUMNS.values()))
    for name, traffic in TRAFFIC.items():
        print(f"{name:30}", *(f"{count:13.1f}" for count in costs(*traffic, count_calls=True).values()), flush=True)
