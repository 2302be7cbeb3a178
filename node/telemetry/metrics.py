"""Every metric of a node, and a sample of them all: plain numbers, which any thread may read once it is taken."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from dataclasses import dataclass, field
from enum import Enum
from typing import Final, Literal

from quorumlog.proto.telemetry import DURATION_BOUNDS_SECONDS, ERROR, GROUP, TOPIC

NAMES_MAX: Final = 200
"""Topics that have series of their own, and likewise groups and their subscriptions. No series is of a partition."""
OTHERS: Final = "(others)"
"""Stands for the rest; no topic or group can be called so."""

Labels = tuple[str, ...]
Kind = Literal["counter", "gauge", "histogram"]


class Metric(Enum):
    """Name, kind, unit, meaning, and the names of the labels. A test compares them with docs/telemetry.md."""

    def __init__(self, title: str, kind: Kind, unit: str, meaning: str, *labels: str) -> None:
        self.title, self.kind, self.unit, self.meaning, self.labels = title, kind, unit, meaning, labels

    CALLS = "rpc.server.call.duration", "histogram", "s", "Calls", "rpc.method", "rpc.response.status_code"
    PRODUCE = "quorumlog.produce.duration", "histogram", "s", "From the arrival of a batch to its answer", ERROR
    PRODUCED_RECORDS = "quorumlog.produce.records", "counter", "{record}", "Records acknowledged", TOPIC
    PRODUCED_BYTES = "quorumlog.produce.size", "counter", "By", "Their size as they were sent", TOPIC
    FETCHED_RECORDS = "quorumlog.fetch.records", "counter", "{record}", "Records sent to readers", TOPIC
    FETCH_ERRORS = "quorumlog.fetch.errors", "counter", "{error}", "Partitions that could not be read", ERROR

    COMMIT = "quorumlog.raft.commit.duration", "histogram", "s", "From the append of a batch to its commit"
    ELECTIONS = "quorumlog.raft.elections", "counter", "{election}", "Elections won by this node"
    TERM = "quorumlog.raft.term", "gauge", "{term}", "Highest term of a replica here", TOPIC
    REPLICAS = "quorumlog.raft.replicas", "gauge", "{replica}", "Replicas here", TOPIC
    LEADERS = "quorumlog.raft.leaders", "gauge", "{replica}", "Replicas that lead", TOPIC
    LEADERLESS = "quorumlog.raft.leaderless", "gauge", "{replica}", "Replicas that hear no leader", TOPIC
    REPAIRING = "quorumlog.raft.repairing", "gauge", "{replica}", "Replicas whose word does not count yet", TOPIC
    UNDERREPLICATED = "quorumlog.raft.underreplicated", "gauge", "{replica}", "Leaders that miss a replica", TOPIC
    MATCH_LAG = "quorumlog.raft.match.lag", "gauge", "{entry}", "Entries led here that a peer lacks", "peer"
    UNSTABLE = "quorumlog.raft.unstable", "gauge", "By", "Entries that are written and not yet synced"

    SYNC = "quorumlog.disk.sync.duration", "histogram", "s", "From asking for a sync to hearing of its end"
    COMPACTION_DEBT = "quorumlog.disk.compaction.debt", "gauge", "By", "What compaction has yet to write again"
    PRESSURE = "quorumlog.disk.pressure", "gauge", "", "How near the database is to refusing writes, at 1"
    FREE = "quorumlog.disk.free", "gauge", "By", "Room on the disk of the data folder"
    LOG_SIZE = "quorumlog.log.size", "gauge", "By", "Entries that are kept here", TOPIC

    LAG_RECORDS = "quorumlog.group.lag.records", "gauge", "{record}", "Records behind the commits", GROUP, TOPIC
    LAG_SECONDS = "quorumlog.group.lag.age", "gauge", "s", "Age of the oldest of them", GROUP, TOPIC
    LAG_UNKNOWN = "quorumlog.group.lag.unknown", "gauge", "{partition}", "Partitions that no node can tell of", GROUP
    MEMBERS = "quorumlog.group.members", "gauge", "{member}", "Members", GROUP
    REBALANCES = "quorumlog.group.rebalances", "counter", "{rebalance}", "Changes of members or their topics", GROUP

    PLANE_NODES = "quorumlog.coordination.nodes", "gauge", "{node}", "Nodes that the plane knows to be up"
    PLANE_LED = "quorumlog.coordination.led", "gauge", "", "1 while the plane has a leader"
    PLANE_TERM = "quorumlog.coordination.term", "gauge", "{term}", "Term of the plane"
    PLANE_FAILURES = "quorumlog.coordination.failures", "counter", "{failure}", "Failures of its engine"

    CPU = "process.cpu.time", "counter", "s", "Processor time", "cpu.mode"
    MEMORY = "process.memory.usage", "gauge", "By", "Resident memory"
    THREADS = "process.thread.count", "gauge", "{thread}", "Threads"
    UPTIME = "process.uptime", "gauge", "s", "Time since the start"
    LOOP_LAG = "quorumlog.loop.lag", "gauge", "s", "How late timers ring"
    UNTRACED = "quorumlog.trace.skipped", "counter", "{batch}", "Batches that there was no time to trace"
    CERTIFICATE = "quorumlog.tls.certificate.remaining", "gauge", "s", "Until the certificate in use ends"
    READY = "quorumlog.ready", "gauge", "", "1 while /readyz says so"


@dataclass(slots=True)
class Durations:
    """A histogram that costs a bisection and two additions."""

    counts: list[int] = field(default_factory=lambda: [0] * (len(DURATION_BOUNDS_SECONDS) + 1))
    sum_seconds: float = 0.0

    def add(self, seconds: float) -> None:
        """Count one."""
        self.counts[bisect_left(DURATION_BOUNDS_SECONDS, seconds)] += 1
        self.sum_seconds += seconds


class Sample:
    """The value of each series at one time."""

    def __init__(self) -> None:
        self.numbers: dict[Metric, dict[Labels, float]] = defaultdict(dict)
        self.durations: dict[Metric, dict[Labels, Durations]] = defaultdict(dict)

    def add(self, metric: Metric, amount: float, *labels: str) -> None:
        """Let a series be the sum of what it is given."""
        series = self.numbers[metric]
        series[labels] = series.get(labels, 0) + amount

    def raise_to(self, metric: Metric, value: float, *labels: str) -> None:
        """Let a series be the largest of what it is given."""
        series = self.numbers[metric]
        series[labels] = max(series.get(labels, 0), value)

    def copy_durations(self, metric: Metric, durations: Durations, *labels: str) -> None:
        """Keep a histogram as it is now."""
        self.durations[metric][labels] = Durations(durations.counts.copy(), durations.sum_seconds)


class Names:
    """Gives the first `NAMES_MAX` sets of labels series of their own."""

    def __init__(self) -> None:
        self._admitted: set[Labels] = set()

    def labels(self, *names: str) -> Labels:
        """The names, or `OTHERS` for each."""
        if len(self._admitted) < NAMES_MAX:
            self._admitted.add(names)
        return names if names in self._admitted else (OTHERS,) * len(names)
