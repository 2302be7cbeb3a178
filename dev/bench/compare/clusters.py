"""Three nodes of each system on loopback, with the settings that it comes with unless a comment says why not."""

import contextlib
import os
import secrets
import signal
import socket
import subprocess
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from http.client import HTTPConnection
from pathlib import Path
from typing import override

from dev.bench.compare import zones
from dev.bench.compare.install import java_command
from dev.bench.compare.job import HOST, REPLICAS, Figures
from dev.bench.compare.processes import end, signal_group, spawn
from quorumlog.node.tls.issuing import Authority, check_host
from tests.harness.ports import free_ports

NODES = range(REPLICAS)
START_SECONDS = 180
READY_SECONDS = 600
"""For thousands of partitions, which may have millions of entries to replay."""


class Cluster(ABC):
    """The processes of one system, with all their files in `folder`. `peers` is where the systems are installed."""

    grpc_address = ""
    client_tls: str | None = None
    size = REPLICAS
    peer_ports_each = 1
    build: Path | None = None
    """A folder with another quorumlog package, for the nodes and their clients."""

    def __init__(self, peers: Path, folder: Path) -> None:
        self.peers = peers
        self.folder = folder
        self.nodes: list[subprocess.Popen[bytes]] = []
        ports = free_ports(3 * self.size)
        self.ports, self._peer_ports, self._other_ports = ports[0::3], ports[1::3], ports[2::3]
        self._peer_host = HOST
        """Where the nodes listen for each other; they always dial `HOST`."""
        self.figures: Figures = {}
        """What holds for all measurements on it."""
        self._commands: dict[str, tuple[Sequence[str | Path], Mapping[str, str] | None]] = {}
        self._helpers: list[subprocess.Popen[bytes]] = []
        self._deadline = time.monotonic() + START_SECONDS

    @property
    def pids(self) -> list[int]:
        return [node.pid for node in self.nodes]

    @property
    def alive(self) -> bool:
        """Whether no node has exited."""
        return all(node.poll() is None for node in self.nodes)

    def ports_for(self, driver: str) -> list[int]:
        return self.ports

    def connect_through(self, links: zones.Links) -> None:
        """Call it before `start`, with `peer_ports_each` ports for each node."""
        self._peer_host, self._peer_ports = zones.BEHIND, links.ports
        self.figures = {"round_trip_ms": links.round_trip_ms}

    def start(self) -> None:
        """Start the nodes and wait until they listen."""
        self._start()
        self._await(lambda: all(map(_listens, self.ports)), "listen")

    def stop(self) -> None:
        """Kill all processes."""
        for process in (*self.nodes, *self._helpers):
            end(process)

    def freeze(self) -> None:
        """Suspend all processes, so that they use no CPU."""
        for process in (*self.nodes, *self._helpers):
            signal_group(process, signal.SIGSTOP)

    def thaw(self) -> None:
        """Resume all processes. Their timers have run out meanwhile, so they may hold elections first."""
        for process in (*self._helpers, *self.nodes):
            signal_group(process, signal.SIGCONT)

    def restart(self, *nodes: int) -> None:
        """Start nodes that have ended. Call it from the main thread: they die with the thread that starts them."""
        for node in nodes:
            self._spawn(f"node{node}", *self._commands[f"node{node}"])
            self.nodes[node] = self.nodes.pop()

    def recover(self) -> None:
        """Resume frozen nodes, restart dead ones, and wait until all listen."""
        self.thaw()
        self.restart(*(number for number, node in enumerate(self.nodes) if node.poll() is not None))
        self._deadline = time.monotonic() + START_SECONDS
        self._await(lambda: all(map(_listens, self.ports)), "listen again")

    def log_tails(self) -> str:
        """Return the end of each log."""
        logs = sorted(self.folder.glob("*.log"))
        return "\n".join(f"--- {log.name}\n{log.read_text(errors='replace')[-800:]}" for log in logs)

    @abstractmethod
    def _start(self) -> None: ...

    def _write(self, name: str, *lines: str) -> Path:
        (self.folder / name).write_text("\n".join(lines) + "\n")
        return self.folder / name

    def _spawn(
        self, name: str, command: Sequence[str | Path], env: Mapping[str, str] | None = None
    ) -> subprocess.Popen[bytes]:
        self._commands[name] = command, env
        with (self.folder / f"{name}.log").open("wb") as log:
            process = spawn(command, self.folder, log, log, {"PYTHONPATH": str(self.build)} if self.build else env)
        (self.nodes if name.startswith("node") else self._helpers).append(process)
        return process

    def _finish(self, *processes: subprocess.Popen[bytes]) -> None:
        self._await(lambda: all(process.poll() is not None for process in processes), "get set up")
        if any(process.returncode for process in processes):
            raise RuntimeError(f"a setup command failed\n{self.log_tails()}")

    def _await(self, condition: Callable[[], bool], what: str) -> None:
        while not condition():
            if time.monotonic() > self._deadline or not self.alive:
                raise RuntimeError(f"the nodes did not {what}\n{self.log_tails()}")
            time.sleep(0.2)


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex((HOST, port)) == 0


class Quorumlog(Cluster):
    """Syncs on a majority before it acknowledges."""

    listener = ""
    """The setting of the listener to measure, unless that is gRPC."""

    @override
    def _start(self) -> None:
        program = [sys.executable, "-m", "quorumlog"]
        grpc_ports = self._other_ports if self.listener else self.ports
        self.grpc_address = f"{HOST}:{grpc_ports[0]}"
        peers = [f"{HOST}:{port}" for port in self._peer_ports]
        for node in range(self.size):
            config = self._write(
                f"{node}.toml",
                f"node_id = {node + 1}",
                f"data = '{self.folder / str(node)}'",
                f"client_address = '{HOST}:{grpc_ports[node]}'",
                f"{self.listener} = '{HOST}:{self.ports[node]}'" if self.listener else "",
                f"peer_address = '{self._peer_host}:{self._peer_ports[node]}'",
                f"peer_advertised = '{peers[node]}'",
                f"peers = {peers}",
                *self._settings(node),
            )
            self._spawn(f"node{node}", [*program, "node", "--config", config])
        self._await(lambda: all(map(_listens, grpc_ports)), "listen")
        init = ["cluster", "init", "--expect", str(self.size), "-b", self.grpc_address]
        init += ["--tls", self.client_tls] if self.client_tls else []
        self._finish(self._spawn("init", [*program, *init]))

    def _settings(self, node: int) -> list[str]:
        return []


class QuorumlogSix(Quorumlog):
    """Two nodes on each of three pretended machines."""

    size = 2 * REPLICAS

    @override
    def _settings(self, node: int) -> list[str]:
        return [f"host = 'machine-{node % REPLICAS + 1}'"]


class QuorumlogKafka(Quorumlog):
    listener = "kafka_address"


class QuorumlogAmqp(Quorumlog):
    listener = "amqp_address"


class QuorumlogMqtt(Quorumlog):
    listener = "mqtt_address"


class QuorumlogRocketmq(Quorumlog):
    """With a bridge for each node. `bridges` has them by address."""

    @override
    def _start(self) -> None:
        super()._start()
        command = [sys.executable, "-m", "quorumlog", "bridge", "rocketmq"]
        command += ["-b", ",".join(f"{HOST}:{port}" for port in self.ports), "--listen"]
        addresses = [f"{HOST}:{port}" for port in self._other_ports]
        self.bridges = {one: self._spawn(f"bridge{node}", [*command, one]) for node, one in enumerate(addresses)}
        self._await(lambda: all(map(_listens, self._other_ports)), "get their bridges")


class QuorumlogAllClients(QuorumlogKafka):
    """Serves gRPC, Kafka and AMQP clients. `ports` are those for Kafka clients."""

    def __init__(self, peers: Path, folder: Path) -> None:
        super().__init__(peers, folder)
        self.amqp_ports = free_ports(REPLICAS)

    @override
    def ports_for(self, driver: str) -> list[int]:
        return {"native": self._other_ports, "kafka": self.ports, "amqp": self.amqp_ports}[driver]

    @override
    def _settings(self, node: int) -> list[str]:
        return [f"amqp_address = '{HOST}:{self.amqp_ports[node]}'"]


class QuorumlogTls(QuorumlogAllClients):
    """With mutual TLS, for clients and between nodes."""

    @override
    def _start(self) -> None:
        authority, lifetime = Authority(self.folder / "authority", datetime.now(UTC)), timedelta(days=365)
        for node in NODES:
            authority.issue_to_node(self.folder / f"tls{node}", node + 1, [check_host(HOST)], lifetime)
        authority.issue_to_client(self.folder / "client", "bench", lifetime)
        self.client_tls = str(self.folder / "client")
        super()._start()

    @override
    def _settings(self, node: int) -> list[str]:
        return [*super()._settings(node), f"tls = '{self.folder}/tls{node}'"]


class QuorumlogAllPorts(QuorumlogAllClients):
    """Also serves probes and metrics."""

    def __init__(self, peers: Path, folder: Path) -> None:
        super().__init__(peers, folder)
        self._http_ports = free_ports(REPLICAS)

    @override
    def _settings(self, node: int) -> list[str]:
        return [*super()._settings(node), f"http_address = '{HOST}:{self._http_ports[node]}'"]

    def page(self, node: int, path: str) -> bytes | None:
        """Return what a node serves over HTTP, or None unless that is a success."""
        connection = HTTPConnection(HOST, self._http_ports[node], timeout=30)
        with contextlib.suppress(OSError), contextlib.closing(connection):
            connection.request("GET", path)
            response = connection.getresponse()
            return response.read() if response.status == 200 else None
        return None

    def await_ready(self, *nodes: int) -> None:
        """Wait until these nodes have caught up."""
        self._deadline = time.monotonic() + READY_SECONDS
        self._await(lambda: all(self.page(node, "/readyz") for node in nodes), "get ready")

    @contextlib.contextmanager
    def stopped(self) -> Iterator[list[Path]]:
        """Kill the nodes, yield their data folders, and start them again."""
        self.stop()
        yield [self.folder / str(node) for node in NODES]
        self.restart(*NODES)
        self.await_ready(*NODES)


class Kafka(Cluster):
    """KRaft, each node both broker and controller, in the JVM that kafka-server-start.sh would give it."""

    JVM = "-Xms1g -Xmx1g -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35"
    peer_ports_each = 2

    @override
    def _start(self) -> None:
        nodes = range(len(self.ports))
        voters = ",".join(f"{node + 1}@{HOST}:{self._peer_ports[node]}" for node in nodes)
        configs = [
            self._write(
                f"{node}.properties",
                "process.roles=broker,controller",
                f"node.id={node + 1}",
                f"controller.quorum.voters={voters}",
                f"listeners=PLAINTEXT://{HOST}:{self.ports[node]},CONTROLLER://{HOST}:{self._peer_ports[node]}",
                f"advertised.listeners=PLAINTEXT://{HOST}:{self.ports[node]}",
                "controller.listener.names=CONTROLLER",
                f"log.dirs={self.folder / str(node)}",
                # A deleted topic goes between two workloads, not a minute later in the middle of one.
                "auto.create.topics.enable=false",
                "log.segment.delete.delay.ms=500",
                "log.initial.task.delay.ms=500",
                *self._delayed_listeners(node),
                *self._settings(),
            )
            for node in nodes
        ]
        tool = [*java_command(self.peers), "-XX:TieredStopAtLevel=1", "kafka.tools.StorageTool", "format"]
        tool += ["-t", "cXVvcnVtbG9nLXBlZXJzMQ", "-c"]
        self._finish(*(self._spawn(f"format{node}", [*tool, configs[node]]) for node in nodes))
        for node in nodes:
            self._spawn(f"node{node}", [*java_command(self.peers), *self.JVM.split(), "kafka.Kafka", configs[node]])

    def _delayed_listeners(self, node: int) -> list[str]:
        """Followers otherwise fetch from the clients' port, which is not delayed."""
        if self._peer_host == HOST:
            return []
        controller, broker = self._peer_ports[node :: self.size]
        listeners = f"PLAINTEXT://{HOST}:{self.ports[node]},CONTROLLER://{{0}}:{controller},BROKER://{{0}}:{broker}"
        return [
            f"listeners={listeners.format(self._peer_host)}",
            f"advertised.listeners={listeners.format(HOST)}",
            "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,BROKER:PLAINTEXT",
            "inter.broker.listener.name=BROKER",
        ]

    def _settings(self) -> list[str]:
        """They replace earlier ones of the same name."""
        return []


class Nats(Cluster):
    """JetStream that syncs each write, where by default it does every two minutes."""

    @override
    def _start(self) -> None:
        routes = ", ".join(f"'nats://{HOST}:{port}'" for port in self._peer_ports)
        for node, port in enumerate(self._peer_ports):
            addresses = f"listen: '{self._peer_host}:{port}', advertise: '{HOST}:{port}'"
            config = self._write(
                f"{node}.conf",
                f"server_name: '{node}'",
                f"listen: '{HOST}:{self.ports[node]}'",
                f"jetstream {{ store_dir: '{self.folder / str(node)}', sync_interval: always }}",
                f"cluster {{ name: peers, {addresses}, routes: [{routes}] }}",
            )
            self._spawn(f"node{node}", [self.peers / "bin/nats-server", "-c", config])


class RabbitMQ(Cluster):
    """Without plugins, and with an epmd of its own."""

    plugins = ""

    @override
    def _start(self) -> None:
        prefix = self.peers / "rabbitmq"
        names = [f"rabbit{node}@localhost" for node in NODES]
        self._write(".erlang.cookie", secrets.token_hex(16)).chmod(0o400)
        shared = {
            "PATH": f"{prefix / 'bin'}{os.pathsep}{os.environ['PATH']}",
            "HOME": str(self.folder),
            "LANG": "C.UTF-8",
            "ERL_EPMD_PORT": str(self._other_ports[0]),
            "ERL_EPMD_ADDRESS": HOST,
            "RABBITMQ_MNESIA_BASE": str(self.folder / "data"),
            "RABBITMQ_LOG_BASE": str(self.folder),
            "RABBITMQ_LOGS": "-",
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self._write("enabled_plugins", f"[{self.plugins}].")),
            "RUNNING_UNDER_SYSTEMD": "true",  # makes the script become the VM, so that its pid is the node's
        }
        self._spawn("epmd", [prefix / "bin/epmd"], shared)
        self._await(lambda: _listens(self._other_ports[0]), "get their epmd")
        interface = "{" + self._peer_host.replace(".", ",") + "}"
        loopback = ["-start_epmd", "false", "-kernel", "inet_dist_use_interface", interface]
        command = [str(prefix / "lib/rabbitmq/sbin/rabbitmq-server"), *loopback]
        command += ["+sbwt", "none", "+sbwtdcpu", "none", "+sbwtdio", "none"]  # no busy waiting on shared cores
        command += ["-env", "ERL_AFLAGS", "-start_epmd false -dist_listen false"]  # for the VMs that a node runs
        for node in NODES:
            config = self._write(
                f"{node}.conf",
                *self._listeners(node),
                *(f"distribution.listener.port_range.{limit} = {self._peer_ports[node]}" for limit in ("min", "max")),
                "cluster_formation.peer_discovery_backend = classic_config",
                "cluster_formation.discovery_retry_limit = 300",
                *(f"cluster_formation.classic_config.nodes.{other + 1} = {names[other]}" for other in NODES),
            )
            own = {
                "RABBITMQ_NODENAME": names[node],
                # The file overrides it, but it must be free on every address, which a delayed port is not.
                "RABBITMQ_DIST_PORT": str(free_ports(1)[0]),
                "RABBITMQ_CONFIG_FILE": str(config),
            }
            self._spawn(f"node{node}", command, shared | own)
        logs = [self.folder / f"node{node}.log" for node in NODES]
        self._await(lambda: all(b"Server startup complete" in log.read_bytes() for log in logs), "start")

    def _listeners(self, node: int) -> list[str]:
        return [f"listeners.tcp.1 = {HOST}:{self.ports[node]}"]


class RabbitMQMqtt(RabbitMQ):
    """Serves only MQTT. A persistent session is a quorum queue, so that it survives a node."""

    plugins = "rabbitmq_mqtt"

    @override
    def _listeners(self, node: int) -> list[str]:
        address = f"mqtt.listeners.tcp.1 = {HOST}:{self.ports[node]}"
        return ["listeners.tcp = none", address, "mqtt.durable_queue_type = quorum"]


class RabbitMQWithRedis(RabbitMQ):
    """With one Redis that syncs each write, where by default it only takes snapshots."""

    @override
    def _start(self) -> None:
        self.redis_port = self._other_ports[1]
        options = f"--bind {HOST} --port {self.redis_port} --appendonly yes --appendfsync always"
        self._redis = self._spawn("redis", [self.peers / "redis/bin/redis-server", *options.split(), "--save", ""])
        super()._start()
        self._await(lambda: _listens(self.redis_port), "get their Redis")

    @property
    @override
    def pids(self) -> list[int]:
        return [*super().pids, self._redis.pid]


@contextlib.contextmanager
def running(
    kind: type[Cluster], peers: Path, data: Path, *, in_zones: bool = False, build: Path | None = None
) -> Iterator[Cluster]:
    """Run a cluster in a temporary folder below `data`."""
    with (
        tempfile.TemporaryDirectory(prefix="cluster-", dir=data.absolute(), ignore_cleanup_errors=True) as folder,
        contextlib.ExitStack() as stack,
    ):
        cluster = kind(peers.absolute(), Path(folder))
        cluster.build = build
        if in_zones:
            cluster.connect_through(stack.enter_context(zones.delayed(kind.size * kind.peer_ports_each)))
        try:
            cluster.start()
            yield cluster
        finally:
            cluster.stop()
