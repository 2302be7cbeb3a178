"""An operator's way through docs/security/security.md, on three nodes with TLS."""

import json
import os
import shutil
import subprocess
import sys

import pytest

import quorumlog
from dev.docs.markdown import ROOT
from quorumlog.cli.main import main
from quorumlog.testing.cluster import DevCluster
from tests.docs.examples import examples_in, run_page
from tests.harness.cluster import Cluster
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main(["cert", "pki", *(f"--node={number}=127.0.0.1" for number in (1, 2, 3)), "--client=app"]) == 0
    made = Cluster(folder=tmp_path, bare=True)
    for node in made.processes:
        node.configure(tls=str(tmp_path / f"pki/node-{node.node_id}"), audit_log="audit.log")
    for name in "admin", "ann", "rescue":
        (tmp_path / name).write_text(f"secret of {name}\r\n", "utf-16")
    monkeypatch.setenv("QUORUMLOG_BOOTSTRAP", made.bootstrap)
    monkeypatch.setenv("QUORUMLOG_CLIENT_TLS", "pki/client-app")
    made.start()
    try:
        until(lambda: all("is uninitialized" in node.output() for node in made.processes))
        yield made
        assert not any("secret of" in node.output() for node in made.processes)
    finally:
        made.clean_up()


def test_from_the_first_administrator_to_recovery(cluster, capsys):
    def run(command, user=None, file=None, code=0):
        login = ["--user", user, "--password-file", file or user] if user else []
        result, output = main([*command.split(), *login]), "".join(capsys.readouterr())
        assert result == code, output
        assert "secret of" not in output
        return output

    run("cluster init " + " ".join(f"--node {node.node_id}={node.peer_address}" for node in cluster.processes), "admin")
    run("topic create orders")
    run("topic create other")
    for _ in range(2):
        run("acl enable --admin admin", "admin")
    run("user create ann --new-password-file ann", "admin")
    assert "already exists" in run("user create ann --new-password-file admin", "admin", code=1)
    run("acl add ann --role reader --topic ord*", "admin")
    assert "other" not in run("topic list", "ann")
    run("topic describe orders", "ann")
    assert "wrong user name or password" in run("topic list", "ann", "admin", code=1)
    for command in "cluster status", "doctor":
        assert "no describe permission on the cluster" in run(command, "ann", code=1)
    assert "user 'app' has no delete permission" in run("topic delete other", code=1)
    run("acl add app --role admin --topic other", "admin")
    run("topic delete other")

    # Neither a node that restarts without a quorum, nor one that has lost its data, forgets the permissions.
    run("acl remove ann --role reader --topic ord*", "admin")
    with quorumlog.connect(user="admin", password="secret of admin") as client:
        # Only a majority is certain to have synced the change.
        nodes = client.cluster.status().nodes
        peers = [peer for node in nodes for one in node.replicas if one.topic == "__cluster" for peer in one.peers]
    first = cluster.node(max(peers, key=lambda peer: peer.match_index).node_id)
    second, third = (node for node in cluster.processes if node is not first)
    for node in cluster.processes:
        node.kill()
    first.config.write_text(first.config.read_text() + 'recovery_password_file = "../rescue"\n')
    first.start()
    with quorumlog.connect(user="ann", password="secret of ann") as client, pytest.raises(quorumlog.NotAuthorized):
        client.topics.describe("orders")
    shutil.rmtree(third.data)
    second.start()
    third.start()
    until(lambda: third.output().count("serves cluster") == 2)
    assert "orders" not in run(f"topic list -b {third.client_address}")

    run(f"user password admin --new-password-file ann -b {first.client_address}", "__recovery", "rescue")
    run(f"user list -b {second.client_address}", "__recovery", "rescue", code=1)
    run("acl disable", "admin", "ann")
    lines = [line for node in cluster.processes for line in (node.folder / "audit.log").read_text().splitlines()]
    events = {json.loads(line)["event"] for line in lines}
    assert events >= {"allowed", "denied", "login_failed", "recovery_login", "security_changed"}


@pytest.fixture
def usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


@pytest.fixture
def lone(tmp_path, monkeypatch, usual_umask):
    """One node with TLS, an audit log and a recovery password."""
    monkeypatch.chdir(tmp_path)
    assert main(["cert", "pki", "--node=1=127.0.0.1", "--client=boss"]) == 0
    (tmp_path / "secret").write_text("a secret")
    made = Cluster(1, folder=tmp_path, bare=True)
    node = made.node(1)
    node.configure(tls=str(tmp_path / "pki/node-1"), audit_log="audit.log", recovery_password_file="../secret")
    made.start()
    try:
        until(lambda: "is uninitialized" in node.output())
        assert run_at(node, f"cluster init --node 1={node.peer_address}") == 0
        yield node
    finally:
        made.clean_up()


def run_at(node, command, tls="pki/client-boss"):
    return main([*command.split(), "-b", node.client_address, "--tls", tls])


def open_to_others(folder):
    return [path for path in (folder, *folder.rglob("*")) if path.stat().st_mode & 0o077]


def test_files_are_private_and_doctor_warns_of_others(lone, capsys):
    (audit := lone.folder / "audit.log").rename(rotated := lone.folder / "audit.log.1")
    assert run_at(lone, "topic create salaries") == 0
    assert open_to_others(lone.data) == open_to_others(audit) == open_to_others(rotated) == []
    for modes, warnings in ((0o755, 0o640), 2), ((0o700, 0o600), 0):
        lone.data.chmod(modes[0])
        audit.chmod(modes[1])
        assert run_at(lone, "doctor") == 0
        assert capsys.readouterr().out.count("chmod") == warnings


@pytest.mark.sweep(quick=0)
def test_an_administrator_with_only_a_certificate(lone, capsys):
    for command in "topic create orders", "acl enable --admin boss --certificate", "backup create saved":
        assert run_at(lone, command) == 0
    with DevCluster(1) as dev, quorumlog.connect(dev.bootstrap) as client:
        assert open_to_others(dev.data) == []
        with pytest.raises(quorumlog.InvalidRequest, match="user create boss"):
            client.acls.enable("boss")
        assert main(["backup", "restore", "saved", "-b", dev.bootstrap]) == 1
        assert "user create boss" in capsys.readouterr().err
        assert (client.topics.list(), client.acls.list(), client.acls.enabled()) == ([], [], False)
        client.users.create("boss", "another secret")
        assert main(["backup", "restore", "saved", "-b", dev.bootstrap]) == 0

    recover = "--new-password-file secret --user __recovery --password-file secret"
    assert run_at(lone, f"user password bos {recover}", "pki/node-1") == 1
    assert run_at(lone, f"user password boss {recover}", "pki/node-1") == 0
    assert run_at(lone, "acl disable --user boss --password-file secret", "pki/node-1") == 0


@pytest.mark.sweep(quick=0)
@pytest.mark.quorumlog(nodes=1)
def test_a_mistyped_first_password_locks_nobody_out(quorumlog_client, monkeypatch, capsys):
    typed = iter(["secert", "secret", "secret", "secret", "secret"])
    monkeypatch.setattr("getpass.getpass", lambda _: next(typed))
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    enable = ["acl", "enable", "--admin", "admin", "--user", "admin"]
    assert main(enable) == 2
    assert not quorumlog_client.users.list()
    assert main(enable) == 0
    capsys.readouterr()
    assert main(["acl", "list", "User:admin", "--user", "admin"]) == 0
    assert "cluster" in capsys.readouterr().out


@pytest.mark.sweep(quick=0)
def test_the_manual_works_and_dev_starts_again(tmp_path):
    """The page is not marked for tests/docs, whose shared cluster must stay open."""
    text = (
        (ROOT / "docs/security/security.md")
        .read_text()
        .replace("```sh", "```sh test")
        .replace("```python", "```python test")
    )
    *shell, python = (example.code for example in examples_in(text))
    shell.insert(0, shell[0])  # the page calls it safe to repeat
    (page := tmp_path / "page.md").write_text(f"```sh test\n{''.join(shell)}```\n```python test\n{python}```\n")
    with DevCluster(1) as dev:
        run_page(page, {7070: dev.bootstrap, 9092: dev.kafka_bootstrap, 5672: dev.amqp_addresses[0]}, tmp_path)
        dev.keep_folder = True
    command = [sys.executable, "-m", "quorumlog", "dev", "--nodes", "1", "--data", str(dev.data)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as again:
        try:
            assert any(line.startswith("ready") for line in again.stdout)
            with pytest.raises(quorumlog.AuthenticationFailed):
                quorumlog.connect(dev.bootstrap)
        finally:
            again.terminate()
            again.communicate()
            shutil.rmtree(dev.folder)
