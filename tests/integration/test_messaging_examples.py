"""The Go and TypeScript examples, built as the guide says, behind HAProxy while the node that they use is killed."""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
from contextlib import ExitStack, contextmanager
from itertools import product
from pathlib import Path

import pytest

import quorumlog
from tests.harness.ports import free_ports
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]  # the first run downloads and compiles gRPC for Go

ROOT = Path(__file__).parents[2]
PATH = os.pathsep.join([os.environ["PATH"], "/usr/sbin", *map(str, ROOT.glob(".tools/buf-*/bin"))])
LINES = [f"customer-{number % 7} order {number}\n" for number in range(120)]


def tool(name):
    reason = f"{name} is not installed; see .ci/run"
    return shutil.which(name, path=PATH) or (pytest.fail if os.environ.get("REQUIRE_EXAMPLES") else pytest.skip)(reason)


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
def balancer(cluster, config):
    """Run the example's configuration, but send all clients to the first node that is up. Yields its two addresses."""
    fronts = free_ports(2)
    text = (ROOT / "examples/haproxy.cfg").read_text().replace("leastconn", "first")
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
    return sorted(lines, key=lambda line: line.split()[0])


def test_every_line_is_stored_once_and_handled_in_order(programs, make_cluster, tmp_path):
    cluster = make_cluster()
    for node, port in zip(cluster.processes, free_ports(3), strict=True):
        node.configure(http_address=f"127.0.0.1:{port}")
    with ExitStack() as stack:
        client = stack.enter_context(quorumlog.connect(cluster.up().bootstrap))
        addresses = stack.enter_context(balancer(cluster, tmp_path / "haproxy.cfg"))
        publishers, consumers = {}, {}
        for language, mode in product(programs, addresses):
            topic, commands = f"{language}-{mode}", programs[language]
            client.topics.create(topic, partitions=3)
            output = stack.enter_context((tmp_path / topic).open("w"))
            consume = running(*commands["consume"], addresses[mode], topic, f"{topic}-readers", stdout=output)
            publish = running(*commands["publish"], addresses[mode], topic, stdin=subprocess.PIPE)
            consumers[topic], publishers[topic] = stack.enter_context(consume), stack.enter_context(publish)

        def handled(topic):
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


def test_a_javascript_group_member_that_follows_the_guide_survives_a_freeze(programs, make_cluster):
    node, program = programs["typescript"]["consume"]
    address = make_cluster(nodes=1).up().bootstrap
    command = node, Path(__file__).with_name("group_member.cjs"), ROOT / "proto/client.proto", address, "orders"
    modules = os.environ | {"NODE_PATH": str(program.parents[1] / "node_modules")}
    with quorumlog.connect(address) as client:
        client.topics.create("orders", partitions=3)
        with running(*command, env=modules, stdout=subprocess.PIPE) as member:
            events = map(json.loads, member.stdout)
            first = next(event["member"] for event in events if event.get("owned") == 3)
            pinged = (event["pinged"] for event in events if "pinged" in event)
            assert [next(pinged) for _ in range(7)] == [first] * 7  # that takes longer than its session timeout
            member.send_signal(signal.SIGSTOP)
            until(lambda: not client.groups.describe("js").members, "it is expelled")
            member.send_signal(signal.SIGCONT)
            assert next(event["member"] for event in events if event.get("owned") == 3) != first
