"""A node may come back under its name at another address, as a pod does. gRPC would look a name up every 30 s."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SCRIPT = """
import subprocess, sys, grpc
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from quorumlog.aio.rpc.channels import _OPTIONS
from quorumlog.node.net.options import CHANNEL_OPTIONS

hosts, port, channels = Path(sys.argv[1]), 0, []
hosts.touch()
subprocess.run(["mount", "--bind", hosts, "/etc/hosts"], check=True)
echo = grpc.method_handlers_generic_handler("t", {"echo": grpc.unary_unary_rpc_method_handler(lambda said, _: said)})
for host in ("127.0.0.2", "127.0.0.3"):
    hosts.write_text(f"{host} moving.test\\n::1 moving.test\\n")  # of both kinds, so that no name server is asked
    server = grpc.server(ThreadPoolExecutor(1), [echo])
    port = server.add_insecure_port(f"{host}:{port}")
    server.start()
    channels = channels or [grpc.insecure_channel(f"moving.test:{port}", one) for one in (_OPTIONS, CHANNEL_OPTIONS)]
    for channel in channels:
        channel.unary_unary("/t/echo")(b"", timeout=20, wait_for_ready=True)
    server.stop(5).wait()
"""
UNSHARE = ["unshare", "--map-root-user", "--mount"]


def test_clients_and_peers_follow_a_name_to_its_new_address(tmp_path: Path) -> None:
    if subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this user may not make a mount namespace")
    subprocess.run([*UNSHARE, sys.executable, "-c", SCRIPT, tmp_path / "hosts"], check=True, timeout=100)
