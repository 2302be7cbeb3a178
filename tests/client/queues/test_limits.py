"""A queue's limits through the client and the command line, on one real node."""

import json

import pytest

import quorumlog
from quorumlog.cli.main import main
from tests.harness.cluster import Cluster

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1) as started:
        yield started


@pytest.fixture
def run(cluster, capfd):
    def run(line):
        assert main([*line.split(), "-b", cluster.bootstrap]) == 0
        return capfd.readouterr().out

    return run


def test_workers_share_the_limits_and_describe_names_the_one_that_binds(client, name, run):
    run(f"queue create {name} --max-running 0 --max-attempts 1")
    with client.producer() as producer:
        producer.send_many(name, ["x"] * 4)
    assert "paused" in run("queue list")
    with client.worker(name) as first, client.worker(name) as second:
        client.queues.alter(name, max_running=1)
        while not (job := first.get(timeout=0.05) or second.get(timeout=0.05)):
            pass
        found = client.queues.describe(name)
        assert (found.leased, found.max_running, found.limited_by) == (1, 1, "max_running")
        run(f"queue alter {name} --max-running none --rate 1/h")
        job.release(delay="1h").result()
        found = json.loads(run(f"queue describe {name} --output json"))
    expected = {"rate": "1/h", "max_running": None, "limited_by": "rate", "delayed": 1, "totals": {}}
    assert expected.items() <= found.items()


def test_limits_that_cannot_hold_are_refused(client, name):
    wrong = [{"rate": rate} for rate in (10, "", "0/s", "-1/s", "1/d")] + [{"max_running": one} for one in (-1, False)]
    for settings in (*wrong, {"coalesce": True}, {"rate": "1/s", "partitions": 2}):
        with pytest.raises(quorumlog.InvalidRequest, match=next(iter(settings))):
            client.queues.create(name, **settings)
    client.queues.create(name, max_running=1)
    with pytest.raises(quorumlog.InvalidRequest, match="max_running"):
        client.topics.add_partitions(name, total=2)
    client.queues.alter(name, max_running=0)
    client.topics.add_partitions(name, total=2)
    with pytest.raises(quorumlog.InvalidRequest, match="partitions"):
        client.queues.alter(name, max_running=1)


@pytest.mark.slow
def test_a_restored_queue_has_its_limits_and_all_that_waited_for_a_key(client, name, run, tmp_path):
    run(f"queue create {name} --ordered-by key --coalesce --rate 50/s --max-running 2")
    with client.producer() as producer:
        producer.send_many(name, ["x"] * 11_001, keys=["busy"] * 11_000 + ["other"])
    with client.worker(name, prefetch=2) as worker:
        busy, other = next(worker), next(worker)
        assert (busy.key, other.key) == (b"busy", b"other")
        other.ack()
    run(f"backup create {tmp_path / 'backup'}")
    run(f"backup restore {tmp_path / 'backup'} --queue {name} --as copy")
    with client.worker("copy") as worker:
        next(worker).ack()
    found = client.queues.describe("copy")
    assert (found.rate, found.max_running, found.totals) == ("50/s", 2, {"acked": 2, "coalesced": 10_999})
