"""`quorumlog dev`: the lines it prints, what it does when a node dies, and what it leaves behind when it is stopped."""

import contextlib
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import grpc
import pytest

import quorumlog
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.client_pb2_grpc import AdminStub
from tests.harness.ports import free_dev_port, free_ports
from tests.harness.programs import runs
from tests.harness.waiting import until
from tests.node.listeners.kafka.wire import Wire

pytestmark = [pytest.mark.slow, pytest.mark.processes]

NODE_LINE = re.compile(r"node (\d) pid (\d+) (127\.0\.0\.1:\d+)")
LINE_SECONDS = 60.0


class Dev:
    """The program in the foreground of a terminal of its own, and what it prints."""

    def __init__(self, *arguments: object, prefix: Sequence[str] = (), prelude: str = "") -> None:
        program = f"{prelude}\nimport sys; from quorumlog.cli.main import main; sys.exit(main())"
        self.process = subprocess.Popen(
            [*prefix, sys.executable, "-c", program, "dev", *map(str, arguments)],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            process_group=0,
        )
        self.nodes: dict[int, tuple[int, str]] = {}

    def line(self) -> str:
        """The next line."""
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, f"it ended: {self.process.stderr.read() if self.process.stderr else ''}"
        return line.rstrip("\n")

    def until_ready(self, nodes: int = 3, console: bool = True) -> str:
        """Read the lines of a start; returns the bootstrap addresses."""
        for number in range(1, nodes + 1):
            found = NODE_LINE.fullmatch(self.line())
            assert found is not None
            assert int(found[1]) == number
            self.nodes[number] = (int(found[2]), found[3])
        word, self.kafka = self.line().split()
        assert word == "kafka"
        word, self.amqp = self.line().split()
        assert word == "amqp"
        assert self.line().startswith("mqtt ")
        if console:
            word, self.console = self.line().split()
            assert word == "console"
            assert self.line().startswith("management http://")
            word, urls = self.line().split()
            assert (word, urls.count("http://")) == ("schemas", nodes)
        ready = self.line()
        assert ready == "ready " + ",".join(address for _, address in self.nodes.values())
        return ready.removeprefix("ready ")

    def interrupt(self, number: signal.Signals = signal.SIGINT) -> int:
        """Ctrl-C, or another signal that goes to the whole foreground group."""
        os.killpg(self.process.pid, number)
        return self.process.wait(40)

    def clean_up(self) -> None:
        if self.process.poll() is None:
            self.process.terminate()
            self.process.wait(40)
        for stream in (self.process.stdout, self.process.stderr):
            assert stream is not None
            stream.close()


MakeDev = Callable[..., Dev]


@pytest.fixture
def make_dev() -> Iterator[MakeDev]:
    made: list[Dev] = []

    def make(*arguments: object, prefix: Sequence[str] = (), prelude: str = "") -> Dev:
        made.append(Dev(*arguments, prefix=prefix, prelude=prelude))
        return made[-1]

    yield make
    for dev in made:
        dev.clean_up()


def status(address: str) -> pb.StatusResponse | None:
    with grpc.insecure_channel(address) as channel:
        try:
            return AdminStub(channel).Status(pb.StatusRequest(), timeout=5.0)
        except grpc.RpcError:
            return None


def test_dev_prints_its_nodes_and_ready_and_never_restarts_one(make_dev: MakeDev, tmp_path: Path) -> None:
    data, port = tmp_path / "data", free_dev_port()
    dev = make_dev("--nodes", 3, "--port", port, "--data", data)
    bootstrap = dev.until_ready()
    assert bootstrap == ",".join(f"127.0.0.1:{port + number}" for number in range(3))
    assert all((data / f"node-{number}" / "node.toml").exists() for number in (1, 2, 3))

    pid, address = dev.nodes[1]
    os.kill(pid, signal.SIGKILL)
    config = data / "node-1" / "node.toml"
    assert dev.line() == f"node 1 exited (signal 9); start again: quorumlog node --config {config}"
    other = dev.nodes[2][1]
    until(
        lambda: (found := status(other)) is not None and found.cluster_leader.node_id in (2, 3),
        "the others go on without it",
    )
    assert status(address) is None, "dev does not start it again"

    by_hand = subprocess.Popen(
        [sys.executable, "-m", "quorumlog.node", "--config", config], stderr=subprocess.DEVNULL, process_group=0
    )
    try:
        until(lambda: (found := status(address)) and found.state == "member", "the node started by hand serves")
        assert dev.interrupt() == 0
        assert by_hand.wait(20) == 0, "Ctrl-C stops a node that was started again by hand as well"
    finally:
        by_hand.kill()
        by_hand.wait()
    for pid, _ in dev.nodes.values():
        assert not runs(pid)


def test_dev_starts_again_from_its_data_which_other_starts_leave_alone(make_dev: MakeDev, tmp_path: Path) -> None:
    def refusal(*arguments: object) -> str:
        process = make_dev(*arguments).process
        said, errors = process.communicate(timeout=LINE_SECONDS)
        assert process.returncode == 1
        assert "ready" not in said
        return errors

    data = tmp_path / "data"
    port = free_dev_port()
    first = make_dev("--port", port, "--nodes", 1, "--data", data)
    address = first.until_ready(1)
    cluster_id = status(address).cluster_id
    config = (data / "node-1/node.toml").read_text()

    # While it runs, another dev takes neither its data nor, through its ports, its cluster.
    errors = refusal("--port", 0, "--nodes", 1, "--data", data)
    assert f"in use by process {first.nodes[1][0]}" in errors
    assert "another --data" in errors
    errors = refusal("--port", port, "--nodes", 1, "--data", tmp_path / "other")
    assert f"cannot listen on 127.0.0.1:{port}" in errors
    assert "--port" in errors
    assert status(address) is not None, "the first one goes on"
    assert (data / "node-1/node.toml").read_text() == config, "with its configuration"
    assert first.interrupt() == 0

    # Options that contradict the data are refused.
    for nodes in (2, 3):
        errors = refusal("--port", 0, "--nodes", nodes, "--data", data)
        assert f"holds 1 nodes, --nodes says {nodes}: leave --nodes out" in errors
    other_port = free_dev_port()
    errors = refusal("--port", other_port, "--nodes", 1, "--data", data)
    assert f"from port {port} on" in errors
    assert f"--port says {other_port}" in errors
    assert "leave --port out" in errors

    second = make_dev("--data", data)
    assert second.until_ready(1) == address
    assert status(address).cluster_id == cluster_id
    assert second.interrupt() == 0


@pytest.mark.sweep(quick=0)
def test_dev_starts_again_without_a_node_that_was_removed_or_deleted(make_dev: MakeDev, tmp_path: Path) -> None:
    def remove() -> bool:
        with contextlib.suppress(quorumlog.InvalidRequest):  # until it is empty
            client.cluster.remove(1)
            return True
        return False

    first = make_dev("--port", 0, "--nodes", 4, "--data", tmp_path)
    with quorumlog.connect(first.until_ready(4)) as client:
        client.cluster.drain(1)
        until(remove, "node 1 is removed")
    assert first.interrupt() == 0
    shutil.rmtree(tmp_path / "node-3")

    second = make_dev("--data", tmp_path)
    assert [second.line().partition(" pid ")[0] for _ in range(3)] == ["node 1", "node 2", "node 4"]
    assert second.line().startswith("kafka ")
    assert second.line().startswith("amqp ")
    assert second.line().startswith("mqtt ")
    assert second.line().startswith("console ")
    assert second.line().startswith("management ")
    assert second.line().startswith("schemas ")
    assert second.line() == f"ready {first.nodes[2][1]},{first.nodes[4][1]}"
    assert second.interrupt() == 0
    _, advice = second.process.communicate()
    assert f"node 1 is not a member of the cluster and serves nothing; if it was removed, delete {tmp_path}" in advice
    assert f"node 3 is a member, but {tmp_path / 'node-3' / 'node.toml'} is missing" in advice


@pytest.mark.sweep(quick=0)
def test_dev_that_does_not_get_ready_says_what_is_in_the_way(make_dev: MakeDev, tmp_path: Path) -> None:
    def problem() -> pb.Finding | None:
        told = status(first.nodes[1][1]) or pb.StatusResponse()
        return next((found for found in told.findings if found.severity == pb.PROBLEM), None)

    first = make_dev("--port", 0, "--nodes", 2, "--data", tmp_path)
    first.until_ready(2)
    assert first.interrupt() == 0
    shutil.rmtree(tmp_path / "node-2")

    late = tmp_path / "late"
    # It leaps one reading late, so that dev gives up with a status that is newer than the file.
    clock_that_leaps = (
        "import itertools, os; from quorumlog.node.dev.cluster import SystemClock\n"
        "readings = itertools.count()\n"
        f"SystemClock.now = lambda self: 1000.0 * (os.path.exists({str(late)!r}) and next(readings) > 0)"
    )
    second = make_dev("--data", tmp_path, prelude=clock_that_leaps)
    until(problem, "node 1 knows what it lacks")
    late.touch()
    _, said = second.process.communicate(timeout=LINE_SECONDS)
    assert second.process.returncode == 1
    assert "the cluster is not ready after 60 s: node 2: unreachable from node 1" in said
    assert "start node 2 again" in said
    assert f"see {tmp_path}/node-*/node.log" in said


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP], ids=lambda one: one.name)
def test_dev_without_data_leaves_nothing_behind(make_dev: MakeDev, ending: signal.Signals) -> None:
    dev = make_dev("--port", 0, "--nodes", 1)
    dev.until_ready(1)
    (pid, _) = dev.nodes[1]
    command = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    folder = Path(command[command.index(b"--config") + 1].decode()).parents[1]
    assert folder.is_dir()
    assert dev.process.stderr is not None
    told = dev.process.stderr.readline()
    assert told == f"quorumlog dev: Ctrl-C stops the cluster and deletes its data in {folder}; --data DIR keeps it\n"
    assert dev.interrupt(ending) == 0
    assert not runs(pid)
    assert not folder.exists()


def test_dev_starts_and_stops_a_rocketmq_bridge(make_dev):
    dev = make_dev("--port", 0, "--nodes", 1, "--rocketmq")
    while not (line := dev.line()).startswith(("rocketmq ", "ready ")):
        if found := NODE_LINE.fullmatch(line):
            dev.nodes[1] = (int(found[2]), found[3])
    word, address = line.split()
    assert word == "rocketmq"
    assert dev.line().startswith("ready ")
    with grpc.insecure_channel(address) as channel:
        heartbeat = channel.unary_unary("/apache.rocketmq.v2.MessagingService/Heartbeat")
        assert b"OK" in heartbeat(b"", timeout=30)
        assert dev.interrupt() == 0
        with pytest.raises(grpc.RpcError):
            heartbeat(b"", timeout=30)


@pytest.mark.sweep(quick=0)
def test_dev_under_nohup_outlives_its_terminal(make_dev: MakeDev) -> None:
    dev = make_dev("--port", 0, "--nodes", 1, prefix=["nohup"])
    dev.until_ready(1)
    dev.process.send_signal(signal.SIGHUP)
    os.kill(dev.nodes[1][0], signal.SIGKILL)
    assert dev.line().startswith("node 1 exited (signal 9)"), "it still watches"
    assert dev.interrupt() == 0


@pytest.mark.sweep(quick=0)
def test_dev_whose_first_start_was_cut_short_starts_the_second_time(make_dev: MakeDev, tmp_path: Path) -> None:
    in_the_way = tmp_path / "node-2"
    in_the_way.write_text("in the way")
    first = make_dev("--port", 0, "--data", tmp_path)
    said, errors = first.process.communicate(timeout=60)
    assert first.process.returncode == 1
    assert f"the folder {in_the_way} cannot be used" in errors
    assert said == "", "no node was started"

    in_the_way.unlink()
    (tmp_path / "node-1" / "node.toml.new").write_text("node_")
    second = make_dev("--port", 0, "--data", tmp_path)
    second.until_ready()
    assert second.interrupt() == 0


def test_dev_on_ports_that_are_taken_names_them(make_dev: MakeDev, tmp_path: Path) -> None:
    port = free_dev_port()
    with socket.create_server(("127.0.0.1", port + 1)):  # an earlier cluster may have left it in TIME_WAIT
        dev = make_dev("--port", port, "--data", tmp_path / "data")
        _, errors = dev.process.communicate(timeout=60)
    assert dev.process.returncode == 1
    assert f"127.0.0.1:{port + 1}" in errors
    assert "--port" in errors


def test_dev_with_a_folder_that_cannot_be_used_says_so(make_dev: MakeDev, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    dev = make_dev("--port", 0, "--nodes", 1, "--data", tmp_path / "file")
    _, errors = dev.process.communicate(timeout=60)
    assert dev.process.returncode == 1
    assert f"the folder {tmp_path / 'file' / 'node-1'} cannot be used: Not a directory" in errors
    assert "--data" in errors


@pytest.mark.parametrize(("option", "value"), [("--nodes", 0), ("--nodes", 12), ("--port", 70000)])
def test_dev_with_numbers_that_cannot_be(make_dev: MakeDev, option: str, value: int) -> None:
    dev = make_dev(option, value)
    _, errors = dev.process.communicate(timeout=60)
    assert dev.process.returncode == 2
    assert f"{option} {value}" in errors


@pytest.mark.sweep(quick=0)
def test_kafka_ports_move_when_they_are_taken_unless_they_were_asked_for(make_dev: MakeDev, tmp_path: Path) -> None:
    (port,) = free_ports(1)
    first = make_dev("--port", 0, "--nodes", 1, "--kafka-port", port, "--data", tmp_path)
    first.until_ready(1)
    assert first.kafka == f"127.0.0.1:{port}"
    assert first.interrupt() == 0
    with socket.create_server(("127.0.0.1", port)):
        refused = make_dev("--kafka-port", port, "--data", tmp_path).process
        assert f"a port for Kafka is in use ({port})" in refused.communicate()[1]
        second = make_dev("--data", tmp_path)
        second.until_ready(1)
    with Wire(second.kafka) as wire:
        assert [f"{one['host']}:{one['port']}" for one in wire.call("Metadata", 1)["brokers"]] == [second.kafka]


@pytest.mark.sweep(quick=0)
def test_the_console_moves_off_a_taken_port_and_is_left_out_without_its_extra(make_dev, tmp_path):
    def run(*arguments, console=True):
        prelude = "" if console else "import sys; sys.modules['starlette'] = None"
        dev = make_dev("--nodes", 1, "--data", tmp_path, *arguments, prelude=prelude)
        dev.until_ready(1, console)
        assert dev.interrupt() == 0
        return dev

    (port,) = free_ports(1)
    assert run("--port", free_dev_port(), "--console-port", port).console == f"http://127.0.0.1:{port}"
    with socket.create_server(("127.0.0.1", port)):
        assert run().console != f"http://127.0.0.1:{port}"
    assert "pip install '.[console]'" in run(console=False).process.stderr.read()
    assert "console" not in (tmp_path / "node-1/node.toml").read_text()
