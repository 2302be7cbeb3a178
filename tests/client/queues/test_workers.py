"""Queues as Python programs use them, on three real nodes."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import quorumlog
from quorumlog import InvalidRequest
from quorumlog.core.queues.session import WorkSession
from tests.client.queues.jobs import dead_letters, send, take
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.mark.main_path
def test_workers_share_a_queue_and_each_message_is_done_once(client, name):
    client.queues.create(name, partitions=2)
    values, done = [b"%d" % number * 20 for number in range(5000)], []
    workers = [client.worker(name, prefetch=100) for _ in range(2)]

    def work(worker):
        for job in worker:
            with job:
                done.append((job.value, job.attempt, job.redelivered))
            if len(done) >= len(values):
                for one in workers:
                    one.stop()

    send(client, name, *values)
    with ThreadPoolExecutor() as pool:
        list(pool.map(work, workers * 2))
    for worker in workers:
        worker.close()
    assert sorted(done) == sorted((value, 1, False) for value in values)
    found = client.queues.describe(name)
    assert (found.ready, found.leased, found.totals) == (0, 0, {"acked": 5000})


@pytest.mark.main_path
def test_failures_are_retried_then_dead_lettered_and_can_be_redriven(client, name):
    client.queues.create(name, max_attempts=2, backoff=0.01)
    send(client, name, b"{", b"0", key=b"k", headers={"mine": b"1"})
    with client.worker(name, value_codec=quorumlog.JSON) as worker:
        for attempt, error in ((1, quorumlog.Reject), (1, ZeroDivisionError), (2, ZeroDivisionError)):
            with pytest.raises(error), next(worker) as job:
                1 / job.value
            assert job.attempt == attempt
    first, second = (dict(letter.headers) for letter in dead_letters(client, name, 2))
    assert first["ql-dead-reason"] == b"rejected"
    assert second["ql-dead-error"].startswith(b"ZeroDivisionError")
    assert (second["ql-dead-reason"], second["ql-dead-attempts"]) == (b"max_attempts", b"2")
    assert client.queues.redrive(name, limit=1) == 1
    with client.worker(name) as worker:
        job = next(worker)
    assert (job.value, job.key, job.headers, job.attempt) == (b"{", b"k", (("mine", b"1"),), 1)
    with pytest.raises(quorumlog.Closed):
        job.ack().result()
    assert client.queues.describe(name).dead == client.queues.purge(f"{name}.dead") == 1


def test_attached_queues_filter_and_redrive_without_a_copy(client, name):
    topic = f"{name}-events"
    client.topics.create(topic)
    send(client, topic, b"old", tag="eu")
    client.queues.create(name, topic=topic, tags=["eu"], start="latest", priorities=3)
    client.queues.create(f"{name}-all", topic=topic, dead_letters=f"{name}.dead")
    assert take(client, f"{name}-all", 1, quorumlog.Job.reject) == [b"old"]
    send(client, topic, b"low", tag="eu")
    send(client, topic, b"other", tag="us")
    send(client, topic, b"high", tag="eu", priority=2)
    assert take(client, name, 2, quorumlog.Job.reject) == [b"high", b"low"]
    dead_letters(client, name, 3)
    assert client.queues.redrive(name, rate=100) == 2
    assert take(client, name, 2) == [b"high", b"low"]
    assert take(client, f"{name}.dead", 1) == [b"old"]
    with client.worker(name) as worker:
        client.queues.delete(name)
        with pytest.raises(quorumlog.UnknownQueue, match="was deleted"):
            next(worker)
    assert client.offsets(topic) == {0: 4}


def test_a_full_queue_takes_exactly_what_fits(client, name):
    client.queues.create(name, max_length=7)
    with pytest.raises(quorumlog.DeliveryFailed, match=r"13 record.*is full \(max_length=7\)"):
        send(client, name, *(b"%d" % number for number in range(20)))
    assert take(client, name, 7) == [b"%d" % number for number in range(7)]
    assert client.queues.alter(name, max_length=None, backoff=0).max_length is None
    send(client, name, b"late", ttl="1ms")
    assert dict(dead_letters(client, name, 1)[0].headers)["ql-dead-reason"] == b"expired"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"priorities": 2, "ordered_by": "key"}, "exclude each other"),
        ({"tags": ["eu"]}, "need an existing topic"),
        ({"backoff": (5, 1)}, "shorter time first"),
        ({"backoff": None}, "give a duration"),
        ({"max_bytes": 0}, "from 1 to"),
        ({"lease": 0}, "out of range"),
        ({"max_attempts": 0}, "from 1 to"),
        ({"ttl": float("inf")}, "too long"),
        ({"dead_letters": "bad"}, "its own dead letters"),
        ({"dead_letters": "a b"}, "dead-letter queue cannot be created"),
        ({"topic": "__groups"}, "internal"),
    ],
)
def test_bad_settings_create_nothing(client, options, message):
    with pytest.raises(InvalidRequest, match=message):
        client.queues.create("bad", **options)
    assert "bad" not in [one.name for one in (*client.queues.list(), *client.topics.list())]


def test_mistakes_name_their_fix(client):
    client.queues.create("emails")
    with pytest.raises(quorumlog.UnknownQueue, match="did you mean 'emails'"):
        client.worker("email").get()
    with pytest.raises(quorumlog.QueueExists, match="if_not_exists"):
        client.queues.create("emails")
    with pytest.raises(InvalidRequest, match="holds the dead letters"):
        client.queues.delete("emails.dead")
    with pytest.raises(InvalidRequest, match="cannot be altered"):
        client.queues.alter("emails", priorities=3)
    with pytest.raises(InvalidRequest, match="0 to 255"):
        send(client, "emails", b"", priority=256)


def test_asyncio_renews_leases_unless_its_loop_is_blocked(cluster, client, name):
    client.queues.create(name, lease=1)
    send(client, name, b"long", b"blocked")

    async def main():
        async with quorumlog.aio.connect(cluster.bootstrap) as connected, connected.worker(name) as worker:
            job = await worker.get()
            await asyncio.sleep(2)
            await job.ack()
            job = await anext(worker)
            assert take(client, name, 1) == [b"blocked"]
            with pytest.raises(quorumlog.LeaseLost, match="may have run twice"):
                await job.ack()

    asyncio.run(main())


@pytest.mark.parametrize(("fault", "repair"), [("pause", "resume"), ("kill", "restart")])
def test_a_failover_doubles_no_running_job(cluster, client, name, fault, repair):
    client.queues.create(name)
    send(client, name, b"a", b"b", b"c")
    with client.worker(name) as first:
        running = next(first)
        with client.worker(name) as second:
            finished, node = next(second), cluster.leader(name)
            getattr(cluster, fault)(node)
            finished.ack().result()
            assert next(second).value == b"c"
            running.ack().result()
    getattr(cluster, repair)(node)
    assert client.queues.describe(name).totals == {"acked": 2}


@pytest.mark.sweep(quick=0)
def test_idle_streams_share_their_renewals_and_still_leave_a_frozen_leader(cluster, client, name, monkeypatch):
    renewals, next_request = [], WorkSession.next_request

    def counting(session, *, renew, **options):
        renewals.extend([session.source.partition] * renew)
        return next_request(session, renew=renew, **options)

    def count_until(renewed):
        renewals.clear()
        until(lambda: renewals.count(0) >= renewed, "the held job is renewed")

    monkeypatch.setattr(WorkSession, "next_request", counting)
    client.queues.create(name, partitions=30)
    send(client, name, b"held", partition=0)
    with client.worker(name) as worker:
        with next(worker):
            until(lambda: len(set(renewals)) == 30, "all streams are open")
            count_until(2)  # a stream is idle only once its leader has answered
            count_until(4)
        assert len(renewals) < 4 * 30 / 2
        cluster.pause(node := cluster.leader(name, 1))
        try:
            send(client, name, b"next", partition=1)
            assert next(worker).value == b"next"
        finally:
            cluster.resume(node)


def test_a_running_worker_serves_added_partitions(cluster, client, name, monkeypatch):
    monkeypatch.setattr("quorumlog.aio.worker.NEW_PARTITIONS_SECONDS", 1)
    client.queues.create(name)
    with client.worker(name) as worker, cluster.connect() as other:
        other.topics.add_partitions(name, total=2)
        send(other, name, b"new", partition=1)
        assert next(worker).partition == 1


def test_a_priority_that_no_queue_has_is_refused(client, name):
    topic = client.topics.create(f"{name}-topic", partitions=1).name
    client.queues.create(name)
    with client.producer() as producer:
        producer.send(name, b"plain", priority=0)
        with pytest.raises(quorumlog.InvalidRequest, match="priorit"):
            producer.send(name, b"refused", priority=1)
        client.queues.create(f"{name}-urgent", topic=name, priorities=3)
        producer.send(name, b"urgent", priority=3)
        with pytest.raises(quorumlog.InvalidRequest, match="priorit"):
            producer.send(name, b"refused", priority=4)
        producer.send(topic, b"a queue may follow", priority=9)
    detached = client.producer(detached=True)
    detached.send(name, b"refused", priority=4)
    detached.send(name, b"detached", priority=3)
    with pytest.raises(quorumlog.DeliveryFailed, match="priorit"):
        detached.close()
    assert take(client, name, 3) == [b"plain", b"urgent", b"detached"]
