"""An operator's way through docs/security.md, on three nodes with TLS."""

import json
import shutil

import pytest

import quorumlog
from quorumlog.cli.main import main
from tests.integration.cluster import LocalCluster
from tests.kafka.cluster import until

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main(["cert", "pki", *(f"--node={number}=127.0.0.1" for number in (1, 2, 3)), "--client=app"]) == 0
    made = LocalCluster(tmp_path)
    for node in made.nodes:
        node.configure(tls=str(tmp_path / f"pki/node-{node.node_id}"), audit_log="audit.log")
    for name in "admin", "ann", "rescue":
        (tmp_path / name).write_text(f"secret of {name}\r\n", "utf-16")
    monkeypatch.setenv("QUORUMLOG_BOOTSTRAP", made.bootstrap)
    monkeypatch.setenv("QUORUMLOG_CLIENT_TLS", "pki/client-app")
    made.start()
    try:
        yield made
        assert not made.bugs()
        assert not any("secret of" in node.output() for node in made.nodes)
    finally:
        made.clean_up()


def test_from_the_first_administrator_to_recovery(cluster, capsys):
    def run(command, user=None, file=None, code=0):
        login = ["--user", user, "--password-file", file or user] if user else []
        result, output = main([*command.split(), *login]), "".join(capsys.readouterr())
        assert result == code, output
        assert "secret of" not in output
        return output

    run("cluster init --nodes " + ",".join(f"{node.node_id}={node.peer_address}" for node in cluster.nodes), "admin")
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
    assert "user 'app' has no delete permission" in run("topic delete other --yes", code=1)
    run("acl add app --role admin --topic other", "admin")
    run("topic delete other --yes")

    # Neither a node that restarts without a quorum, nor one that has lost its data, forgets the permissions.
    first, second, third = cluster.nodes
    run("acl remove ann --role reader --topic ord* -b " + first.client_address, "admin")
    with quorumlog.connect(user="admin", password="secret of admin") as client:
        client.cluster.status()
    for node in cluster.nodes:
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
    lines = [line for node in cluster.nodes for line in (node.folder / "audit.log").read_text().splitlines()]
    events = {json.loads(line)["event"] for line in lines}
    assert events >= {"allowed", "denied", "login_failed", "recovery_login", "security_changed"}
