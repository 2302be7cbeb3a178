"""`remember` as a setting, and `id=` on each way to send, on real nodes."""

import asyncio
import sqlite3
from contextlib import closing
from functools import partial

import pytest

import quorumlog
from quorumlog import InvalidRequest, QueueExists
from quorumlog.aio import queues
from quorumlog.core.versions import check_knows_settings
from quorumlog.sql import Outbox, create_tables, relay
from tests.client.queues.jobs import send, take

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture
def others(client, name):
    """A queue without `remember`, and a topic. `name` is a queue with it."""
    client.queues.create(name, remember="1h")
    client.queues.create(f"{name}-plain")
    client.topics.create(f"{name}-topic", partitions=1)
    return f"{name}-plain", f"{name}-topic"


def test_an_existing_queue_is_accepted_only_if_it_remembers_as_long(client, name, others):
    again = partial(client.queues.create, if_not_exists=True)
    assert [again(name, **given).remember for given in ({}, {"remember": "60min"}, {"remember": "1min"})] == [3600] * 3
    assert again(others[0], remember=None).remember is None
    for queue, remember in (name, "2h"), (name, None), (others[0], "1h"):
        with pytest.raises(QueueExists, match="remember"):
            again(queue, remember=remember)
    for remember in 0, 60, True, "soon", "-1d", float("inf"):
        with pytest.raises(InvalidRequest, match="remember"):
            client.queues.create(f"{name}-bad", remember=remember)
    with pytest.raises(InvalidRequest, match="cannot be altered"):
        client.queues.alter(name, remember="2h")


def test_a_setting_is_not_sent_to_a_node_that_would_ignore_it(client, name, monkeypatch):
    monkeypatch.setattr(queues, "check_knows_settings", lambda *given: check_knows_settings(*given[:2], "0.8.2"))
    for call, setting in (
        (client.queues.create, {"remember": "1h"}),
        (client.queues.create, {"fair_by": "key"}),
        (client.queues.alter, {"max_running_per_key": 2}),
    ):
        with pytest.raises(quorumlog.QuorumlogError, match=min(setting)) as raised:
            call(name, **setting)
        assert raised.value.code == "UNSUPPORTED_VERSION"
    assert client.queues.create(name).remember is None


@pytest.mark.main_path
def test_only_a_queue_with_remember_takes_an_id(cluster, client, name, others):
    async def send_with_asyncio(topic):
        async with quorumlog.aio.connect(cluster.bootstrap) as connected, connected.producer() as producer:
            await producer.send(topic, b"asyncio", id="b")

    with client.producer() as producer, client.producer(transactional_id=name) as transactional:

        def send_in_transaction(topic):
            with transactional.transaction():
                transactional.send(topic, b"transaction", id="c")

        for topic in others:
            for options in {}, {"delay": 60}, {"expected_offset": 0}:
                with pytest.raises(InvalidRequest, match="remember"):
                    producer.send(topic, b"refused", id="a", **options)
            with pytest.raises(InvalidRequest, match="remember"):
                asyncio.run(send_with_asyncio(topic))
            with pytest.raises(InvalidRequest, match="remember"):
                send_in_transaction(topic)
        for job_id in "", 17, b"a", "a\n":
            with pytest.raises(InvalidRequest, match="not an id"):
                producer.send(name, b"refused", id=job_id)
        for _ in range(2):
            producer.send(name, b"blocking", id="a").result()
            asyncio.run(send_with_asyncio(name))
            send_in_transaction(name)
        producer.send(name, b"last", id="d")
    assert take(client, name, 4) == [b"blocking", b"asyncio", b"transaction", b"last"]
    assert client.queues.describe(others[0]).ready == 0


def test_a_detached_producer_fails_only_the_record_with_the_id(client, name, others):
    plain, _ = others
    detached = client.producer(detached=True)
    refused = detached.send(plain, b"refused", id="a")
    detached.send(plain, b"a header is not checked", headers={"ql-id": "a"})
    detached.send(name, b"taken", id="a")
    with pytest.raises(quorumlog.DeliveryFailed, match="remember"):
        detached.close()
    assert refused.exception() is not None
    assert take(client, plain, 1) + take(client, name, 1) == [b"a header is not checked", b"taken"]


def test_the_relay_holds_back_an_id_for_another_topic(client, name, others, tmp_path):
    connect = partial(sqlite3.connect, tmp_path / "db")
    with closing(connect()) as db:
        with db:
            create_tables(db)
            Outbox().send(db, others[0], "refused", id="refused")
            for job_id in "a", "a", "résumé" * 50:
                assert Outbox().send(db, name, job_id, id=job_id, headers={"ql-id": "replaced"}) == job_id
        assert relay(client, connect, name=name, until_idle=True) == 3
        assert db.execute("select id from quorumlog_outbox").fetchall() == [("refused",)]
    with client.worker(name, prefetch=2) as worker:
        assert [next(worker).headers for _ in range(2)] == [(("ql-id", b"a"),), (("ql-id", "résumé".encode() * 50),)]


def test_jobs_that_are_sent_with_the_headers_of_another_are_not_taken_for_repeats(client, name):
    pages = f"{name}-pages"
    for queue in name, pages:
        client.queues.create(queue, remember="1h")
    send(client, name, b"document", id="doc-17")
    with client.producer() as producer, client.worker(name) as worker:
        for last_page in 1, 2:  # each attempt sends one page more than it saves
            job = next(worker)
            headers = dict(job.headers)
            for page in range(int(job.progress or 0), last_page + 1):
                producer.send(pages, f"page {page}", headers=headers).result()
                if page < last_page:
                    job.save_progress(str(page + 1)).result()
            for part in "ab":
                producer.send(pages, f"part {part}", id=part, headers=headers).result()
            job.release().result()
        producer.send(pages, "last")
    assert take(client, pages, 6) == [b"page 0", b"page 1", b"part a", b"part b", b"page 2", b"last"]
