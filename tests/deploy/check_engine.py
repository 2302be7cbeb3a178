"""The image is built, and Compose runs it on a real engine."""

import json
import os
import re
import time
from functools import partial
from importlib.metadata import version
from pathlib import Path

import pytest

from tests.deploy import image
from tests.deploy.engine import private_engine
from tests.deploy.tools import DEPLOY
from tests.harness.waiting import until

pytestmark = pytest.mark.processes

TAG = f"quorumlog:{version('quorumlog')}"
NODES = "node-1", "node-2", "node-3"
BUILD_TOOLS = {"setuptools", "mypy", "mypy_extensions", "librt", "pathspec", "ast_serialize"}


@pytest.fixture(scope="module")
def engine(tmp_path_factory):
    with private_engine(tmp_path_factory.mktemp("engine") / "log") as started:
        yield started


@pytest.fixture(scope="module")
def fetched(engine):
    return engine.build(TAG)


@pytest.fixture
def compose(engine, fetched, tmp_path):
    engine.require_containers()
    no_collector = {"environment": {"OTEL_EXPORTER_OTLP_ENDPOINT": ""}}
    override = tmp_path / "override.json"
    override.write_text(json.dumps({"services": dict.fromkeys((*NODES, "init", "cli"), no_collector)}))
    engine.environment["COMPOSE_FILE"] = f"compose.yaml:{override}"
    command = partial(engine.run, "docker-compose", cwd=DEPLOY / "compose")
    command("down", "--volumes", "--timeout=0")  # what an interrupted check has left
    yield command
    print(command("logs", "--tail=40"))  # pytest shows it where the check has failed
    command("down", "--volumes", "--timeout=0")


def names(files):
    return {re.split(r"-\d", Path(file).name)[0].lower().replace("-", "_") for file in files}


@pytest.mark.checks("run: built by Buildah, on a stand-in for the base image", "Containerfile")
def test_the_build_fetches_only_what_it_installs(engine, fetched):
    root = engine.run("podman", "image", "mount", TAG).strip()
    installed = engine.run("find", root + image.PREFIX, "-maxdepth", 4, "-name", "*-info").split()
    engine.run("podman", "image", "unmount", TAG)
    assert names(fetched) - BUILD_TOOLS == names(installed) - {"quorumlog"}


@pytest.mark.checks(
    "run: on Podman, with three clients from the host and recreated nodes",
    "compose/compose.yaml",
    "compose/permissions.yaml",
)
def test_compose_serves_the_host_and_keeps_its_records(engine, compose, tmp_path):
    up = partial(compose, "up", "--detach", "--no-build", "--pull=never")
    cli = partial(compose, "run", "--rm", "-T", "cli")

    def is_ready(node):
        page = engine.run("podman", "inspect", "-f", "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", node)
        said = engine.run("sh", "-c", f"curl --silent --max-time 5 http://{page.strip()}:7270/readyz; true")
        print(node, said.strip() or "does not answer")
        return said == "ok\n"

    def until_ready(*nodes):
        for node in nodes:
            until(partial(is_ready, f"quorumlog-{node}-1"), f"{node} is ready", pause=1, seconds=90)

    def start_cluster():
        up("init")  # which needs none of the public images
        assert engine.run("podman", "wait", "quorumlog-init-1") == "0\n"
        until_ready(*NODES)

    start_cluster()
    engine.run("podman", "healthcheck", "run", "quorumlog-node-1-1")
    records = [str(number) for number in range(1000)]
    cli("topic", "create", "orders", "-p", 6, "-r", 3)
    cli("produce", "orders", input="\n".join(records))
    (tls := tmp_path / "client-admin").mkdir()
    compose("cp", "certificates:/pki/client-admin/.", tls)
    engine.run("python", Path(__file__).with_name("outside.py"), tls, "localhost", 7070, 9092, 5671, 8883, timeout=180)

    for _ in range(int(os.environ.get("RECREATIONS", "2"))):
        up("--no-deps", "--force-recreate", "node-2")  # at a new address
        began = time.monotonic()
        until_ready("node-2")
        print(f"recreated, and ready after {time.monotonic() - began:.0f} s")

    engine.environment["COMPOSE_FILE"] += ":permissions.yaml"
    engine.environment["ADMIN_PASSWORD"] = "admin-password"
    start_cluster()
    assert sorted(cli("consume", "orders", "-o", "start", "--until", "end").split(), key=int) == records
