"""client.proto is enough to write a client in another language: generate one for Go, and run it."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import quorumlog

pytestmark = pytest.mark.processes

HERE = Path(__file__).parent


@pytest.mark.sweep(quick=0)
@pytest.mark.slow
@pytest.mark.timeout(600)  # the first run downloads and compiles gRPC for Go
@pytest.mark.skipif(shutil.which("go") is None, reason="go is not installed")
def test_a_go_client_agrees_on_codecs_checksums_and_partitions(make_cluster, tmp_path):
    module = shutil.copytree(HERE / "go_client", tmp_path / "quorumlog")

    def run(*command):
        return subprocess.run(command, cwd=module, check=True, text=True, stdout=subprocess.PIPE).stdout

    run("go", "build", "-o", "bin/", "tool")
    protoc = sys.executable, "-m", "grpc_tools.protoc", f"-I{HERE.parents[3] / 'proto'}", "client.proto"
    for plugin in ("go", "go-grpc"):
        run(*protoc, f"--plugin=bin/protoc-gen-{plugin}", f"--{plugin}_out={tmp_path}")
    run("go", "build", "-o", "bin/client", ".")

    address, expected = make_cluster(nodes=1).up().bootstrap, []
    with quorumlog.connect(address) as client, client.producer() as producer:
        client.topics.create("t", partitions=7)
        for partition in [*range(7), *[0] * 6]:  # partition 0 gets more than gRPC's default limit of 4 MiB
            producer.send("t", bytes(900_000), key=b"large", partition=partition).result()
            expected.append(f"{partition} large 900000")
        for key in ("NONE", "GZIP", "SNAPPY", "LZ4", "ZSTD"):
            partition = producer.send("t", b"v", key=key.encode()).result().partition
            expected += [f"{partition} {key} 1", f"{partition} {key} {100 * len(key)}"]
    assert sorted(run("bin/client", address, "t", "7").splitlines()) == sorted(expected)
