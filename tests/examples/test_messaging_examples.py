"""The Go and TypeScript examples, built as the guide says, behind HAProxy while nodes are killed or restarted."""

import fcntl
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import threading
from contextlib import ExitStack, contextmanager
from itertools import product
from pathlib import Path

import pytest

import quorumlog
from tests.harness.ports import free_ports
from tests.harness.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.timeout(900),
]  # the first run downloads and compiles gRPC for Go

ROOT = Path(__file__).parents[2]
PATH = os.pathsep.join([os.environ["PATH"], "/usr/sbin", *map(str, ROOT.glob(".tools/buf-*/bin"))])
LINES = [f"customer-{number % 7} order {number}\n" for number in range(120)]
PADDING = "." * 1000
"""Makes lines so long that a few fill the pipe of a `Ledger`."""


def tool(name):
    """The program's path. Without it the test is skipped, or fails if REQUIRE_EXAMPLES is set."""
    path = shutil.which(name, path=PATH)
    if path is None:
        give_up = pytest.fail if os.environ.get("REQUIRE_EXAMPLES") else pytest.skip
        give_up(f"{name} is not installed; see .ci/run")
    return path


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    """The commands, by language and name."""
    tmp_path = tmp_path_factory.mktemp("built")
    go, buf, node, npm, _ = map(tool, ("go", "buf", "node", "npm", "haproxy"))
    built = shutil.ignore_patterns("gen", "dist", "node_modules", "__pycache__")
    for folder in ("examples", "proto"):
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=built)
    for command in ([buf, "generate"], [go, "build", "-o", "bin/", "./..."]):
        subprocess.run(command, cwd=tmp_path / "examples/go", check=True)
    for command in ([npm, "ci", "--ignore-scripts", "--no-audit", "--no-fund"], [npm, "run", "build"]):
        subprocess.run(command, cwd=tmp_path / "examples/typescript", check=True)
    names = "publish", "consume"
    return {
        "go": {name: [tmp_path / "examples/go/bin" / name] for name in names},
        "typescript": {name: [node, tmp_path / f"examples/typescript/dist/{name}.js"] for name in names},
    }


@contextmanager
def running(*command, **options):
    with subprocess.Popen(command, text=True, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def balancer(cluster, config, algorithm="leastconn"):
    """Run HAProxy with the example's configuration, and this `balance` algorithm. Yields its addresses by mode."""
    fronts = free_ports(2)
    text = (ROOT / "examples/haproxy.cfg").read_text().replace("leastconn", algorithm)
    text = re.sub(r"bind :\d+", "bind 127.0.0.1:{}", text).format(*fronts)
    for node in cluster.processes:
        here = rf"{node.client_address}\1port {node.address('http_address').rpartition(':')[2]}"
        text = re.sub(rf"log-{node.node_id}.example.org:7070(.*)port 7270", here, text)
    assert "example.org" not in text
    config.write_text(text)
    with running(tool("haproxy"), "-f", config):
        until(lambda: all(map(listens, fronts)), "HAProxy listens")
        yield {"tcp": f"127.0.0.1:{fronts[0]}", "grpc": f"127.0.0.1:{fronts[1]}"}


def by_key(lines):
    """Group the lines by their first word. Those of one key keep their order."""
    return sorted(lines, key=lambda line: line.split()[0])


@pytest.fixture
def cluster(make_cluster):
    """Three nodes that answer health checks."""
    cluster = make_cluster()
    for node, port in zip(cluster.processes, free_ports(3), strict=True):
        node.configure(http_address=f"127.0.0.1:{port}")
    return cluster.up()


def test_every_line_is_stored_once_and_handled_in_order(programs, cluster, tmp_path):
    with ExitStack() as stack:
        client = stack.enter_context(quorumlog.connect(cluster.bootstrap))
        addresses = stack.enter_context(balancer(cluster, tmp_path / "haproxy.cfg", algorithm="first"))
        publishers = {}
        consumers = {}
        for language, mode in product(programs, addresses):
            topic = f"{language}-{mode}"
            commands = programs[language]
            client.topics.create(topic, partitions=3)
            output = stack.enter_context((tmp_path / topic).open("w"))
            consume = running(*commands["consume"], addresses[mode], topic, f"{topic}-readers", stdout=output)
            publish = running(*commands["publish"], addresses[mode], topic, stdin=subprocess.PIPE)
            consumers[topic] = stack.enter_context(consume)
            publishers[topic] = stack.enter_context(publish)

        def handled(topic):
            """The lines that its consumer has printed, without repeats. The consumer must still run."""
            assert consumers[topic].poll() is None, f"the consumer of {topic} has ended"
            return list(dict.fromkeys((tmp_path / topic).read_text().splitlines(keepends=True)))

        for publisher in publishers.values():
            print(*LINES[:10], sep="", end="", file=publisher.stdin, flush=True)
        until(lambda: all(map(handled, consumers)), "all programs work")
        for publisher in publishers.values():
            publisher.stdin.writelines(LINES[10:])
            publisher.stdin.close()
        until(lambda: any(len(handled(topic)) > 20 for topic in consumers), "requests are under way")
        cluster.node(1).kill()

        for topic, publisher in publishers.items():
            assert publisher.wait(90) == 0, topic
            until(lambda topic=topic: len(handled(topic)) >= len(LINES), f"{topic} is handled", seconds=90)
            assert by_key(handled(topic)) == by_key(LINES)
            assert sum(client.offsets(topic).values()) == len(LINES)


class Ledger:
    """The shared output of a group's members. Its pipe is small and read slowly, which makes their handlers slow.

    Once the event `hurry` is set, it is read at full speed.
    """

    def __init__(self, hurry):
        self.values = {}
        """By key, in the order in which they were handled."""
        self.count = 0
        reading, self.output = os.pipe()
        fcntl.fcntl(reading, fcntl.F_SETPIPE_SZ, 4096)
        threading.Thread(target=self._read, args=(reading, hurry), daemon=True).start()

    def _read(self, reading, hurry):
        with open(reading, "rb", buffering=len(PADDING)) as lines:
            for line in lines:
                key, value, _ = line.decode().split()
                self.values.setdefault(key, []).append(int(value))
                self.count += 1
                hurry.wait(0.1)


@pytest.mark.sweep(quick=0)
def test_a_rolling_restart_and_a_stopped_member_repeat_nothing_and_keep_the_order(programs, cluster, tmp_path):
    keys = [f"account-{number}" for number in range(30)]
    backlog = 40
    hurry = threading.Event()
    ledgers = {}
    members = []
    publishers = []
    with ExitStack() as stack:
        client = stack.enter_context(quorumlog.connect(cluster.bootstrap))
        addresses = stack.enter_context(balancer(cluster, tmp_path / "haproxy.cfg"))
        for language, mode in product(programs, addresses):
            topic = f"{language}-{mode}"
            client.topics.create(topic, partitions=3)
            with client.producer() as producer:
                for value, key in product(range(backlog), keys):
                    producer.send(topic, f"{value} {PADDING}".encode(), key=key.encode())
            ledgers[topic] = Ledger(hurry)
            stack.callback(os.close, ledgers[topic].output)
            for _ in range(2):
                consume = *programs[language]["consume"], addresses[mode], topic, topic
                members.append(stack.enter_context(running(*consume, stdout=ledgers[topic].output)))
            publish = *programs[language]["publish"], addresses[mode], topic
            publishers.append(stack.enter_context(running(*publish, stdin=subprocess.PIPE)))
        until(lambda: all(one.count for one in ledgers.values()), "all groups work")
        until(lambda: sum(one.members for one in client.groups.list()) == len(members), "all members have joined")

        for value, node in enumerate(cluster.processes, backlog):
            for publisher in publishers:
                print(*(f"{key} {value} {PADDING}" for key in keys), sep="\n", file=publisher.stdin, flush=True)
            assert node.stop() == 0
            node.start()
            cluster.until_ready()
            until(lambda node=node: not node.status().catching_up, "it has caught up")
        one_of_each_group = members[::2]
        for member in one_of_each_group:
            member.terminate()
        assert [member.wait(60) for member in one_of_each_group] == [0] * len(ledgers)

        hurry.set()
        expected = list(range(backlog + len(cluster.processes)))
        for topic, ledger in ledgers.items():
            until(lambda ledger=ledger: ledger.count >= len(keys) * len(expected), f"{topic} is handled", seconds=90)
            assert ledger.values == dict.fromkeys(keys, expected), topic


def test_a_javascript_group_member_that_follows_the_guide_survives_a_freeze(programs, make_cluster):
    node_js, program = programs["typescript"]["consume"]
    address = make_cluster(nodes=1).up().bootstrap
    command = node_js, Path(__file__).with_name("group_member.cjs"), ROOT / "proto/client.proto", address, "orders"
    environment = os.environ | {"NODE_PATH": str(program.parents[1] / "node_modules")}
    with quorumlog.connect(address) as client:
        client.topics.create("orders", partitions=3)
        with running(*command, env=environment, stdout=subprocess.PIPE) as member:
            events = map(json.loads, member.stdout)
            first = next(event["member"] for event in events if event.get("owned") == 3)
            pinged = (event["pinged"] for event in events if "pinged" in event)
            assert [next(pinged) for _ in range(7)] == [first] * 7  # that takes longer than its session timeout
            member.send_signal(signal.SIGSTOP)
            until(lambda: not client.groups.describe("js").members, "it is expelled")
            member.send_signal(signal.SIGCONT)
            assert next(event["member"] for event in events if event.get("owned") == 3) != first
