"""The command line and the console do the same to a queue."""

import json

import pytest

import quorumlog
from quorumlog.cli.main import main
from quorumlog.common.acls import Acl
from tests.console.web import Http, console_address
from tests.harness.cluster import Cluster
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1) as cluster:
        yield cluster


@pytest.fixture
def http(cluster):
    return Http(console_address(cluster, 1))


@pytest.fixture
def queue_command(cluster, capfd):
    def run(*words, code=0):
        try:
            result = main(["queue", *words, "-b", cluster.bootstrap])
        except SystemExit as refusal:  # of the parser
            result = refusal.code
        printed = capfd.readouterr()
        assert result == code, printed
        return printed

    return run


def test_an_unset_variable_does_not_drop_dead_letters(client, queue_command, http, name):
    client.queues.create(name)
    queue_command("alter", name, "--dead-letters", "", code=2)
    for no_name in "", 0:
        http(f"PATCH /api/queues/{name}", {"dead_letters": no_name}, 400)
    assert client.queues.describe(name).dead_letters == f"{name}.dead"


def test_a_ttl_of_zero_is_not_taken_for_no_limit(client, queue_command, http, name):
    queue_command("create", name, "--ttl", "0", code=2)
    http("POST /api/queues", {"name": name, "ttl": 0}, 400)
    assert name not in [queue.name for queue in client.queues.list()]


def test_dead_letters_go_to_a_queue_of_another_virtual_host(client, queue_command, http, name):
    client.amqp.create_vhost(name)
    client.amqp.declare_queue("again", vhost=name)
    client.queues.create(name)
    with client.producer() as producer:
        producer.send_many(name, values=["x"] * 4)
    with client.worker(name) as worker:
        for _ in range(4):
            worker.get(timeout=30).reject()
    until(lambda: len(client.queues.peek(f"{name}.dead")) == 4, "they are dead")
    queue_command("redrive", name, "--to", "", code=2)  # an unset variable must not send them back to their workers
    queue_command("retry-dead-letter", f"{name}.dead", "0", "--to", "", code=2)
    to = f"/{name}/again"
    queue_command("retry-dead-letter", f"{name}.dead", "0", "--to", to)
    http(f"POST /api/queues/{name}.dead/retry-dead-letter", {"offset": 1, "to": to})
    queue_command("redrive", name, "--limit=1", "--to", to)
    http(f"POST /api/queues/{name}/redrive", {"to": to})
    assert http(f"GET /api/queues/again?vhost={name}")["ready"] == 4


def test_a_purge_tells_what_stays(client, queue_command, http, name):
    client.queues.create(name)
    with client.producer() as producer:
        producer.send(name, "later", delay="1h")
    (warning,) = http(f"POST /api/queues/{name}/purge", {})["warnings"]
    assert "1 delayed" in warning
    assert warning in queue_command("purge", name).err


def test_a_dry_run_refuses_to_purge_a_stream(client, queue_command, http, name):
    client.amqp.declare_queue(name, arguments={"x-queue-type": "stream"})
    queue_command("purge", name, "--dry-run", code=1)
    http(f"POST /api/queues/{name}/purge", {"dry_run": True}, 400)


def test_both_say_why_dead_letters_are_not_counted(cluster, client, queue_command, name, monkeypatch):
    client.queues.create(name)
    for user in "admin", name:
        client.users.create(user, "s3cret")
    client.acls.add([Acl(name, "describe", "topic", name)])
    with quorumlog.connect(cluster.bootstrap, user="admin", password="s3cret") as admin:
        admin.acls.enable("admin")
        try:
            monkeypatch.setenv("QUORUMLOG_USER", name)
            monkeypatch.setenv("QUORUMLOG_PASSWORD", "s3cret")
            (told,) = json.loads(queue_command("describe", name, "--output=json").out)["unknown"]
            http = Http(console_address(cluster, 1), f"{name}:s3cret")
            for path in "/api/queues", f"/api/queues/{name}":
                (shown,) = http(f"GET {path}")["unknown"]
                assert shown["what"] == told["what"]
                assert shown["reason"].startswith(told["reason"])
        finally:
            admin.acls.disable()


def test_resume_ends_a_pause_and_says_if_the_queue_stays_stopped(client, queue_command, name):
    client.queues.create(name)
    with client.producer() as producer:
        producer.send(name, b"", key="ada")
    with client.worker(name) as worker:
        worker.get().release(delay="1d", pause="key").result()
    client.queues.alter(name, max_running=0)
    assert json.loads(queue_command("resume", name, "--key", "bob", "--output", "json").out) == {"ended": 0}
    printed = queue_command("resume", name, "--key", "ada", "--output", "json")
    assert json.loads(printed.out) == {"ended": 1}
    assert "max_running" in printed.err
