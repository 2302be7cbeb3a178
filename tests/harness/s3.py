"""A real S3 server, SeaweedFS, on loopback."""

import json
import os
import shutil
import socket
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
from obstore.store import S3Store

from tests.harness.ports import free_ports

BUCKET = "backups"
USERS = {"writer": ["Read", "List", "Write"], "reader": ["Read", "List"]}
START_SECONDS = 120


def log_in(patch, endpoint, user="writer"):
    """Without keys and an endpoint, obstore would ask a metadata service and AWS."""
    for name in [name for name in os.environ if name.upper().startswith("AWS_") or name.upper().endswith("_PROXY")]:
        patch.delenv(name)
    patch.setenv("AWS_ENDPOINT_URL", endpoint)
    patch.setenv("AWS_ALLOW_HTTP", "true")
    patch.setenv("AWS_ACCESS_KEY_ID", user)
    patch.setenv("AWS_SECRET_ACCESS_KEY", f"hush-{user}")


@contextmanager
def seaweedfs(folder):
    """Yields the endpoint once BUCKET takes writes."""
    if not (weed := shutil.which(Path(__file__).parents[2] / ".tools/seaweedfs/bin/weed") or shutil.which("weed")):
        reason = "weed is missing: micromamba create -p .tools/seaweedfs -c conda-forge seaweedfs"
        (pytest.fail if os.environ.get("REQUIRE_S3") else pytest.skip)(reason)
    identities = [
        {"name": user, "actions": actions, "credentials": [{"accessKey": user, "secretKey": f"hush-{user}"}]}
        for user, actions in (USERS | {"admin": ["Admin"]}).items()
    ]
    (folder / "users.json").write_text(json.dumps({"identities": identities}))
    names = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    options = dict(zip(names, free_ports(len(names)), strict=True)) | {
        "dir": ".",
        "ip": "127.0.0.1",
        "ip.bind": "127.0.0.1",
        "master.telemetry": "false",
        "master.peers": "none",
        "master.volumeSizeLimitMB": 64,
        "volume.max": 32,
        "volume.minFreeSpace": 0,
        "filer.localSocket": "filer.sock",
        "s3.localSocket": "s3.sock",
        "s3.port.iceberg": 0,
        "s3.config": "users.json",
    }
    command = [weed, "server", "-s3", *(f"-{name}={value}" for name, value in options.items())]
    endpoint, log = f"http://127.0.0.1:{options['s3.port']}", folder / "log"
    with (
        log.open("w") as output,
        subprocess.Popen(command, cwd=folder, env={"HOME": str(folder)}, stdout=output, stderr=output) as server,
    ):
        try:
            deadline = time.monotonic() + START_SECONDS
            while not _listens(options["s3.port"]):
                if server.poll() is not None or time.monotonic() > deadline:
                    pytest.fail(f"SeaweedFS did not start:\n{log.read_text()[-3000:]}")
                time.sleep(0.1)
            with pytest.MonkeyPatch.context() as patch:
                log_in(patch, endpoint, "admin")
                store = S3Store(BUCKET, endpoint=endpoint, retry_config={"max_retries": 50})
                store.put("other/file", b"x")  # an administrator's write creates the bucket
            yield endpoint
        finally:
            server.kill()


def _listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
