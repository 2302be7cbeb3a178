"""The systems, the workloads, and which system runs which."""

from dataclasses import dataclass, field

from tests.bench.compare import clusters
from tests.bench.compare.job import Job

# In running order: disk writes while nothing else is stored, latencies when a JVM is warmest, the kill last.
WORKLOADS = {
    "disk": Job("disk", bulk=True, size=1000, records_max=1_000_000),
    "produce-100": Job("produce", records_max=10_000_000),
    "produce-1000": Job("produce", size=1000, records_max=1_000_000),
    "bulk-100": Job("produce", bulk=True, records_max=10_000_000),
    "bulk-1000": Job("produce", bulk=True, size=1000, records_max=1_000_000),
    "consume": Job("consume", bulk=True),
    "queue": Job("queue", partitions=1, records_max=250_000),
    "clients": Job("trips", clients=50),
    "latency": Job("trips", partitions=1),
    "end-to-end": Job("end-to-end", partitions=1),
    "failover": Job("failover", partitions=1),
}
BULK = ("bulk-100", "bulk-1000")


@dataclass(frozen=True, slots=True)
class System:
    """A column of the table: a server, and the client that drives it."""

    label: str
    cluster: type[clusters.Cluster]
    driver: str
    installs: tuple[str, ...] = ()
    without: tuple[str, ...] = ()
    """Workloads that it does not run."""
    disk_factor: int = 2
    """How many times longer than other workloads the disk workload may run."""
    topic_config: dict[str, str] = field(default_factory=dict)

    @property
    def ours(self) -> bool:
        return issubclass(self.cluster, clusters.Quorumlog)


SYSTEMS = {
    # A short disk run would hide the cost of RocksDB's compactions.
    "quorumlog": System("quorumlog", clusters.Quorumlog, "native", disk_factor=8),
    "quorumlog-kafka": System(
        "quorumlog, Kafka client", clusters.QuorumlogKafka, "kafka", without=("disk", "queue", *BULK)
    ),
    "quorumlog-amqp": System("quorumlog, AMQP client", clusters.QuorumlogAmqp, "amqp", without=("disk", *BULK)),
    "kafka-fsync": System(
        "Kafka, fsync", clusters.Kafka, "kafka", ("kafka",), ("queue",), topic_config={"flush.messages": "1"}
    ),
    "kafka": System("Kafka, no fsync", clusters.Kafka, "kafka", ("kafka",), ("queue",)),
    "rabbitmq": System("RabbitMQ", clusters.RabbitMQ, "amqp", ("rabbitmq",), BULK),
    "nats": System("NATS, fsync", clusters.Nats, "jetstream", ("nats", "nats-py"), BULK),
}
