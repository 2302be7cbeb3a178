"""The systems, the workloads, and which system runs which."""

from dataclasses import dataclass, field
from typing import NamedTuple

from tests.bench.compare import clusters
from tests.bench.compare.job import Job


@dataclass(frozen=True, slots=True)
class System:
    """A column of the table: a server, and the client that drives it. Columns of one server share a cluster."""

    label: str
    cluster: type[clusters.Cluster]
    driver: str
    installs: tuple[str, ...] = ()
    disk_factor: int = 2
    """How many times longer than other workloads the disk workload may run."""
    topic_config: dict[str, str] = field(default_factory=dict)

    @property
    def ours(self) -> bool:
        return issubclass(self.cluster, clusters.Quorumlog)


SYSTEMS = {
    # A short disk run would hide the cost of RocksDB's compactions.
    "quorumlog": System("quorumlog", clusters.QuorumlogAllClients, "native", disk_factor=8),
    "quorumlog-kafka": System("quorumlog, Kafka client", clusters.QuorumlogAllClients, "kafka"),
    "quorumlog-amqp": System("quorumlog, AMQP client", clusters.QuorumlogAllClients, "amqp"),
    "kafka-fsync": System("Kafka, fsync", clusters.Kafka, "kafka", ("kafka",), topic_config={"flush.messages": "1"}),
    "kafka": System("Kafka, no fsync", clusters.Kafka, "kafka", ("kafka",)),
    "rabbitmq": System("RabbitMQ", clusters.RabbitMQ, "amqp", ("rabbitmq",)),
    "nats": System("NATS, fsync", clusters.Nats, "jetstream", ("nats", "nats-py")),
}
OURS = ("quorumlog", "quorumlog-kafka", "quorumlog-amqp")
KAFKA = ("kafka-fsync", "kafka")
AMQP = ("quorumlog-amqp", "rabbitmq")
LOGS = ("quorumlog", "quorumlog-kafka", *KAFKA)
QUEUES = ("quorumlog", *AMQP, "nats")
SYNCING = (*OURS, "kafka-fsync", "rabbitmq", "nats")


@dataclass(frozen=True, slots=True)
class Workload:
    """A job, and the systems that run it."""

    job: Job
    systems: tuple[str, ...] = tuple(SYSTEMS)
    time_factor: float = 1
    """Multiplies the duration of a measurement."""
    slow: bool = False
    """Measure it at most twice on one cluster."""
    cluster: type[clusters.Cluster] | None = None
    """Replaces the system's."""
    in_zones: bool = False
    """Run it on a cluster of its own, with a delay between the nodes."""


# Mostly small requests, because a JIT compiler counts calls. The factors are shares of the warm-up time.
WARM_UP = (
    Workload(Job("trips", clients=12), time_factor=0.6),
    Workload(Job("end-to-end", partitions=1, pause=0), time_factor=0.4),
)
# In running order. Latencies follow the throughput rows, which warm Kafka further. Faults end each cluster.
WORKLOADS = {
    "disk": Workload(
        Job("disk", bulk=True, size=1000, records_max=1_000_000), ("quorumlog", *KAFKA, "rabbitmq", "nats")
    ),
    "bulk-1000": Workload(
        Job("produce", bulk=True, size=1000, records_max=1_000_000), ("quorumlog", *KAFKA), slow=True
    ),
    "bulk-100": Workload(Job("produce", bulk=True, records_max=10_000_000), ("quorumlog", *KAFKA)),
    "produce-1000": Workload(Job("produce", size=1000, records_max=1_000_000), slow=True),
    "produce-100": Workload(Job("produce", records_max=10_000_000)),
    "events": Workload(Job("produce", events=True, records_max=10_000_000), LOGS),
    "consume": Workload(Job("consume", bulk=True)),
    "singles": Workload(Job("singles", clients=12, records_max=6000), ("quorumlog", "quorumlog-kafka", "kafka")),
    "queue": Workload(Job("queue", partitions=1, records_max=40_000), QUEUES),
    "backlogs": Workload(Job("queue", partitions=50, prefetch=10, records_max=12_500), QUEUES, 5, slow=True),
    "prefetch-1": Workload(Job("queue", partitions=1, prefetch=1, records_max=400), QUEUES),
    "clients": Workload(Job("trips", clients=50)),
    "latency": Workload(Job("trips", partitions=1)),
    "end-to-end": Workload(Job("end-to-end", partitions=1), (*LOGS, "nats"), 2),
    "job": Workload(Job("job", partitions=1), QUEUES, 2),
    "scattered": Workload(
        Job("end-to-end", partitions=100, scattered=True), ("quorumlog", "quorumlog-kafka", "kafka-fsync"), 2
    ),
    "scattered-jobs": Workload(Job("job", partitions=100, scattered=True), ("quorumlog", *AMQP), 2),
    "celery": Workload(Job("celery", clients=50, pause=0.05), AMQP, 2),
    "wide": Workload(Job("end-to-end", partitions=1000), ("quorumlog", "quorumlog-kafka", "kafka-fsync")),
    "frozen": Workload(Job("failover", partitions=1, freeze=True), SYNCING, slow=True),
    "failover": Workload(Job("failover", partitions=1), SYNCING, slow=True),
    "tls-produce": Workload(Job("produce", records_max=10_000_000), OURS, cluster=clusters.QuorumlogTls),
    "tls-latency": Workload(Job("trips", partitions=1), OURS, cluster=clusters.QuorumlogTls),
    "zones-produce": Workload(Job("produce", records_max=10_000_000), SYNCING, slow=True, in_zones=True),
    "zones-latency": Workload(Job("trips", partitions=1), SYNCING, slow=True, in_zones=True),
    "zones-job": Workload(Job("job", partitions=1), QUEUES, slow=True, in_zones=True),
}

Cell = tuple[str, str]
"""The names of a system and a workload."""


class Setup(NamedTuple):
    kind: type[clusters.Cluster]
    in_zones: bool

    def __str__(self) -> str:
        return self.kind.__name__ + (" in zones" if self.in_zones else "")


def by_cluster(systems: list[str], workloads: list[str]) -> dict[Setup, list[Cell]]:
    """Return what each kind of cluster has to run, in order."""
    cells: dict[Setup, list[Cell]] = {}
    for name, workload in WORKLOADS.items():
        for system in systems:
            if name in workloads and system in workload.systems:
                setup = Setup(workload.cluster or SYSTEMS[system].cluster, workload.in_zones)
                cells.setdefault(setup, []).append((system, name))
    return cells
