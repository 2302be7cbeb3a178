"""The production guides, run with their own settings and commands, never serve a caller without a login."""

import os
import re
import shutil
import subprocess
import sys
import textwrap
import tomllib
from contextlib import ExitStack, suppress
from pathlib import Path

import pika
import pytest

import quorumlog
from dev.docs.markdown import FENCE, ROOT
from quorumlog.cli.main import main
from tests.console.web import Http
from tests.harness.cluster import Cluster
from tests.harness.ports import free_ports
from tests.harness.waiting import until
from tests.node.listeners.kafka.wire import Wire
from tests.node.mqtt.clients import Device

pytestmark = [pytest.mark.slow, pytest.mark.processes]

CLUSTER, SIGN_ON = "docs/cluster/cluster.md", "docs/security/single-sign-on.md"
PASSWORD = "first password"
ACCESS_SETTINGS = "login_required", "tls_client_certificates", "admin_password_file", "oidc_"


def block(page, word):
    """The page's first code block with this word."""
    return next(
        textwrap.dedent(one["code"]) for one in FENCE.finditer((ROOT / page).read_text()) if word in one["code"]
    )


def settings_in(text):
    """Those that decide who gets in. The test chooses addresses and folders."""
    text = text.replace("/etc/quorumlog", str(Path.cwd())).replace("https://login.example.org", "http://127.0.0.1:1")
    return {name: value for name, value in tomllib.loads(text).items() if name.startswith(ACCESS_SETTINGS)}


def shell(script, cluster):
    """The last node stands for the guide's addresses: it must pass `cluster init` on to the first."""
    address = cluster.processes[-1].client_address
    script = re.sub(r"(10\.[\d.]+|[a-z]+-1):7070", address, script).replace("expect 3", f"expect {len(cluster.nodes)}")
    environment = {"QUORUMLOG_BOOTSTRAP": address, "QUORUMLOG_CLIENT_TLS": "pki/client-admin"}
    environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    return ["bash", "-ec", script], os.environ | environment


def follow(script, cluster):
    command, environment = shell(script, cluster)
    subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, check=True)


def restart(cluster, **settings):
    for node in cluster.processes:
        if node.process is not None:
            node.kill()
        peers = [one.peer_address for one in cluster.processes]
        node.configure(tls=str(Path(f"pki/node-{node.node_id}").resolve()), peers=peers, **settings)
        node.start()


@pytest.fixture
def start(tmp_path, monkeypatch):
    def started(nodes=1, **settings):
        stack.callback((cluster := Cluster(nodes, bare=True)).clean_up)
        restart(cluster, **settings)
        until(lambda: all("is uninitialized" in node.output() for node in cluster.processes))
        return cluster

    monkeypatch.chdir(tmp_path)
    assert main(["cert", "pki", *(f"--node={n}=127.0.0.1" for n in (1, 2, 3)), "--client=admin", "--client=app"]) == 0
    Path("public").mkdir()
    shutil.copy("pki/node-1/ca.crt", "public")
    Path("admin.txt").write_text(PASSWORD + "\n")
    with ExitStack() as stack:
        yield started


def assert_refused(cluster, tls="public", error=quorumlog.AuthenticationFailed):
    with pytest.raises(error), quorumlog.connect(cluster.bootstrap, tls=tls) as client:
        client.topics.delete("payments")


def admin(cluster, **login):
    return quorumlog.connect(cluster.bootstrap, tls="pki/client-admin", **login)


def amqp(address, *login):
    host, port = address.split(":")
    credentials = pika.PlainCredentials(*login or ("guest", "guest"))
    return pika.BlockingConnection(pika.ConnectionParameters(host, int(port), credentials=credentials))


def test_systemd_then_sign_on(start):
    settings = settings_in((ROOT / "deploy/systemd/node.toml").read_text())
    assert settings["login_required"]
    cluster = start(**settings)
    follow(block("deploy/README.md", "BOOTSTRAP=10.77.0.1:7070 "), cluster)
    assert_refused(cluster, "pki/client-app", quorumlog.NotAuthorized)
    follow(block(SIGN_ON, "acl enable"), cluster)
    restart(cluster, **settings_in(block(SIGN_ON, "oidc_")))
    assert_refused(cluster)
    with admin(cluster, user="admin", password=PASSWORD) as client:
        client.acls.disable()
    assert_refused(cluster)


def test_a_cluster_with_passwords_then_its_restore_and_standby(start, capsys):
    certificates = settings_in(block(CLUSTER, "node_id"))
    passwords = certificates | settings_in(block(CLUSTER, "admin_password_file"))
    first = start(**certificates)
    follow(block(CLUSTER, "cluster init"), first)
    assert_refused(first, "pki/client-app", quorumlog.NotAuthorized)
    backup, _, restore = block("docs/recovery/backup.md", "restore").replace("/backups/", "").splitlines()
    with admin(first) as client:
        client.topics.create("payments")
        follow(backup, first)
        client.topics.create("mirrored")

    second = start(2, **passwords)
    assert main(["cluster", "init", "--expect=2", "-b", second.bootstrap, "--tls=public"]) == 1
    assert "login is required" in capsys.readouterr().err
    *exports, initialize, enable = block(CLUSTER, "QUORUMLOG_USER").splitlines()
    for step in initialize, enable, restore:
        follow("\n".join([*exports, step]), second)
        assert_refused(second)
    mirror = block("docs/recovery/disaster-recovery.md", "mirror run").splitlines()[-1]
    mirror = mirror.replace("east-1:7070", f"{first.bootstrap} --source-tls pki/client-admin --topics mirrored")
    command, environment = shell("\n".join([*exports, f"exec {mirror}"]), second)
    with admin(second, user="admin", password=PASSWORD) as client, subprocess.Popen(command, env=environment) as run:
        try:
            until(lambda: {one.name for one in client.topics.list()} == {"payments", "mirrored"})
        finally:
            run.terminate()
        assert_refused(second)
        client.users.set_password("admin", "second password")
    with pytest.raises(quorumlog.AuthenticationFailed):
        admin(second, user="admin", password=PASSWORD)
    assert "no administrator" not in second.logs()


def test_a_tls_node_is_open_only_by_its_own_setting_and_is_then_reported(start, capsys):
    http = f"127.0.0.1:{free_ports(1)[0]}"
    cluster = start(tls_client_certificates=False, login_required=False, http_address=http)
    for command in "cluster init --expect 1", "topic create payments", "doctor --output json":
        assert main([*command.split(), "-b", cluster.bootstrap, "--tls=public"]) == 0
    assert "NO_LOGIN_REQUIRED" in capsys.readouterr().out
    assert "\nquorumlog_tls_anonymous 1" in Http(http)("GET /metrics")
    restart(cluster, http_address=http, tls_client_certificates=False)
    assert_refused(cluster)
    until(lambda: "no administrator can log in" in cluster.logs())
    assert "\nquorumlog_tls_anonymous 0" in Http(http)("GET /metrics")


def test_login_required_holds_on_every_port_while_permissions_are_off(tmp_path):
    (file := tmp_path / "admin.txt").write_text(PASSWORD)
    with Cluster(1) as cluster:
        (node := cluster.node(1)).kill()
        node.configure(login_required=True, admin_password_file=str(file), amqp_remote_guest=True)
        node.start()
        with quorumlog.connect(cluster.bootstrap, user="admin", password=PASSWORD) as client:
            client.topics.create("payments")
        for login in {}, {"user": "admin", "password": "wrong"}, {"user": "guest", "password": "guest"}:
            with pytest.raises(quorumlog.AuthenticationFailed):
                quorumlog.connect(cluster.bootstrap, **login)
        amqp(node.address("amqp_address"), "admin", PASSWORD).close()
        with pytest.raises(pika.exceptions.ProbableAuthenticationError):
            amqp(node.address("amqp_address"))
        for login, answer in ((None,), "Not authorized"), (("admin", PASSWORD), "Success"):
            (device := Device()).username_pw_set(*login)
            with device.open(node.address("mqtt_address")):
                assert device.connack_reason == answer
        with Wire(node.address("kafka_address")) as wire:
            wire.send("Metadata", 1, topics=None)
            assert wire.is_closed()
        for setting in "console_address", "management_address":
            for login, status in (None, 401), ("guest:guest", 401), (f"admin:{PASSWORD}", 200):
                Http(node.address(setting), login)("GET /api/queues", status=status)


def test_a_guest_that_waits_through_a_restore_gets_nothing(tmp_path):
    def wait_for_messages():
        with suppress(pika.exceptions.AMQPError), amqp(new.amqp_addresses[0]) as guest:
            channel = guest.channel()
            channel.basic_consume("salaries", lambda *delivery: received.append(delivery), auto_ack=True)
            channel.start_consuming()
        return restore.poll() is not None

    (file := tmp_path / "admin.txt").write_text(PASSWORD)
    folder, received = str(tmp_path / "saved"), []
    with Cluster(1) as old:
        with amqp(old.amqp_addresses[0]) as connection:
            (channel := connection.channel()).queue_declare("salaries", durable=True, auto_delete=True)
            for _ in range(50):
                channel.basic_publish("", "salaries", b"private")
        for command in ["acl", "enable", "--admin=admin"], ["backup", "create", folder]:
            assert main([*command, "-b", old.bootstrap, "--user=admin", f"--password-file={file}"]) == 0
    with Cluster(1) as new:
        command = [sys.executable, "-m", "quorumlog", "backup", "restore", folder, "-b", new.bootstrap]
        with subprocess.Popen(command) as restore:
            until(wait_for_messages)
        with amqp(new.amqp_addresses[0], "admin", PASSWORD) as connection:
            left = connection.channel().queue_declare("salaries", passive=True).method.message_count
    assert (restore.returncode, received, left) == (0, [], 50)
