"""The cluster of all tests with real nodes."""

import contextlib
import shutil
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import ClassVar, Self

import grpc

from quorumlog import TopicPartition, UnknownPartition
from quorumlog.node.config.fields import USUAL_MEMORY_BYTES
from quorumlog.proto import client_pb2 as pb
from quorumlog.testing import LocalCluster
from tests.harness.node import FAST, NodeProcess
from tests.harness.ports import free_ports
from tests.harness.waiting import until


class Cluster(LocalCluster):
    """A `LocalCluster` whose nodes are forked, can be configured one by one, and have their logs checked.

    Use it in a `with` block, or take the steps of `up` one by one and call `clean_up`.

    Args:
        nodes: how many.
        bare: only gRPC, with quick elections. Otherwise the listeners and settings are those of `quorumlog dev`.
        settings: further ones, for every node.
        folder: for the nodes' folders; by default a temporary one.
        program: see `NodeProcess`.
    """

    running: ClassVar[list[Cluster]] = []

    def __init__(
        self,
        nodes: int = 3,
        *,
        bare: bool = False,
        settings: dict[str, object] | None = None,
        folder: Path | None = None,
        program: Path | Sequence[str] | None = None,
    ) -> None:
        super().__init__(nodes)
        self._bare, self._temporary = bare, folder is None
        self.folder = folder or Path(tempfile.mkdtemp(prefix="quorumlog-test-"))
        self.processes = self._processes = [
            NodeProcess(node, self.folder / f"node-{node}", settings, program, FAST if bare else _dev_settings(node))
            for node in self.nodes
        ]
        self._bootstrap = ",".join(node.client_address for node in self.processes)
        Cluster.running.append(self)

    def __enter__(self) -> Self:
        try:
            return self.up()
        except BaseException:
            self.clean_up()
            raise

    def __exit__(self, *_: object) -> None:
        self.clean_up()

    @property
    def bootstrap(self) -> str:
        return self._bootstrap

    @property
    def kafka_bootstrap(self) -> str:
        return ",".join(node.address("kafka_address") for node in self.processes)

    @property
    def amqp_addresses(self) -> list[str]:
        return [node.address("amqp_address") for node in self.processes]

    @property
    def amqp_urls(self) -> list[str]:
        return [f"amqp://guest:guest@{address}/" for address in self.amqp_addresses]

    @property
    def mqtt_addresses(self) -> list[str]:
        return [node.address("mqtt_address") for node in self.processes]

    def node(self, node_id: int) -> NodeProcess:
        return self._process(node_id)

    def start(self) -> None:
        for node in self.processes:
            node.start()

    def initialize(self) -> bytes:
        """Make a cluster of the uninitialized nodes; returns its id."""
        for node in self.processes:
            node.until_waiting()
        members = [pb.FoundingNode(node_id=node.node_id, address=node.peer_address) for node in self.processes]
        answer = self.processes[0].admin.InitCluster(pb.InitClusterRequest(nodes=members), timeout=20.0)
        return answer.cluster_id

    def until_ready(self) -> None:
        """Wait until every running node knows a leader for each of its groups."""
        for node in self.processes:
            if node.process is not None:
                until(lambda node=node: _serves(node), f"node {node.node_id} serves")

    def up(self) -> Self:
        """Start, initialize, and wait until it serves."""
        self.start()
        self.initialize()
        self.until_ready()
        if not self._bare:
            until(self._advertises_kafka, "every node knows all Kafka addresses")
        return self

    def _advertises_kafka(self) -> bool:
        statuses = [node.status() for node in self.processes]
        return all(status and all(one.endpoints.get("kafka") for one in status.nodes) for status in statuses)

    def _status(self, node: int) -> pb.StatusResponse:
        if self._bare:  # these may have a limit on connections, so use the open one
            return self.node(node).status() or pb.StatusResponse()
        return super()._status(node)

    def leader_process(self, topic: str, partition: int = 0) -> NodeProcess:
        """Unlike `leader`, this also waits for the partition to exist."""

        def look() -> int | None:
            with contextlib.suppress(UnknownPartition):
                return self.leader(topic, partition)

        return self.node(until(look, f"{topic}[{partition}] exists"))

    def create_topic(
        self, name: str, partitions: int = 1, replicas: int = 0, configs: dict[str, str] | None = None
    ) -> bytes:
        """Make a topic through the leader of `__cluster`, wait for its leaders, and return its id."""
        request = pb.CreateTopicRequest(
            name=name, partitions=partitions, replicas=replicas or len(self.processes), configs=configs
        )

        def create() -> bytes | None:
            try:
                return self.leader_process("__cluster").admin.CreateTopic(request, timeout=10.0).topic.topic_id
            except grpc.RpcError as error:
                if error.code() is grpc.StatusCode.UNAVAILABLE:
                    return None
                raise

        topic_id = until(create, f"topic {name} is created")
        for partition in range(partitions):
            self.elect_preferred_leader(name, partition)
        return topic_id

    def move_leader(self, topic: str, partition: int, node_id: int) -> None:
        """Make a replica the preferred leader: the balancer may undo a plain transfer at any moment."""

        def target_on(node: int) -> list[int]:
            replica = self.node(node).replica(topic, partition)
            return list(replica.wanted) if replica else []

        replicas = sorted(until(lambda: target_on(node_id)), key=lambda one: one != node_id)
        with self.connect() as client:
            client.cluster.reassign({TopicPartition(topic, partition): replicas})
        until(lambda: all(target_on(one) == replicas for one in replicas), f"all replicas prefer node {node_id}")
        self.elect_preferred_leader(topic, partition)

    def elect_preferred_leader(self, topic: str, partition: int = 0) -> None:
        """Give an idle partition to its preferred leader, if that runs. Wait until it is ready and known."""

        def done() -> bool:
            leader = self.leader_process(topic, partition)
            if (led := leader.replica(topic, partition)) is None:
                return False
            running = {node.node_id: node for node in self.processes if node.process and node.node_id in led.wanted}
            if running.get(led.wanted[0], leader) is not leader:
                move = pb.TransferLeadershipRequest(topic=topic, partition=partition, to_node_id=led.wanted[0])
                with contextlib.suppress(grpc.RpcError):
                    leader.admin.TransferLeadership(move, timeout=10.0)
                return False
            views = (node.replica(topic, partition) for node in running.values())
            known = all(view is not None and view.leader_node_id == leader.node_id for view in views)
            return known and led.commit_index == led.last_index

        until(done, f"the preferred leader of {topic}[{partition}] is ready")

    def coordinator(self, group: str) -> NodeProcess:
        """The running node that coordinates a group."""

        def look() -> NodeProcess | None:
            for node in self.processes:
                if node.process is None:
                    continue
                with contextlib.suppress(grpc.RpcError):
                    answer = node.groups.FindCoordinator(pb.FindCoordinatorRequest(group=group), timeout=5.0)
                    if answer.coordinator.node_id:
                        found = self.node(answer.coordinator.node_id)
                        return found if found.process is not None else None
            return None

        return until(look, f"group {group} has a coordinator")

    def logs(self) -> str:
        return "".join(node.output() for node in self.processes)

    def check_logs(self) -> None:
        """Fail if a node has logged a bug since the last check."""
        text = "".join(node.new_output() for node in self.processes)
        for line in text.splitlines():
            assert not self._is_bug(line), f"a node has logged:\n{text[max(0, text.find(line) - 300) :][:5000]}"

    def _is_bug(self, line: str) -> bool:
        # Bare clusters get undecodable requests and failing disks, which are logged with a traceback.
        return (
            " CRITICAL " in line
            or "unexpected exception in " in line
            or ("Unexpected [" in line and "DecodeError" not in line)
            or ("Traceback" in line and not self._bare)
        )

    def clean_up(self) -> None:
        """Kill the nodes, and check their logs."""
        for node in self.processes:
            node.clean_up()
        Cluster.running.remove(self)
        self.check_logs()
        if self._temporary:
            shutil.rmtree(self.folder)


MakeCluster = Callable[..., Cluster]


def _dev_settings(node_id: int) -> dict[str, object]:
    names = ("kafka", "amqp", "mqtt", "console", "management", "schema_registry")
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    return {f"{name}_address": f"localhost:{port}" for name, port in ports.items()} | {
        "kafka_advertised": f"127.0.0.1:{ports['kafka']}",
        "host": f"dev-{node_id}",
        "memory_bytes": USUAL_MEMORY_BYTES,
        "environment": False,
    }


def _serves(node: NodeProcess) -> bool:
    assert node.process is not None
    assert node.process.poll() is None, f"node {node.node_id} ended: {node.output()}"
    status = node.status()
    return (
        status is not None
        and status.state == "member"
        and len(status.nodes) > 0
        and len(status.replicas) > 0
        and all(replica.leader_node_id for replica in status.replicas)
    )
