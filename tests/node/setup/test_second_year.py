"""Old and lost folders, returning hosts, patches, a new Python, and logins by password. The nodes are real."""

import os
import re
import shlex
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from cryptography import x509

import quorumlog
from quorumlog.cli.main import main
from quorumlog.node.setup.host.environments import installed_versions
from quorumlog.node.setup.host.releases import Releases
from quorumlog.node.setup.plan import PORTS
from quorumlog.node.tls.checking import hosts_in
from tests.harness.waiting import until
from tests.node.setup.steps import administrator, assert_record_is_kept, copy_releases, write_record
from tests.node.setup.wheels import with_version

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(500)]


def members():
    """By node id, the host of each member."""
    with administrator() as client:
        return {node.node_id: node.address.partition(":")[0] for node in client.cluster.status().nodes}


def replace_folder(source, part=""):
    """Replace the set-up folder `prod` by a copy of `source`, or of only that part of it."""
    shutil.rmtree("prod")
    shutil.copytree(Path(source, part), Path("prod", part))


@pytest.mark.sweep(quick=0)
def test_the_cluster_overrules_an_old_folder_and_replaces_a_lost_one(setup, machine, wheel, capsys):
    first, second, third = (machine(f"host{n}") for n in (1, 2, 3))
    assert setup("create", "127.0.0.1,log.example.org@zone-a", "--from", wheel) == 0
    assert first.run_installer("prod/127.0.0.1.pyz") == setup("finish") == 0
    write_record(replicas=1)
    options = "-b", f"127.0.0.1:{PORTS['client']}", "--tls=prod/pki/client-admin"
    capsys.readouterr()
    assert main(["user", "create", "ann", "--new-password-file=prod/admin-password", *options]) == 0
    assert "tls_client_certificates" in capsys.readouterr().err

    # The folder is copied, and then a second host joins as node 2.
    shutil.copytree("prod", "old")
    assert setup("create", "127.0.0.2", "--from", wheel) == 0
    copy_releases(source=first, target=second)
    assert second.run_installer("prod/127.0.0.2.pyz") == setup("finish") == 0

    # The old copy cannot reach the cluster, and gives a new host the id 2. `finish` notices.
    replace_folder("old")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("quorumlog.node.setup.access.membership_in", lambda _: None)
        assert setup("create", "127.0.0.3", "--from", wheel) == 0
    copy_releases(source=first, target=third)
    assert third.run_installer("prod/127.0.0.3.pyz") == 0
    capsys.readouterr()
    assert setup("finish") == 1
    assert "setup create prod 127.0.0.3" in capsys.readouterr().err
    assert setup("create", "127.0.0.3", "--from", wheel) == 0
    assert third.run_installer("prod/127.0.0.3.pyz", "--rejoin") == setup("finish") == 0
    assert members() == {1: "127.0.0.1", 2: "127.0.0.2", 3: "127.0.0.3"}

    # The folder is rebuilt from the authority's key and one member's address. The cluster supplies the rest: that id 3
    # was used, and the first host's other name.
    assert setup("create", "--remove=127.0.0.3") == setup("finish") == 0
    replace_folder("old", part="pki/authority")
    Path("prod/pki/authority/ca.crt").unlink()
    assert setup("create") == 1
    assert setup("create", "127.0.0.2") == 0
    before = first.pids
    assert first.run_installer("prod/127.0.0.1.pyz") == 0
    assert first.pids == before
    certificate = x509.load_pem_x509_certificate((first.settings / "tls/tls.crt").read_bytes())
    assert hosts_in(certificate) == ["127.0.0.1", "log.example.org"]
    assert machine("reinstalled").run_installer("prod/127.0.0.2.pyz") == 1, "a rebuilt folder has no software"

    # The removed host returns. A member's data is never moved.
    assert setup("create", "127.0.0.3", "--from", wheel) == 0
    capsys.readouterr()
    assert third.run_installer("prod/127.0.0.3.pyz") == 1
    assert "--rejoin" in capsys.readouterr().err
    assert first.run_installer("prod/127.0.0.3.pyz", "--rejoin") == 1
    assert third.run_installer("prod/127.0.0.3.pyz", "--rejoin") == setup("finish") == 0
    assert members() == {1: "127.0.0.1", 2: "127.0.0.2", 4: "127.0.0.3"}
    (old_data,) = third.state.glob("removed-node-3-*/data/identity")
    capsys.readouterr()
    assert third.run_installer("prod/127.0.0.3.pyz") == 0
    assert str(old_data.parents[1]) in capsys.readouterr().out

    # Without the key, the hosts are taught a new authority.
    shutil.rmtree("prod")
    assert main(["cert", "prod/pki"]) == 0
    authority = Path("prod/pki/authority/ca.crt")
    authority.write_text(authority.read_text() + (first.settings / "tls/ca.crt").read_text())
    for host in first, second, third:
        shutil.copyfile(authority, host.settings / "tls/ca.crt")
    until(lambda: setup("create", "127.0.0.1", "--from", wheel) == 0 and Path("prod/127.0.0.3.pyz").exists())
    assert second.run_installer("prod/127.0.0.2.pyz") == setup("finish") == 0
    assert_record_is_kept()


@pytest.mark.sweep(quick=0)
def test_a_folder_that_is_rebuilt_while_no_node_answers_gets_no_false_password(setup, machine, wheel, capsys):
    def finish_warns_of_password():
        capsys.readouterr()
        assert setup("finish") == 0
        return "admin-password" in capsys.readouterr().err

    # A new cluster whose authority was made first looks like a rebuilt folder, but does get a password.
    host = machine("host")
    password = Path("prod/admin-password")
    assert main(["cert", "prod/pki"]) == setup("create", "127.0.0.1", "--from", wheel) == 0
    assert host.run_installer("prod/127.0.0.1.pyz") == 0
    assert not finish_warns_of_password()
    assert password.exists()

    # The folder is rebuilt while the node is down. No password is made up, and each command says that it is missing.
    shutil.copytree("prod", "old")
    replace_folder("old", part="pki/authority")
    host.stop(["quorumlog.service"])
    for _ in range(2):
        capsys.readouterr()
        assert setup("create", "127.0.0.1", "--from", wheel) == 0
        assert not password.exists()
        assert "admin-password" in capsys.readouterr().err
    assert setup("create", "--passwords", "--from", wheel) == 1
    assert "admin-password" in capsys.readouterr().err
    assert host.run_installer("old/127.0.0.1.pyz") == 0
    assert finish_warns_of_password()
    assert not password.exists()

    # The warning ends when the file has the password that the cluster accepts.
    shutil.copy("old/admin-password", "prod")
    assert not finish_warns_of_password()
    password.write_text("a new password")
    assert finish_warns_of_password()
    options = "-b", f"127.0.0.1:{PORTS['client']}", "--tls=prod/pki/client-admin"
    assert main(["user", "password", "admin", f"--new-password-file={password}", *options]) == 0
    assert not finish_warns_of_password()


def test_finish_turns_permissions_on_after_an_init_by_hand(setup, installed_machine, empty_wheel):
    assert main(["cert", "prod/pki"]) == setup("create", "127.0.0.1", "--from", empty_wheel) == 0
    assert installed_machine("host").run_installer("prod/127.0.0.1.pyz") == 0
    options = "-b", f"127.0.0.1:{PORTS['client']}", "--tls=prod/pki/client-admin"
    assert main(["cluster", "init", "--expect=1", *options]) == setup("finish") == 0
    assert main(["user", "list", "--user=admin", "--password-file=prod/admin-password", *options]) == 0
    with administrator() as client:
        assert client.acls.enabled()
        client.acls.disable()

    # A rebuilt folder does not overrule the operator.
    Path("prod/admin-password").unlink()
    assert setup("finish") == 0
    assert not Path("prod/admin-password").exists()
    with administrator() as client:
        assert not client.acls.enabled()


def test_finish_locks_no_program_out_of_a_cluster_in_use_and_its_advice_works(
    setup, installed_machine, empty_wheel, capsys
):
    assert main(["cert", "prod/pki"]) == setup("create", "127.0.0.1", "--from", empty_wheel) == 0
    assert installed_machine("host").run_installer("prod/127.0.0.1.pyz") == 0
    options = "-b", f"127.0.0.1:{PORTS['client']}", "--tls=prod/pki/client-admin"
    assert main(["cluster", "init", "--expect=1", *options]) == 0
    with administrator() as client:
        client.topics.create("orders")
        capsys.readouterr()
        assert setup("finish") == 0
        assert not client.acls.enabled()

        commands = re.findall("`quorumlog (.+?)`", capsys.readouterr().err)
        Path("prod/admin-password").write_text("a new password")
        for command in commands:
            assert main([*shlex.split(command), *options]) == 0
        assert client.acls.enabled()
    capsys.readouterr()
    assert setup("finish") == 0
    assert "warning" not in capsys.readouterr().err


@pytest.mark.usefixtures("ports")
def test_an_empty_password_file_is_named(setup, empty_wheel, capsys):
    assert setup("create", "127.0.0.1", "--passwords", "--from", empty_wheel) == 0
    Path("prod/admin-password").write_text("")
    capsys.readouterr()
    assert setup("finish") == 1
    assert "prod/admin-password" in capsys.readouterr().err


@pytest.mark.sweep(quick=0)
def test_a_dependency_is_patched_and_a_lost_python_is_replaced(setup, machine, wheel, tmp_path, monkeypatch):
    def upgrade(*arguments):
        """Returns the version of cronsim, a small dependency, in the new release. None if it is only borrowed."""
        assert host.run_installer("quorumlog-host", "upgrade", *arguments) == 0
        return installed_versions(Releases(host).current).get("cronsim")

    monkeypatch.delenv("PIP_NO_DEPS")
    host = machine("host")
    # The host's Python is a link, so that the test can take it away.
    (host.root / "python").symlink_to(host.python)
    host.python = host.root / "python"
    assert setup("create", "127.0.0.1", "--from", wheel) == 0
    assert host.run_installer("prod/127.0.0.1.pyz") == setup("finish") == 0
    write_record(replicas=1)

    # A patch restarts the node. An upgrade to the same quorumlog keeps the patch, and restarts nothing.
    before = host.pids
    assert upgrade(with_version("cronsim", "99.1", tmp_path)) == "99.1"
    assert host.pids != before
    before = host.pids
    assert upgrade(wheel) == "99.1"
    assert host.pids == before
    assert host.run_installer("quorumlog-host", "upgrade", "--with=cronsin==1") == 1  # a misspelled name

    # The Python is lost. `repair` builds the release again with another, and keeps the patch.
    host.stop(["quorumlog.service"])
    host.python.unlink()
    for python in host.releases.glob("*/bin/python"):
        python.unlink(missing_ok=True)
    variables = {"PATH": f"{Path(sys.executable).parent}:{os.defpath}"}
    assert "repair" in subprocess.check_output([host.installer, "--help"], text=True, env=variables)
    host.python = Path(sys.executable)
    assert host.run_installer("quorumlog-host", "repair") == 0
    assert installed_versions(Releases(host).current)["cronsim"] == "99.1"
    assert_record_is_kept()
    assert host.run_installer("quorumlog-host", "rollback") == 0
    assert "cronsim" not in installed_versions(Releases(host).current)
    assert_record_is_kept()


def test_a_cluster_with_passwords_and_backups(setup, installed_machine, empty_wheel, tmp_path, capsys):
    first = installed_machine("host1")
    second = installed_machine("host2")
    assert setup("create", "127.0.0.1", "--passwords", "--backup=/backups/prod", "--from", empty_wheel) == 0
    password = Path("prod/admin-password").read_text().strip()
    with zipfile.ZipFile("prod/127.0.0.1.pyz") as archive:
        assert password not in archive.read("bundle.json").decode()
    assert first.run_installer("prod/127.0.0.1.pyz") == setup("finish") == 0
    write_record(replicas=1)
    with administrator() as client:
        client.users.create("shop", "its password")
    (tmp_path / "trust").mkdir()
    shutil.copy("prod/pki/authority/ca.crt", "trust")
    with quorumlog.connect(f"127.0.0.1:{PORTS['client']}", tls="trust", user="shop", password="its password") as shop:
        assert shop.acls.whoami() == "shop"

    # A backup works with the variables that the timer's service would get.
    lines = (first.settings / "backup.env").read_text().splitlines()
    variables = dict(line.split("=", 1) for line in lines if line.startswith("QUORUMLOG_"))
    backup = first.current / "bin/quorumlog", "backup", "create", first.root / "backups/prod"
    subprocess.run(backup, env=variables, check=True)
    assert first.timers == {"quorumlog-backup.timer"}

    # Here the authority is not enough to rebuild the folder.
    shutil.copytree("prod", "old")
    replace_folder("old", part="pki/authority")
    capsys.readouterr()
    assert setup("create", "127.0.0.1") == 1
    assert "--passwords" in capsys.readouterr().err
    shutil.copy("old/admin-password", "prod")
    # With the password it is rebuilt, and the backups move to a second host.
    options = "--passwords", "--backup=/backups/prod", "--backup-host=127.0.0.2", "--from", empty_wheel
    assert setup("create", "127.0.0.1", "127.0.0.2", *options) == 0
    assert first.run_installer("prod/127.0.0.1.pyz") == 0
    assert second.run_installer("prod/127.0.0.2.pyz") == 0
    capsys.readouterr()
    assert setup("finish") == 0
    assert "bundle" in capsys.readouterr().err
    assert (first.timers, second.timers) == (set(), {"quorumlog-backup.timer"})
    login = {"user": "quorumlog-backup", "password": (second.settings / "backup-tls/password").read_text()}
    with quorumlog.connect(f"127.0.0.1:{PORTS['client']}", tls="trust", **login) as client:
        assert len(client.cluster.status().nodes) == 2


@pytest.mark.sweep(quick=0)
def test_a_renewal_needs_no_login(setup, machine, wheel, capsys):
    host = machine("host")
    assert (
        setup("create", "127.0.0.1", "--from", wheel)
        == host.run_installer("prod/127.0.0.1.pyz")
        == setup("finish")
        == 0
    )
    host.stop(["quorumlog.service"])
    # The node stops taking certificates as logins, so the folder can no longer log in.
    with (host.settings / "node.toml").open("a") as settings:
        settings.write("tls_client_certificates = false\n")
    assert host.run_installer("prod/127.0.0.1.pyz") == 0
    before = (host.settings / "tls/tls.crt").read_text()

    capsys.readouterr()
    assert setup("create") == host.run_installer("prod/127.0.0.1.pyz") == 0
    assert "--passwords" in capsys.readouterr().err
    assert (host.settings / "tls/tls.crt").read_text() != before
    assert setup("create", "127.0.0.2", "--from", wheel) == 1
    assert setup("create", "--passwords") == setup("finish") == 0
