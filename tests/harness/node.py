"""One real node: its folder, settings and process, and direct calls to it."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from signal import Signals

import grpc

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.client_pb2_grpc import AdminStub, GroupsStub, LogStub
from tests.harness.forking import ForkedProcess
from tests.harness.ports import free_ports
from tests.harness.waiting import WAIT, until

CHANNEL_OPTIONS = (
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 5_000),
    ("grpc.max_reconnect_backoff_ms", 200),
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.max_receive_message_length", 64 << 20),
    ("grpc.max_send_message_length", 64 << 20),
)
FAST = {"tick_seconds": 0.05, "disk_free_bytes_min": 1 << 20}
"""Elections take half a second to a second."""
COMMAND = ("-m", "quorumlog.node")
"""The `program` for tests of start-up and of memory use, which a fork would change."""


class NodeProcess:
    """One node: its folder, its configuration, and its process while it runs.

    Args:
        node_id: its number.
        folder: where node.toml, node.log and the data folder go.
        settings: further settings of node.toml.
        program: a script that the forked process runs in place of the node, or the arguments of a new Python.
        defaults: the settings that `configure` keeps.
    """

    def __init__(
        self,
        node_id: int,
        folder: Path,
        settings: dict[str, object] | None = None,
        program: Path | Sequence[str] | None = None,
        defaults: dict[str, object] = FAST,
    ) -> None:
        self.node_id = node_id
        self.folder = folder
        self.data = folder / "data"
        self.log_path = folder / "node.log"
        self.client_address, self.peer_address = (f"127.0.0.1:{port}" for port in free_ports(2))
        self.process: subprocess.Popen[bytes] | ForkedProcess | None = None
        self.program = program
        self._defaults = defaults
        self._checked_bytes = 0
        self._channel: grpc.Channel | None = None
        folder.mkdir(parents=True, exist_ok=True)
        self.configure(**settings or {})

    @property
    def config(self) -> Path:
        return self.folder / "node.toml"

    def configure(self, **settings: object) -> None:
        """Write node.toml."""
        self._settings = {
            "node_id": self.node_id,
            "data": str(self.data),
            "client_address": self.client_address,
            "peer_address": self.peer_address,
            "host": f"host-{self.node_id}",
            **self._defaults,
            **settings,
        }
        self.config.write_text("".join(f"{name} = {_toml(value)}\n" for name, value in self._settings.items()))

    def address(self, setting: str) -> str:
        return self._settings[setting].replace("localhost", "127.0.0.1")

    # ------------------------------------------------------------------------------------------------------- process

    def start(self) -> None:
        assert not self.is_alive(), f"node {self.node_id} runs"
        arguments = ["--config", str(self.config)]
        with self.log_path.open("ab") as log:
            if self.program is None or isinstance(self.program, Path):
                program = str(self.program or "quorumlog.node")
                # Replicas need different hash seeds, or state that depends on the order of a set would go unnoticed.
                self.process = ForkedProcess(program, arguments, log, log, server=self.node_id % 2)
            else:
                command = [sys.executable, *self.program, *arguments]
                self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def is_alive(self) -> bool:
        return self.process is not None and self.process.poll() is None

    @property
    def pid(self) -> int:
        assert self.process is not None, f"node {self.node_id} does not run"
        return self.process.pid

    def signal(self, number: Signals) -> None:
        os.kill(self.pid, number)

    def kill(self) -> None:
        """SIGKILL, and wait until it is gone."""
        self.signal(signal.SIGKILL)
        self.wait()

    def stop(self) -> int:
        """SIGTERM, and wait; returns the exit code."""
        self.signal(signal.SIGTERM)
        return self.wait()

    def wait(self, seconds: float = WAIT) -> int:
        """Wait until the process has ended; returns its exit code."""
        assert self.process is not None
        code = self.process.wait(seconds)
        self.process = None
        self._close_channel()
        return code

    def clean_up(self) -> None:
        """End the process whatever state it is in."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None
        self._close_channel()

    def output(self) -> str:
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def new_output(self) -> str:
        """The complete lines that were logged since the last call."""
        data = self.log_path.read_bytes() if self.log_path.exists() else b""
        start, self._checked_bytes = self._checked_bytes, data.rfind(b"\n") + 1
        return data[start : self._checked_bytes].decode(errors="replace")

    # --------------------------------------------------------------------------------------------------------- calls

    @property
    def channel(self) -> grpc.Channel:
        if self._channel is None:
            self._channel = grpc.insecure_channel(self.client_address, options=CHANNEL_OPTIONS)
        return self._channel

    def _close_channel(self) -> None:
        if self._channel is not None:
            self._channel.close()
            self._channel = None

    @property
    def log(self) -> LogStub:
        return LogStub(self.channel)

    @property
    def groups(self) -> GroupsStub:
        return GroupsStub(self.channel)

    @property
    def admin(self) -> AdminStub:
        return AdminStub(self.channel)

    def status(self) -> pb.StatusResponse | None:
        """How the node is; None while it does not answer."""
        try:
            return self.admin.Status(pb.StatusRequest(), timeout=5.0)
        except grpc.RpcError:
            return None

    def until_waiting(self) -> None:
        """Wait until the node answers at all."""
        until(self._answers_or_ended, f"node {self.node_id} answers")
        assert self.process is not None
        assert self.process.poll() is None, f"node {self.node_id} ended: {self.output()}"

    def _answers_or_ended(self) -> bool:
        if self.status() is not None:
            return True
        self._close_channel()  # with grpcio 1.72, one that was refused keeps failing
        return self.process is not None and self.process.poll() is not None

    def replica(self, topic: str, partition: int) -> pb.ReplicaStatus | None:
        """This node's replica of a partition; None while it has none or does not answer."""
        status = self.status()
        if status is None:
            return None
        found = (one for one in status.replicas if one.topic == topic and one.partition == partition)
        return next(found, None)

    def read(self, topic: str, partition: int, end: int) -> list[pb.Record]:
        """The records of this node's own replica from the first to `end`, exclusive; waits until it has them."""
        records: list[pb.Record] = []
        deadline = time.monotonic() + WAIT
        while len(records) < end:
            assert time.monotonic() < deadline, (
                f"node {self.node_id} shows {len(records)} of {end} records of {topic}[{partition}]"
            )
            answer = self.log.Fetch(
                pb.FetchRequest(
                    partitions=[pb.FetchPartition(topic=topic, partition=partition, offset=len(records))],
                    any_replica=True,
                    max_wait_ms=500,
                    format=pb.ROWS,
                ),
                timeout=10.0,
                wait_for_ready=True,
            )
            (fetched,) = answer.partitions
            assert not fetched.HasField("error") or fetched.error.retriable, fetched.error
            for record in fetched.rows.records:
                if record.offset >= len(records):
                    assert record.offset == len(records)
                    records.append(record)
        return records


def _toml(value: object) -> str:
    if isinstance(value, list):
        return f"[{', '.join(map(_toml, value))}]"
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key} = {_toml(one)}" for key, one in value.items()) + "}"
    if isinstance(value, bool):
        return str(value).lower()
    return f'"{value}"' if isinstance(value, str | Path) else str(value)
