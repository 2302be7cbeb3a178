"""A cluster with all its ports, and the steps that many rows share."""

import ssl
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import count, islice
from pathlib import Path
from typing import Any

import quorumlog
from dev.bench.compare import clusters
from dev.bench.compare.install import PEERS
from dev.bench.compare.job import HOST, REPLICAS
from dev.bench.compare.processes import end, spawn
from dev.bench.features.messages import Message, messages
from dev.bench.features.meter import Meter
from tests.harness.ports import free_ports
from tests.harness.waiting import until

PARTITIONS = 6
TUNED_PREFETCH = 300
WAIT_SECONDS = 180


class Plain(clusters.QuorumlogAllClients):
    """Also serves MQTT clients."""

    def __init__(self, peers: Path, folder: Path) -> None:
        super().__init__(peers, folder)
        self.mqtt_ports = free_ports(REPLICAS)

    def ports_for(self, driver: str) -> list[int]:
        return self.mqtt_ports if driver == "mqtt" else super().ports_for(driver)

    def _settings(self, node: int) -> list[str]:
        return [*super()._settings(node), f"mqtt_address = '{HOST}:{self.mqtt_ports[node]}'"]


class WithTls(Plain, clusters.QuorumlogTls):
    """With mutual TLS on every port."""


class Site:
    """Topics and queues that it creates, and whatever is put on `stack`, last until the end of the row."""

    def __init__(self, cluster: clusters.Cluster, client: quorumlog.Client) -> None:
        self.cluster = cluster
        self.client = client
        self.meter = Meter(cluster.pids)
        self.stack = ExitStack()
        self._numbers = count()
        self._start_seconds = 0.0
        """The CPU time of a command that connects and does next to nothing."""

    def addresses(self, driver: str = "native") -> str:
        """The addresses of all nodes, with commas."""
        return ",".join(f"{HOST}:{port}" for port in self.cluster.ports_for(driver))

    def ssl_context(self) -> ssl.SSLContext | None:
        if (folder := self.cluster.client_tls) is None:
            return None
        context = ssl.create_default_context(cafile=f"{folder}/ca.crt")
        context.load_cert_chain(f"{folder}/tls.crt", f"{folder}/tls.key")
        return context

    def name(self) -> str:
        return f"n{next(self._numbers)}"

    def path(self, suffix: str = "") -> Path:
        return self.cluster.folder / f"{self.name()}{suffix}"

    def topic(self, partitions: int = PARTITIONS, **options: Any) -> str:
        name = self.name()
        self.client.topics.create(name, partitions=partitions, timeout=WAIT_SECONDS, **options)
        self.stack.callback(self.client.topics.delete, name)
        return name

    def queue(self, **options: Any) -> str:
        name = self.name()
        self.client.queues.create(name, **options)
        self.stack.callback(self.client.queues.delete, name)
        return name

    def send(self, topic: str, sent: Iterable[Message], each: Callable[[], dict] = dict, **options: Any) -> str:
        """Send with a new producer. `each` gives further arguments for a message."""
        with self.client.producer(**options) as producer:
            for key, value, headers, _ in sent:
                producer.send(topic, value, key=key, headers=headers, **each())
        return topic

    def filled_topic(self, records: int, partitions: int = PARTITIONS, **options: Any) -> str:
        return self.send(self.topic(partitions, **options), messages(records))

    def filled_queue(self, jobs: int, **options: Any) -> str:
        return self.send(self.queue(**options), messages(jobs))

    def read(self, topic: str, records: int, **options: Any) -> None:
        with self.client.consumer(topic, stop="latest", **options) as consumer:
            found = sum(1 for _ in consumer)
        assert found == records, f"{found} records were read, not {records}"

    def check_stored(self, records: int, *topics: str) -> None:
        """Fail unless the topics come to have exactly so many offsets together."""

        def stored() -> int:
            return sum(sum(self.client.offsets(topic).values()) for topic in topics)

        until(lambda: stored() >= records, f"{records} records are stored", 0.2)
        assert stored() == records, f"{stored()} records were stored, not {records}"

    def check_acked(self, queue: str, jobs: int) -> None:
        """Fail unless exactly so many acks get committed."""
        until(lambda: self.client.queues.describe(queue).totals["acked"] == jobs, f"{jobs} jobs are acked", 0.2)

    def ack(self, queue: str, jobs: int) -> None:
        """Take jobs in the cheapest way."""
        with self.client.worker(queue, prefetch=TUNED_PREFETCH) as worker:
            for job in islice(worker, jobs):
                job.ack()

    def run(
        self, queue: str, jobs: int, handler: Callable = id, *, prefetch: int | None = None, **options: Any
    ) -> None:
        """Call `worker.run` until it has handled so many jobs."""
        begun = count(1)

        def handle(job: quorumlog.Job) -> Any:
            if next(begun) == jobs:
                worker.stop()
            return handler(job)

        with self.client.worker(queue, **({"prefetch": prefetch} if prefetch else {})) as worker:
            worker.run(handle, stop_on_signal=False, **options)

    @contextmanager
    def process(self, *arguments: object) -> Iterator[subprocess.Popen[bytes]]:
        """Run Python with these arguments, in the cluster's folder."""
        environment = {"QUORUMLOG_BOOTSTRAP": self.addresses()}
        folder = self.cluster.folder
        with (folder / "output").open("wb") as output, (folder / "errors").open("wb") as errors:
            command = [sys.executable, *map(str, arguments)]
            process = spawn(command, folder, output, errors, environment)
        try:
            yield process
        finally:
            end(process)

    def command(self, *arguments: object) -> None:
        """Run the command line. What any command needs to start and connect is not counted."""
        self._run_command(*arguments)
        self.meter.excused_seconds += self._start_seconds

    def printed_lines(self) -> int:
        """How many lines the latest command has written to its standard output."""
        return (self.cluster.folder / "output").read_bytes().count(b"\n")

    def _run_command(self, *arguments: object) -> None:
        with self.process("-m", "quorumlog", *arguments) as process:
            assert process.wait(WAIT_SECONDS) == 0, (self.cluster.folder / "errors").read_text()[-1000:]

    def prepare(self) -> None:
        """Warm the nodes up, and measure what is not to be counted."""
        with self.stack:
            self.read(self.filled_topic(2000), 2000, group=self.name())
            self.ack(self.filled_queue(500), 500)
        costs = []
        for _ in range(2 if self.cluster.client_tls is None else 0):  # the first also compiles the modules
            with self.meter(1):
                self._run_command("topic", "list")
            costs.append(self.meter.cost.client / 1e6)
        self._start_seconds = min(costs, default=0.0)
        self.meter.learn_idle()


@contextmanager
def open_site(kind: type[Plain], data: Path) -> Iterator[Site]:
    """Start a new cluster below `data`."""
    with (
        clusters.running(kind, PEERS, data) as cluster,
        quorumlog.connect(cluster.grpc_address, tls=cluster.client_tls) as client,
    ):
        site = Site(cluster, client)
        site.prepare()
        yield site
