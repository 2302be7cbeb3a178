"""Bundles and `quorumlog-host`, with real nodes and without systemd. `make deploy-check` has systemd."""

import shutil
import subprocess
import tempfile
import zipfile
from pathlib import Path

import pytest

import quorumlog
from dev.docs.markdown import ROOT
from quorumlog.node.metadata.features import OLDEST_SERVED
from quorumlog.node.setup.host.environments import version
from quorumlog.node.setup.host.nodes import nodes_of
from quorumlog.node.setup.host.readiness import wait_until_ready
from quorumlog.node.setup.host.releases import Releases
from quorumlog.node.setup.plan import PORTS
from tests.compat.nodes import unpack
from tests.compat.release import PREVIOUS, RELEASES, in_history
from tests.compat.sample_data import RECORDS
from tests.harness.waiting import WAIT
from tests.node.setup.console import console_status
from tests.node.setup.steps import administrator, assert_record_is_kept, write_record

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(500)]
UNIT = "quorumlog.service"


def changed_wheel(wheel, file, addition):
    """Another release: the wheel with an addition to one file."""
    path = Path(tempfile.mkdtemp(dir="."), wheel.name)
    with zipfile.ZipFile(wheel) as old, zipfile.ZipFile(path, "w") as new:
        for name in old.namelist():
            content = old.read(name)
            if name == f"quorumlog/{file}":
                content += addition.encode()
            new.writestr(name, content)
    return path


def what_runs(host):
    """The host's processes and current release. A restart or an upgrade changes them."""
    return host.pids, Releases(host).current


def test_a_cluster_is_set_up_renewed_upgraded_and_rolled_back(setup, machine, installed_machine, wheel, capsys):
    first = machine("host1")
    third = installed_machine("host3")
    hosts = {"127.0.0.1": first, "127.0.0.2": installed_machine("host2"), "127.0.0.3": third}
    assert setup("create", *hosts, "--from", wheel) == 0
    for address, host in hosts.items():
        assert host.run_installer(f"prod/{address}.pyz") == 0
    assert setup("finish") == setup("finish") == 0
    write_record(replicas=3)
    with administrator() as client:
        assert client.acls.enabled()
    console = f"127.0.0.1:{PORTS['console']}"
    tls = Path("prod/pki/client-admin")
    assert console_status(console, tls, Path("prod/admin-password").read_text().strip()) == 200
    assert console_status(console, tls, "guess") == 401
    assert (first.settings / "tls/tls.key").stat().st_mode & 0o777 == 0o640

    # A new bundle renews the certificate without a restart, and keeps the operator's settings.
    wheels = changed_wheel(wheel, "__init__.py", "\n").parent
    shutil.copy("prod/127.0.0.1.pyz", "outdated.pyz")
    with (first.settings / "node.toml").open("a") as file:
        file.write('log_level = "debug"  # mine\n')
    ran_before = what_runs(first)
    old_certificate = (first.settings / "tls/tls.crt").read_text()
    assert setup("create", "--from", wheels) == 0
    assert first.run_installer("prod/127.0.0.1.pyz") == 0
    assert what_runs(first) == ran_before
    assert (first.settings / "tls/tls.crt").read_text() != old_certificate
    assert "# mine" in (first.settings / "node.toml").read_text()
    assert first.run_installer("outdated.pyz") == 1
    assert first.run_installer("prod/127.0.0.2.pyz") == 1  # another host's bundle

    # A mistake in the settings is named with their file, and changes nothing.
    file = first.settings / "node.toml"
    settings = file.read_text()
    unit_written_at = (first.units / UNIT).stat().st_mtime_ns
    file.write_text(settings + "log_levl = 1\n")
    capsys.readouterr()
    assert first.run_installer("prod/127.0.0.1.pyz") == 1
    assert f"{file}: unknown setting" in capsys.readouterr().err
    assert (first.units / UNIT).stat().st_mtime_ns == unit_written_at
    file.write_text(settings)

    # While one host is down, no other stops.
    third.stop([UNIT])
    capsys.readouterr()
    assert first.run_installer("quorumlog-host", "upgrade", wheels, "--timeout=1s") == 1
    assert "127.0.0.3" in capsys.readouterr().err
    assert what_runs(first) == ran_before

    # Once it is back, the upgrade goes ahead, and can be undone.
    third.start([UNIT])
    old_release = Releases(first).current
    assert first.run_installer("quorumlog-host", "upgrade", wheels) == 0
    assert Releases(first).current != old_release
    assert first.run_installer("quorumlog-host", "rollback") == 0
    assert Releases(first).current == old_release
    assert_record_is_kept()


def refused(host, capsys, *arguments):
    """Expect `quorumlog-host` to fail and leave the node alone. Returns its error output."""
    before = what_runs(host)
    capsys.readouterr()
    assert host.run_installer("quorumlog-host", *arguments) == 1
    assert what_runs(host) == before
    return capsys.readouterr().err


def set_up_with_previous_release(setup, host, wheel):
    subprocess.run(["git", "clone", "-qsn", ROOT, "old"], check=True)
    subprocess.run(["git", "-C", "old", "checkout", "-q", RELEASES[PREVIOUS].commit], check=True)
    assert setup("create", "127.0.0.1", "--from", wheel) == 0
    assert host.run_installer("prod/127.0.0.1.pyz", "--from=old") == setup("finish") == 0
    write_record(replicas=1)


@pytest.mark.sweep(quick=0)
@pytest.mark.skipif(not in_history(), reason="needs the git history")
def test_upgrading_and_going_back(setup, machine, wheel, capsys):
    host = machine("host")
    set_up_with_previous_release(setup, host, wheel)
    old = Releases(host).current

    # A release that cannot be imported is refused. One whose node exits is rolled back.
    assert "SyntaxError" in refused(host, capsys, "upgrade", changed_wheel(wheel, "node/server.py", "\n("))
    assert list(host.releases.iterdir()) == [old]
    exits = "\nimport sys\nif 'node' in sys.argv: sys.exit(1)"
    assert host.run_installer("quorumlog-host", "upgrade", changed_wheel(wheel, "node/server.py", exits)) == 1
    assert Releases(host).current == old
    assert_record_is_kept()

    # The old release's own installer installs the new wheel, and is replaced.
    old_installer = host.installer.read_bytes()
    assert host.run_own_installer("upgrade", wheel) == 0
    assert version(Releases(host).current) == quorumlog.__version__
    assert host.installer.read_bytes() != old_installer

    # Going back is refused while the operator has a setting that the old release lacks.
    assert host.run_installer("prod/127.0.0.1.pyz") == 0
    file = host.settings / "node.toml"
    settings = file.read_text()
    file.write_text(settings + "newer_setting = true\n")
    assert "newer_setting" in refused(host, capsys, "rollback")
    file.write_text(settings)
    assert host.run_installer("quorumlog-host", "rollback") == 0
    assert Releases(host).current == old

    # The clone's installer upgrades too. Once the feature level is raised, there is no way back.
    assert host.run_installer("quorumlog-host", "upgrade", ROOT) == 0
    with administrator() as client:
        client.cluster.upgrade()
    assert "feature level" in refused(host, capsys, "rollback")
    assert_record_is_kept()


@pytest.mark.sweep(quick=0)
@pytest.mark.skipif(not in_history(), reason="needs the git history")
def test_a_host_below_level_14_is_upgraded_only_with_migrate(setup, machine, wheel, capsys):
    host = machine("host")
    set_up_with_previous_release(setup, host, wheel)
    (node,) = nodes_of(host)
    host.stop([UNIT])
    shutil.rmtree(node.path("data"))
    unpack("data", "0.3", Path()).rename(node.path("data"))
    file = host.settings / "node.toml"
    settings = file.read_text()
    file.write_text(settings + "migrate = true\n")  # the previous release raises the level to 13
    host.start([UNIT])
    wait_until_ready(host, [node], WAIT)
    file.write_text(settings)

    before = what_runs(host)
    assert "--migrate" in refused(host, capsys, "upgrade", wheel)
    assert host.run_own_installer("upgrade", wheel) == 1
    assert "--migrate" in capsys.readouterr().err
    assert what_runs(host) == before
    with pytest.raises(SystemExit):  # what cannot be undone is asked for in full
        host.run_installer("quorumlog-host", "upgrade", wheel, "--m")
    too_old = shutil.copy(wheel, wheel.name.replace(quorumlog.__version__, "0.7.0"))
    assert "too old" in refused(host, capsys, "upgrade", too_old, "--migrate")

    assert host.run_installer("quorumlog-host", "upgrade", wheel, "--migrate") == 0
    assert version(Releases(host).current) == quorumlog.__version__
    wait_until_ready(host, [node], WAIT)
    with administrator() as client:
        assert client.cluster.status().feature_level == OLDEST_SERVED
        assert set(client.offsets("flushed").values()) == {len(RECORDS)}
