"""The systems, the workloads, and which system runs which."""

from collections.abc import Collection
from dataclasses import dataclass, field, replace
from typing import NamedTuple, Self, override

from dev.bench.compare import clusters
from dev.bench.compare.job import Job


@dataclass(frozen=True, slots=True)
class System:
    """A column of the table: a server, and the client that drives it. Columns of one server share a cluster."""

    label: str
    cluster: type[clusters.Cluster]
    driver: str
    installs: tuple[str, ...] = ()
    disk_factor: int = 6
    """How many times longer than other workloads the disk workload may run."""
    topic_config: dict[str, str] = field(default_factory=dict)
    baseline: bool = False

    @property
    def ours(self) -> bool:
        return issubclass(self.cluster, clusters.Quorumlog)


SYSTEMS = {
    # A short disk run would hide the cost of RocksDB's compactions.
    "quorumlog": System("quorumlog", clusters.QuorumlogAllClients, "native", disk_factor=24),
    "quorumlog-kafka": System("quorumlog, Kafka client", clusters.QuorumlogAllClients, "kafka"),
    "quorumlog-amqp": System("quorumlog, AMQP client", clusters.QuorumlogAllClients, "amqp"),
    "kafka-fsync": System("Kafka, fsync", clusters.Kafka, "kafka", ("kafka",), topic_config={"flush.messages": "1"}),
    "kafka": System("Kafka, no fsync", clusters.Kafka, "kafka", ("kafka",)),
    "rabbitmq": System("RabbitMQ", clusters.RabbitMQ, "amqp", ("rabbitmq",)),
    "nats": System("NATS, fsync", clusters.Nats, "jetstream", ("nats", "nats-py")),
}
CURRENT = tuple(SYSTEMS)
OURS = ("quorumlog", "quorumlog-kafka", "quorumlog-amqp")
KAFKA = ("kafka-fsync", "kafka")
AMQP = ("quorumlog-amqp", "rabbitmq")
LOGS = ("quorumlog", "quorumlog-kafka", *KAFKA)
QUEUES = ("quorumlog", *AMQP, "nats")
SYNCING = (*OURS, "kafka-fsync", "rabbitmq", "nats")
BASELINES = {name: f"{name}-baseline" for name in OURS}
"""The same clients on an earlier release. Each runs what its namesake runs on a plain cluster."""
SYSTEMS |= {
    baseline: replace(SYSTEMS[name], label=f"{SYSTEMS[name].label} (baseline)", baseline=True)
    for name, baseline in BASELINES.items()
}


@dataclass(frozen=True, slots=True)
class Workload:
    """A job, and the systems that can run it."""

    job: Job
    systems: tuple[str, ...] = CURRENT
    time_factor: float = 1
    """Multiplies the duration of a measurement."""
    slow: bool = False
    """Measure it in few rounds, unless their number is given."""
    plain: str = ""
    """The workload that this one is a variant of. It runs in the same group, so that the two can be compared."""
    cluster: type[clusters.Cluster] | None = None
    """Replaces the system's."""
    in_zones: bool = False
    """Run it on a cluster of its own, with a delay between the nodes."""
    control: bool = False
    """Run it on a second plain cluster, which is as little used as those for TLS and zones."""

    @property
    def own_cluster(self) -> bool:
        return self.in_zones or self.control or self.cluster is not None


PRODUCE = Job("produce", records_max=10_000_000)
LATENCY = Job("trips", partitions=1)
JOB = Job("job", partitions=1)
QUEUE = Job("queue", partitions=1, records_max=40_000)
PROBE = Job("probe", partitions=3, clients=3, seconds=0.1, warm_up_seconds=0.1)
# Mostly small requests, because a JIT compiler counts calls. The factors are shares of the warm-up time.
WARM_UP = (
    Workload(Job("trips", clients=12), time_factor=0.45),
    Workload(Job("end-to-end", partitions=1, pause=0), time_factor=0.25),
    Workload(replace(PRODUCE, events=True), time_factor=0.15),
    Workload(Job("consume"), time_factor=0.1),  # writes for that long, and then reads
)

Group = dict[str, Workload]
"""What a cluster runs in one turn. A short turn keeps the measurements of a pair close in time."""

FAULTS: Group = {
    "frozen": Workload(Job("failover", partitions=1, freeze=True), SYNCING, slow=True),
    "failover": Workload(Job("failover", partitions=1), SYNCING, slow=True),
}
DISK: Group = {
    "disk": Workload(
        Job("disk", bulk=True, size=1000, records_max=1_000_000), ("quorumlog", *KAFKA, "rabbitmq", "nats")
    ),
}
# Latencies follow the throughput rows, which warm Kafka further.
SPEED: tuple[Group, ...] = (
    {
        "produce-100": Workload(PRODUCE),
        "events": Workload(replace(PRODUCE, events=True), LOGS),
        "plain-produce": Workload(PRODUCE, SYNCING, control=True),
        "tls-produce": Workload(PRODUCE, OURS, plain="plain-produce", cluster=clusters.QuorumlogTls),
        "zones-produce": Workload(PRODUCE, SYNCING, plain="plain-produce", in_zones=True),
    },
    {
        "queue": Workload(QUEUE, QUEUES),
        "defaults": Workload(replace(QUEUE, prefetch=None, records_max=20_000), QUEUES, plain="queue"),
        "shared": Workload(replace(QUEUE, clients=4, prefetch=100), QUEUES, plain="queue"),
        "ordered": Workload(replace(QUEUE, ordered=True), ("quorumlog",), plain="queue"),
        "backlogs": Workload(Job("queue", partitions=50, prefetch=10, records_max=12_500), QUEUES, 5, slow=True),
        "prefetch-1": Workload(replace(QUEUE, prefetch=1, records_max=400), QUEUES),
    },
    {
        "consume": Workload(Job("consume", bulk=True)),
        "singles": Workload(Job("singles", clients=12, records_max=6000), ("quorumlog", "quorumlog-kafka", "kafka")),
        "produce-1000": Workload(Job("produce", size=1000, records_max=1_000_000)),
    },
    {
        "bulk-100": Workload(replace(PRODUCE, bulk=True), ("quorumlog", *KAFKA), slow=True),
        "bulk-1000": Workload(
            Job("produce", bulk=True, size=1000, records_max=1_000_000), ("quorumlog", *KAFKA), slow=True
        ),
    },
    {
        "clients": Workload(Job("trips", clients=50)),
        "handlers": Workload(Job("handlers", clients=50, producers=4)),
        "latency": Workload(LATENCY),
        "end-to-end": Workload(Job("end-to-end", partitions=1), (*LOGS, "nats"), 2),
        "job": Workload(JOB, QUEUES),
        "plain-latency": Workload(LATENCY, SYNCING, control=True),
        "plain-job": Workload(JOB, QUEUES, control=True),
        "tls-latency": Workload(LATENCY, OURS, plain="plain-latency", cluster=clusters.QuorumlogTls),
        "zones-latency": Workload(LATENCY, SYNCING, plain="plain-latency", in_zones=True),
        "zones-job": Workload(JOB, QUEUES, plain="plain-job", in_zones=True),
    },
    {
        "scattered": Workload(
            Job("end-to-end", partitions=100, scattered=True), ("quorumlog", "quorumlog-kafka", "kafka-fsync"), 2
        ),
        "scattered-jobs": Workload(Job("job", partitions=100, scattered=True), ("quorumlog", *AMQP), 2),
    },
    {"celery": Workload(Job("celery", clients=50, pause=0.05), AMQP, 2, slow=True)},
    {
        "wide": Workload(
            Job("end-to-end", partitions=1000), ("quorumlog", "quorumlog-kafka", "kafka-fsync"), slow=True
        ),
    },
)
WORKLOADS = {name: workload for group in (FAULTS, DISK, *SPEED) for name, workload in group.items()}
BY_DEFAULT = {
    name: WORKLOADS[name].systems
    for name in (
        *("frozen", "failover", "disk", "produce-100", "events", "queue", "defaults", "shared", "ordered"),
        *("consume", "bulk-100", "clients", "handlers", "latency", "job"),
    )
} | {
    "produce-1000": LOGS,
    **dict.fromkeys(("tls-produce", "tls-latency", "zones-produce", "zones-latency", "zones-job"), ("quorumlog",)),
}
"""The workloads and systems of a run without --work."""

Cell = tuple[str, str]
"""The names of a system and a workload."""


class Setup(NamedTuple):
    """What tells the clusters of a run apart."""

    kind: type[clusters.Cluster]
    in_zones: bool
    control: bool
    baseline: bool

    @classmethod
    def of(cls, cell: Cell) -> Self:
        system, workload = SYSTEMS[cell[0]], WORKLOADS[cell[1]]
        return cls(workload.cluster or system.cluster, workload.in_zones, workload.control, system.baseline)

    @override
    def __str__(self) -> str:
        marks = {" in zones": self.in_zones, " (control)": self.control, " (baseline)": self.baseline}
        return self.kind.__name__ + "".join(mark for mark, applies in marks.items() if applies)


def choose(systems: Collection[str], work: Collection[str] | None, *, baseline: bool = False) -> list[Cell]:
    """Return what to measure. A variant brings its plain workload along."""
    wanted = BY_DEFAULT if work is None else {name: WORKLOADS[name].systems for name in work}
    cells = [(system, name) for name in wanted for system in wanted[name] if system in systems]
    cells += [(system, WORKLOADS[name].plain) for system, name in cells if WORKLOADS[name].plain]
    cells = list(dict.fromkeys(cells))
    if baseline:
        cells += [(BASELINES[one], name) for one, name in cells if one in OURS and not WORKLOADS[name].own_cluster]
    return cells
