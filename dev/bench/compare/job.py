"""What the runner tells a driver, and the settings that all systems share."""

from dataclasses import dataclass, field
from typing import Literal

HOST = "127.0.0.1"
REPLICAS = 3
TIMEOUT_SECONDS = 45
"""For any one response of a cluster."""
WINDOW = 4000
"""Limit on unacknowledged records, where the client has no buffer that limits them."""
SCATTERED_PER_SECOND = 20

Figures = dict[str, float]
Kind = Literal[
    "probe", "produce", "disk", "trips", "handlers", "end-to-end", "job", "consume", "singles", "queue", "celery",
    "failover",
]  # fmt: skip


@dataclass(frozen=True, slots=True)
class Job:
    """One workload on one cluster. A measurement ends after `seconds` or `records_max`, whichever comes first."""

    kind: Kind
    bulk: bool = False
    """Use `send_many`, or Kafka's Java tool."""
    events: bool = False
    """Send JSON with a key and headers, compressed with zstd."""
    ordered: bool = False
    """Give each message a key, and have the queue keep the order of each key."""
    scattered: bool = False
    """Send to each partition in turn, at `SCATTERED_PER_SECOND`."""
    freeze: bool = False
    """Stop the leader with SIGSTOP, which leaves its connections open."""
    pause: float = 0.005
    """Seconds between end-to-end records, so that none waits behind the consumer's ack of the previous one."""
    size: int = 100
    prefetch: int | None = 1000
    """Unacknowledged messages that a consumer may hold of each queue. None leaves that to the client and server."""
    partitions: int = 12
    first_node: int = 0
    """Where RabbitMQ is to lead the first queue."""
    clients: int = 1
    """Senders that wait for each ack, or the workers of a queue. Each has its own connections."""
    producers: int = 1
    """In a job of handlers, the `clients` have no connections of their own, and share this many producers."""
    seconds: float = 0.0
    repeats: int = 1
    """How many measurements to take."""
    warm_up_seconds: float = 0.3
    """For how long single records are sent before any is timed."""
    records_max: int = 2_000_000
    topic: str = ""
    topic_config: dict[str, str] = field(default_factory=dict)
    ports: list[int] = field(default_factory=list)
    pids: list[int] = field(default_factory=list)
    grpc_address: str = ""
    """Set for quorumlog only."""
    tls: str | None = None
    """The folder with the client's certificate."""
    java: list[str] = field(default_factory=list)
    java_warm_up_seconds: float = 0.0

    @property
    def acks(self) -> bool:
        """Whether the consumer acknowledges each message."""
        return self.kind in ("queue", "job")

    @property
    def bootstrap(self) -> str:
        """The addresses of all nodes, with commas."""
        return ",".join(f"{HOST}:{port}" for port in self.ports)
