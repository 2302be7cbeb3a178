"""`quorumlog queue` and `quorumlog work` on a real node."""

import json

import pytest

from tests.client.queues.jobs import dead_letters, send
from tests.harness.cluster import Cluster
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1) as started:
        yield started


def test_exit_codes_settle_the_messages(run, client, tmp_path):
    (tmp_path / "jobs").write_text("0\n65\n3\n")
    run("queue create jobs --max-attempts 2 --backoff 0 --priorities 1")
    send(client, "jobs", b"\x1b[2J")
    run(f"produce jobs {tmp_path / 'jobs'} --priority 1 --ttl 1h --tag eu")
    script = 'read code; echo "$0 $code $QUORUMLOG_JOB_ATTEMPT"; exit $code'
    assert run("work jobs -n 4 -- sh -c", script, "--") == "-- 0 1\n-- 65 1\n-- 3 1\n-- 3 2\n"
    dead_letters(client, "jobs", 2)
    assert "max_attempts  exit code 3" in run("queue peek jobs.dead")
    assert r"\x1b[2J" in run("queue peek jobs")
    for command in ("doctor", "top --once --interval 0.1"):
        assert "jobs 1 0 0 2 0 " in " ".join(run(command).split())
    assert "topic 'nowhere' does not exist" in run("queue redrive jobs --to nowhere", code=1)
    assert "moved 2 dead letters" in run("queue redrive jobs")
    for attempts, lasting in ((8, "143s"), (20, "109m"), (10**9, "166666665h")):
        run(f"queue alter jobs --max-attempts {attempts} --backoff 1s,10m")
        assert lasting in run("queue describe jobs")
    run("queue alter jobs --max-attempts none --backoff 0 --lease 2m")
    assert "120s" in run("queue describe jobs")
    assert json.loads(run("queue describe jobs --output json"))["retry_seconds"] is None
    found = json.loads(run("queue list --output json"))[0]
    assert (found["ready"], found["dead"], found["max_attempts"], found["backoff"]) == (3, 0, None, [0, 0])
    assert "work jobs -- " in run("work jobs cat", code=2)
    assert "purged 3 messages" in run("queue purge jobs")
    assert run("work jobs -j 2 --until-idle 200ms -- cat") == ""
    run("queue delete jobs")
    assert "does not exist" in run("work jobs -- cat", code=1)


def test_a_broken_command_costs_no_attempt(run, client, name, tmp_path):
    client.queues.create(name, max_attempts=1)
    send(client, name, b"first", b"second", key=b"\0")
    (tmp_path / "script").write_text("no interpreter")
    assert "not an executable" in run(f"work {name} -- {tmp_path / 'script'}", code=2)
    (tmp_path / "script").chmod(0o755)
    assert "cannot run" in run(f"work {name} -- {tmp_path / 'script'}", code=1)
    assert run(f"work {name} -n 1 -- cat") == "first"
    assert [record.value for record in client.queues.peek(name)] == [b"second"]


def test_the_benchmark_acks_messages_and_leaves_no_queue(run, client, cluster):
    before = client.queues.list()
    result = json.loads(run(f"bench queue -r 1 --seconds 0.2 --prefetch 50 --output json -b {cluster.bootstrap}"))
    assert result["records"] > 0
    assert (result["settings"]["prefetch"], client.queues.list()) == (50, before)


def test_work_names_the_virtual_host_that_has_the_queue(run, client, name):
    client.amqp.create_vhost("shop")
    client.amqp.declare_queue(name, vhost="shop")
    assert "'shop'" in run(f"work {name} -- cat", code=1)


def test_fairness_is_switched_off_together_with_its_limit(run, client):
    run("queue create tenants --fair-by key --max-running-per-key 3")
    assert client.queues.describe("tenants").max_running_per_key == 3
    assert "--max-running-per-key none" in run("queue alter tenants --fair-by none", code=1)
    run("queue alter tenants --fair-by none --max-running-per-key none")
    assert client.queues.describe("tenants").fair_by is None
    run("queue delete tenants")
    run("queue delete tenants.dead")


def test_a_following_queue_with_new_tags_and_leases_of_other_lengths(run, client):
    client.topics.create("events", partitions=1)
    run("queue create recent --topic events --follow-retention --tag a --dead-letters none")
    with client.producer() as producer:
        for tag in "bbab":
            producer.send("events", tag, tag=tag)
    run("queue alter recent --tag b --confirm 4")
    until(lambda: client.queues.describe("recent").ready == 3)  # the leader has the new tag
    run("topic delete-records events --before 1 --confirm 1")
    assert run("work recent -n 1 --lease 1h -- cat") == "b"
    with client.worker("recent", lease="2m") as worker:
        job = worker.get(timeout=30)
        job.renew("1h").result(30)
        job.ack().result(30)
    run("queue alter recent --all-tags")
    found = client.queues.describe("recent")
    assert (job.offset, found.missed, found.ready, found.tags, found.follow_retention) == (3, 1, 0, (), True)
    assert "follow-retention" in run("queue describe recent")
    assert {one["name"]: one["missed"] for one in json.loads(run("queue list --output json"))}["recent"] == 1
    run("queue delete recent")
