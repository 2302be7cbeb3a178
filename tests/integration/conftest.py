import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.cluster import Cluster


@pytest.fixture(scope="module")
def shared():
    """Three bare nodes for the tests of a file. They use fresh names, and leave all nodes running."""
    with Cluster(bare=True) as started:
        yield started


@pytest.fixture
def cluster(make_cluster):
    """Three bare nodes that the test may break."""
    return make_cluster().up()


@pytest.fixture
def small_disk(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    """A file system of its own, of 64 MiB or as many bytes as the test asks for."""
    folder = tmp_path / "disk"
    folder.mkdir()
    size_bytes = getattr(request, "param", 64 << 20)
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={size_bytes}", "none", folder], capture_output=True, check=False
    )
    if mounted.returncode != 0:
        pytest.skip(f"no file system can be mounted here: {mounted.stderr.decode().strip()}")
    try:
        yield folder
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)
