"""The unit, with this check in the place of systemd."""

import re
import select
import shutil
import socket
import sys
from pathlib import Path

import pytest

from tests.deploy import image
from tests.deploy.containers import PATIENCE_SECONDS, Containers, Mount
from tests.deploy.source import start_source
from tests.deploy.tools import DEPLOY, run
from tests.deploy.unit_files import settings
from tests.harness.waiting import until

pytestmark = pytest.mark.processes

UNIT = DEPLOY / "systemd/quorumlog.service"
SETTINGS = dict(line.split("=", 1) for line in UNIT.read_text().splitlines() if line[:1].isalpha())


@pytest.mark.checks("linted: systemd-analyze verify, and security (exposure at most 2.0)", "systemd/*.service")
def test_systemd_finds_no_fault_with_the_unit(tmp_path: Path) -> None:
    for source in UNIT.parent.glob("*.service"):
        unit = tmp_path / source.name.replace("@", "@4")
        unit.write_text(source.read_text().replace(image.PREFIX, sys.prefix))
        run("systemd-analyze", "verify", "--recursive-errors=no", unit)
        run("systemd-analyze", "security", "--offline=yes", "--threshold=20", unit)


@pytest.mark.checks(
    "linted: systemd-analyze verify; the command's variables are set", "systemd/*.timer", "systemd/backup.env"
)
def test_the_backup_timer() -> None:
    run("systemd-analyze", "verify", "--recursive-errors=no", UNIT.with_name("quorumlog-backup.timer"))
    used = re.findall(r"\$\{(\w+)", UNIT.with_name("quorumlog-backup.service").read_text())
    assert used == re.findall(r"(BACKUP_\w+)=", UNIT.with_name("backup.env").read_text())


@pytest.mark.checks("run: ExecStart until a promotion", "systemd/quorumlog-mirror@.service", "systemd/mirror.env")
@pytest.mark.checks("run: ExecStart with a NOTIFY_SOCKET", "systemd/quorumlog.service", "systemd/node.toml")
def test_a_node_has_started_when_it_listens_and_is_ready_when_it_is_founded(
    containers: Containers, tmp_path: Path
) -> None:
    host, etc = containers.host(), containers.volume("quorumlog")
    (etc / "node.toml").write_text((DEPLOY / "systemd/node.toml").read_text().replace("10.77.0.1", host.address))
    run("quorumlog", "cert", tmp_path / "pki", f"--node=1={host.address}", "--client=admin")
    shutil.copytree(tmp_path / "pki/node-1", etc / "tls")
    shutil.chown(etc / "tls/tls.key", image.USER)
    mounts = (
        Mount(etc, "/etc/quorumlog"),
        Mount(containers.volume("state", image.USER), f"/var/lib/{SETTINGS['StateDirectory']}", read_only=False),
        Mount(notify := tmp_path / "notify", "/run/notify"),
    )
    command = SETTINGS["ExecStart"].split()
    environment = {"NOTIFY_SOCKET": "/run/notify", "WATCHDOG_USEC": f"{SETTINGS['WatchdogSec']}000000"}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(notify))
        notify.chmod(0o777)
        systemd.settimeout(PATIENCE_SECONDS)
        heard = iter(lambda: systemd.recv(4096).decode(), "")
        node = containers.start(host, command, environment, mounts)

        assert next(heard).startswith("STATUS=opening the data folder")
        assert next(heard).startswith("READY=1\nWATCHDOG=1\nSTATUS=not ready: it belongs to no cluster")
        for port in (5671, 7070, 7170, 8883, 9092):
            socket.create_connection((host.address, port)).close()
        assert (host.status(7270, "/livez"), host.status(7270, "/readyz")) == (200, 503)

        client = "-b", f"{host.address}:7070", "--tls", tmp_path / "pki/client-admin"
        run("quorumlog", "cluster", "init", f"--node=1={host.address}:7170", *client)
        assert "WATCHDOG=1\nSTATUS=ready" in heard
        host.until(7270, "/readyz")
        assert_the_mirror_ends_well_once_promoted(containers, f"{host.address}:7070", tmp_path / "pki/client-admin")
        while select.select([systemd], [], [], 0)[0]:  # a full socket would drop the next message
            next(heard)
        node.stop()
        assert "STOPPING=1" in heard

    wrong = containers.start(host, command, {"QUORUMLOG_LOG_LEVEL": "loud"}, mounts)
    assert "log_level" in wrong.result(int(SETTINGS["RestartPreventExitStatus"]))


def assert_the_mirror_ends_well_once_promoted(containers: Containers, address: str, tls: Path) -> None:
    unit = dict(settings(UNIT.with_name("quorumlog-mirror@.service").read_text().replace("%i", "east")))
    variables = dict(settings(UNIT.with_name("mirror.env").read_text()))
    variables |= {"MIRROR_FROM": "old:7070", "QUORUMLOG_BOOTSTRAP": address}
    mounts = (
        Mount(start_source(containers).client_tls, variables["MIRROR_OPTIONS"].split()[-1]),
        Mount(tls, variables["QUORUMLOG_CLIENT_TLS"]),
    )
    mirror = containers.start(containers.host(), ["/bin/sh", "-c", unit["ExecStart"]], variables, mounts, user=0)
    client = "-b", address, "--tls", tls
    until(lambda: "history" in run("quorumlog", "topic", "list", *client), pause=2, seconds=PATIENCE_SECONDS)
    run("quorumlog", "mirror", "promote", "east", *client)
    mirror.result()
