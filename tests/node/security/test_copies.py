"""A mirror, a restore, a bridge or an archive's files are not more open than their source."""

import os
import stat

import pytest

from quorumlog.archive.disk import DiskStore
from quorumlog.cli.main import main
from tests.harness.cluster import Cluster

pytestmark = pytest.mark.processes


@pytest.mark.slow
def test_a_copy_into_a_more_open_cluster_needs_confirming(tmp_path, monkeypatch, capsys):
    def run(cluster, command):
        login = ["--user=admin", "--password-file=admin.txt"] if cluster is closed else []
        code = main([*command.split(), "-b", cluster.bootstrap, *login])
        return code, capsys.readouterr().err

    def save(name):
        assert run(closed, f"backup create {name}")[0] == 0
        assert run(closed, f"archive run {name}-lake wages --until-idle")[0] == 0
        return [
            f"backup restore {name} --topic wages --as {name}",
            f"archive restore {name}-lake wages --as {name}-again",
            f"mirror run m --from {closed.bootstrap} --source-user admin --source-password-file admin.txt --dry-run",
        ]

    monkeypatch.chdir(tmp_path)
    (tmp_path / "admin.txt").write_text("first password")
    settings = {"login_required": True, "admin_password_file": str(tmp_path / "admin.txt")}
    with Cluster(1, bare=True) as closed, Cluster(1, bare=True) as opened, opened.connect() as client:
        with closed.connect() as before, before.producer() as producer:
            before.topics.create("wages")
            producer.send("wages", b"private")
            before.users.create("admin", "first password")
        (node,) = closed.processes
        node.kill()
        node.configure(**settings)
        node.start()
        copies = save("login")
        assert run(closed, "acl enable --admin admin")[0] == 0
        copies += save("permissions")
        for command in [*copies, "backup restore login"]:
            code, said = run(opened, command)
            assert (code != 0, "--allow-open" in said) == (True, True), command
        assert not client.topics.list()
        for command in copies:
            assert run(opened, f"{command} --allow-open")[0] == 0
        assert len(client.topics.list()) == 4
        for command in copies[:2]:
            assert run(closed, command)[0] == 0


@pytest.mark.parametrize("host", ["*", "0.0.0.0", "[::]", "eth0"])
def test_the_zeromq_bridge_refuses_to_listen_beyond_loopback(host, capsys):
    assert main(["bridge", "zmq", "pub", "wages", "--bind", "ipc://unused", "--bind", f"tcp://{host}:*"]) == 2
    assert "--listen-insecure" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("root_mode", "modes"), [(None, {0o600, 0o700}), (0o755, {0o600, 0o700}), (0o2750, {0o640, 0o2750})]
)
def test_an_archives_files_are_private_unless_its_folder_hands_down_a_group(tmp_path, root_mode, modes):
    root = tmp_path / "lake"
    if root_mode is not None:
        root.mkdir()
        root.chmod(root_mode)
    umask = os.umask(0o022)
    try:
        DiskStore(root).put_if_absent("wages/chain/0/file.parquet", b"private")
    finally:
        os.umask(umask)
    assert {stat.S_IMODE(path.stat().st_mode) for path in root.rglob("*")} == modes
    assert stat.S_IMODE(root.stat().st_mode) == (root_mode or 0o700)
