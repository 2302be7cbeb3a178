"""Bundles and `quorumlog-host`, with real nodes and without systemd. `make deploy-check` has systemd."""

import shutil
import subprocess
import tempfile
import zipfile
from pathlib import Path

import pytest

import quorumlog
from quorumlog.node.setup.host.environments import version
from quorumlog.node.setup.host.releases import Releases
from quorumlog.node.setup.plan import PORTS
from tests.compat.release import RELEASES, in_history
from tests.docs.markdown import ROOT
from tests.mqtt.clients import Device
from tests.setup.console import console_status
from tests.setup.steps import administrator, assert_it_is_kept, spare_pip, write_one

pytestmark = [pytest.mark.slow, pytest.mark.timeout(500)]
UNIT = "quorumlog.service"


def changed(wheel, file, addition):
    """Another release: the wheel with an addition to one file."""
    path = Path(tempfile.mkdtemp(dir="."), wheel.name)
    with zipfile.ZipFile(wheel) as old, zipfile.ZipFile(path, "w") as new:
        for one in old.namelist():
            new.writestr(one, old.read(one) + addition.encode() * (one == f"quorumlog/{file}"))
    return path


def test_a_cluster_is_set_up_renewed_and_gets_another_host(setup, machine, wheel, capsys):
    hosts = {f"127.0.0.{n}": machine(f"host{n}") for n in (1, 2, 3)}
    first, second, third = hosts.values()
    assert setup("create", *hosts, "--from", wheel) == 0
    for address, host in hosts.items():
        assert (host if host is first else spare_pip(host, first)).do(f"prod/{address}.pyz") == 0
    assert setup("finish") == setup("finish") == 0
    write_one(replicas=3)
    with administrator() as client:
        assert client.acls.enabled()
    console, tls = f"127.0.0.2:{PORTS['console']}", Path("prod/pki/client-admin")
    assert console_status(console, tls, Path("prod/admin-password").read_text().strip()) == 200
    assert console_status(console, tls, "guess") == 401
    assert (first.settings / "tls/tls.key").stat().st_mode & 0o777 == 0o640

    # A new bundle renews the certificate without a restart, and keeps the operator's settings.
    wheels = changed(wheel, "__init__.py", "\n").parent
    shutil.copy("prod/127.0.0.1.pyz", "outdated.pyz")
    with (first.settings / "node.toml").open("a") as file:
        file.write('log_level = "debug"  # mine\n')
    before = first.pids, Releases(first).current, (first.settings / "tls/tls.crt").read_text()
    assert setup("create", "127.0.0.4", "--nodes=2", "--remove=127.0.0.3", "--from", wheels) == 0
    assert first.do("prod/127.0.0.1.pyz") == 0
    assert (first.pids, Releases(first).current) == before[:2]
    assert (first.settings / "tls/tls.crt").read_text() != before[2]
    assert "# mine" in (first.settings / "node.toml").read_text()
    assert first.do("outdated.pyz") == first.do("prod/127.0.0.2.pyz") == 1

    # A mistake in the settings is named with their file, and changes nothing.
    settings, written = (file := first.settings / "node.toml").read_text(), (first.units / UNIT).stat().st_mtime_ns
    file.write_text(settings + "log_levl = 1\n")
    capsys.readouterr()
    assert first.do("prod/127.0.0.1.pyz") == 1
    assert f"{file}: unknown setting" in capsys.readouterr().err
    assert (first.units / UNIT).stat().st_mtime_ns == written
    file.write_text(settings)

    # While one host is down, no other stops.
    third.stop([UNIT])
    capsys.readouterr()
    assert first.do("quorumlog-host", "upgrade", wheels, "--timeout=1s") == 1
    assert "127.0.0.3" in capsys.readouterr().err
    assert (first.pids, Releases(first).current) == before[:2]

    assert spare_pip(machine("host4"), first).do("prod/127.0.0.4.pyz") == 0
    assert setup("finish") == 0
    assert spare_pip(second, first).do("quorumlog-host", "upgrade", wheels) == 0
    with administrator() as client:
        assert [node.node_id for node in client.cluster.status().nodes] == [1, 2, 4, 5]
    assert_it_is_kept()


@pytest.mark.skipif(not in_history(), reason="needs the git history")
def test_upgrading_and_going_back(setup, machine, wheel, capsys):
    def refused(*arguments):
        before = host.pids, Releases(host).current
        capsys.readouterr()
        assert host.do("quorumlog-host", *arguments) == 1
        assert (host.pids, Releases(host).current) == before
        return capsys.readouterr().err

    subprocess.run(["git", "clone", "-qsn", ROOT, "old"], check=True)
    subprocess.run(["git", "-C", "old", "checkout", "-q", RELEASES["0.5"].commit], check=True)
    host = machine("host")
    assert setup("create", "127.0.0.1", "--from", wheel) == 0
    assert host.do("prod/127.0.0.1.pyz", "--from=old") == setup("finish") == 0
    write_one(replicas=1)
    old = Releases(host).current

    assert "SyntaxError" in refused("upgrade", changed(wheel, "node/server.py", "\n("))
    assert list(host.releases.iterdir()) == [old]
    exits = "\nimport sys\nif 'node' in sys.argv: sys.exit(1)"
    assert host.do("quorumlog-host", "upgrade", changed(wheel, "node/server.py", exits)) == 1
    assert Releases(host).current == old
    assert_it_is_kept()

    assert host.do("quorumlog-host", "upgrade", wheel) == 0
    assert version(Releases(host).current) == quorumlog.__version__
    assert "rollback" in subprocess.check_output([host.installer, "--help"], text=True)
    assert host.do("prod/127.0.0.1.pyz") == 0
    settings = (file := host.settings / "node.toml").read_text()
    assert "mqtt_address" in settings
    file.write_text(settings + "from_the_future = 1\n")
    assert "from_the_future" in refused("rollback")
    file.write_text(settings)
    assert host.do("quorumlog-host", "rollback") == 0
    assert Releases(host).current == old

    assert host.do("quorumlog-host", "upgrade", wheel) == host.do("prod/127.0.0.1.pyz") == 0
    with administrator() as client:
        client.cluster.upgrade()
    device, tls = Device(), Path("prod/pki/client-admin")
    device.tls_set(tls / "ca.crt", tls / "tls.crt", tls / "tls.key")
    with device.open(f"127.0.0.1:{PORTS['mqtt']}"):
        device.send("state", b"on")
    assert "feature level" in refused("rollback")
    assert_it_is_kept()
