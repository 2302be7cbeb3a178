"""A message that is sent with another's headers is no repeat of it, nor of its siblings."""

import pickle
import sqlite3
from contextlib import suppress
from functools import partial
from itertools import count

import pytest

from quorumlog import InvalidRequest, OffsetConflict, Record
from quorumlog.cli.main import main
from quorumlog.core.received_headers import as_received
from quorumlog.sql import Outbox, first_time, relay
from tests.client.sql.helpers import on_sqlite, records
from tests.harness.waiting import until

pytestmark = pytest.mark.processes

KEYS = [b"debit", b"credit", None]


@on_sqlite
@pytest.mark.parametrize("reader", ["worker", "loop", "run"])
def test_each_forwarded_message_has_its_own_id_and_the_same_on_a_retry(db, client, topic, reader):
    source = f"{topic}.source"
    client.queues.create(source, backoff=0.001)
    attempts = iter([KEYS[:2], KEYS[:0:-1]])  # the second attempt resumes, and has another order
    times = count()

    def forward(message):
        for key in (keys := next(attempts)):
            send = partial(producer.send, topic, key=key, partition=0, priority=0)
            send(str(next(times)), headers=dict(message.headers)).result()
            with pytest.raises(InvalidRequest, match="ql-id"):
                send("a second", headers=message.headers)
        producer.send(topic, "own", headers=[*message.headers, ("ql-id", "own")], partition=0).result()
        if KEYS[0] in keys:
            raise KeyError("the first attempt fails")

    def loop(consumer):
        for record in consumer:
            forward(record)

    with client.producer() as producer:
        producer.send(source, "order", headers={"ql-id": "order-17"}).result()
        if reader == "worker":
            with client.worker(source) as worker:
                for _ in range(2):
                    with suppress(KeyError), worker.get() as job:
                        forward(job)
        else:
            with client.consumer(source, stop="latest") as consumer:
                read = (lambda: loop(consumer)) if reader == "loop" else (lambda: consumer.run(forward))
                with pytest.raises(KeyError):
                    read()
                read()
    assert [first_time(db, one, name="ledger") for one in records(client, topic)] == [True] * 4 + [False] * 2


def test_services_that_forward_one_message_to_one_topic_derive_different_ids(client, topic):
    billing, shipping = f"{topic}.billing", f"{topic}.shipping"
    client.queues.create(billing)
    client.queues.create(shipping, topic=billing)
    with client.producer() as producer:
        producer.send(billing, "order", headers={"ql-id": "order-17"}).result()
        for service in billing, shipping:
            with client.worker(service) as worker, worker.get() as job:
                producer.send(topic, service, headers=pickle.loads(pickle.dumps(job.headers)))
            with client.consumer(billing, group=service) as consumer:
                producer.send(topic, service, headers=next(consumer).headers)
    assert len({dict(one.headers)["ql-id"] for one in records(client, topic)}) == 4


def test_a_forward_that_was_not_stored_can_be_sent_again(client, topic):
    headers = as_received((("ql-id", b"order-17"),))
    with client.producer() as plain, client.producer(transactional_id=topic) as transactional:
        with suppress(OffsetConflict):
            plain.send(topic, "conflict", headers=headers, partition=0, expected_offset=99)
        plain.prepare(topic, "rolled back", checker="c", headers=headers).rollback()
        with suppress(KeyError), transactional.transaction():
            transactional.send(topic, "aborted", headers=headers).result()
            raise KeyError
        with transactional.transaction():
            transactional.send(topic, "stored", headers=headers)
        with pytest.raises(InvalidRequest, match="ql-id"):
            plain.prepare(topic, "a second", checker="c", headers=headers)
    assert [one.value for one in until(lambda: records(client, topic))] == [b"stored"]


@on_sqlite
def test_the_outbox_derives_an_id_unless_the_inbox_guards_the_transaction(db):
    def delivery():
        return Record("orders", 0, 0, 0.0, None, b"", as_received((("ql-id", b"17"), ("ql-ttl-ms", b"5"))), 1)

    def send(message, *own):
        return Outbox().send(db, "payments", "", headers=(*message.headers, *own))

    first, retry, guarded = delivery(), delivery(), delivery()
    derived = send(first)
    assert send(retry) == derived
    with pytest.raises(InvalidRequest, match="ql-id"):
        send(retry)
    assert send(retry, ("ql-id", "mine")) == "mine"
    assert first_time(db, guarded, name="billing")
    assert len({derived, send(guarded), send(guarded)}) == 3
    assert db.execute("select distinct headers from quorumlog_outbox").fetchall() == [(None,)]


@on_sqlite
@pytest.mark.parametrize("keep_sent", ["1d", None])
def test_the_outbox_takes_a_forward_again_only_after_a_rollback(db, client, topic, keep_sent):
    send = partial(Outbox().send, db, topic, headers=as_received((("ql-id", b"17"),)))
    rolled_back = send("first try")
    db.rollback()
    with db:
        assert send("second try") == rolled_back
    path = db.execute("pragma database_list").fetchone()[2]
    assert relay(client, partial(sqlite3.connect, path), name=topic, until_idle=True, keep_sent=keep_sent) == 1
    with pytest.raises(InvalidRequest, match="ql-id"):
        send("a second message")


@on_sqlite
def test_a_row_with_a_priority_that_its_queue_lacks_is_refused(db, client, topic):
    client.queues.create(queue := f"{topic}.plain")
    with db:
        refused = Outbox().send(db, queue, "refused", priority=1)
        Outbox().send(db, queue, "a header is not checked", headers={"ql-priority": "1"})
        Outbox().send(db, topic, "sent", priority=1)
    path = db.execute("pragma database_list").fetchone()[2]
    assert relay(client, partial(sqlite3.connect, path), name=topic, until_idle=True) == 2
    assert db.execute("select id from quorumlog_outbox").fetchall() == [(refused,)]
    assert [name for name, _ in until(lambda: records(client, topic))[0].headers] == ["ql-id", "ql-priority"]


def test_every_way_to_send_gives_a_new_id_and_an_import_keeps_it(cluster, client, topic, tmp_path):
    old = b"a" * 32
    client.amqp.declare_queue(queue := f"{topic}.amqp")
    client.amqp.publish("", queue, b"published", properties={"headers": {"ql-id": old}})
    with client.producer() as producer, producer.prepare(topic, "half", checker="c", headers={"ql-id": old}):
        pass
    client.schedules.put("yearly", topic, "run", cron="@yearly", headers={"ql-id": "mine"})
    client.schedules.run("yearly", topic)
    (tmp_path / "lines").write_text("copy\n")
    assert (
        main(["produce", topic, str(tmp_path / "lines"), "-H", f"ql-id={old.decode()}", "-b", cluster.bootstrap]) == 0
    )
    until(lambda: len(records(client, topic)) == 3)
    ids = {one.value: dict(one.headers).get("ql-id") for one in (*records(client, topic), *client.queues.peek(queue))}
    assert (ids[b"run"], ids[b"copy"], len(set(ids.values()))) == (None, old, 4)
