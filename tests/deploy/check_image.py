"""The container file, without a builder."""

import os
import shutil
from pathlib import Path

import pytest

from tests.deploy import image
from tests.deploy.containers import Containers, Mount
from tests.deploy.tools import ROOT, run

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What the first stage makes. Of the module, so that it comes before the network is taken away."""
    work, prefix = tmp_path_factory.mktemp("build"), tmp_path_factory.mktemp("prefix")
    prefix.chmod(0o755)
    # As in a builder, only what is copied is there to be installed.
    environment = {name: value for name, value in os.environ.items() if name not in ("PIP_FIND_LINKS", "PYTHONPATH")}
    for verb, words in image.BUILD_STEPS:
        if verb == "RUN":
            run("sh", "-c", words.replace(image.PREFIX, str(prefix)), cwd=work, env=environment)
        elif verb == "COPY":
            *sources, target = words.split()
            for source in sources:
                assert f"!{source}" in (ROOT / ".dockerignore").read_text().splitlines()
                (shutil.copytree if (ROOT / source).is_dir() else shutil.copy)(ROOT / source, work / target)
        else:
            assert verb == "WORKDIR"
    shutil.rmtree(work)
    return prefix


@pytest.mark.checks("run: install steps, command and health check, without an engine", "Containerfile")
def test_what_is_installed_serves_without_root_and_is_healthy_once_founded(
    installed: Path, containers: Containers
) -> None:
    assert image.USER != 0
    assert not {"pip", "pytest", "matplotlib"} & {path.name for path in installed.glob("lib/*/site-packages/*")}
    assert any(installed.glob("lib/*/site-packages/quorumlog/proto/kafka_records.*.so"))
    host = containers.host("one")
    own = {"NODE_ID": "1", "CLIENT_ADVERTISED": "one:7070", "PEER_ADVERTISED": "one:7170"}
    environment = image.ENVIRONMENT | {f"QUORUMLOG_{name}": value for name, value in own.items()}
    data = Mount(containers.volume("data", image.USER), image.VOLUME, read_only=False)
    mounts = Mount(installed, image.PREFIX), Mount(installed, str(installed)), data

    def result(*command: str, code: int = 0) -> str:
        return containers.start(host, command, environment, mounts).result(code)

    assert "without TLS anyone" in result(*image.ENTRYPOINT, *image.COMMAND, code=2)
    node = containers.start(host, [*image.ENTRYPOINT, *image.COMMAND, "--insecure"], environment, mounts)
    node.until_said("is uninitialized")
    assert "node 1 is not ready" in result(*image.HEALTH_CHECK, code=1)
    result(*image.ENTRYPOINT, "cluster", "init", "--expect", "1")
    host.until(7270, "/readyz")
    assert result(*image.HEALTH_CHECK) == "ok\n"
    assert host.status(7270, "/metrics") == 200
    node.stop()
