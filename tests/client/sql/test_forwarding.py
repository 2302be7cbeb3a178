"""A message that is sent with another's headers is no repeat of it, nor of its siblings."""

from contextlib import suppress

import pytest

from quorumlog.cli.main import main
from quorumlog.sql import first_time
from tests.client.sql.helpers import on_sqlite, records
from tests.harness.waiting import until

pytestmark = pytest.mark.processes

VALUES = [b"debit", b"credit", b"credit"]


@on_sqlite
@pytest.mark.parametrize("reader", ["worker", "loop", "run"])
def test_each_forwarded_message_has_its_own_id_and_the_same_on_a_retry(db, client, topic, reader):
    source = f"{topic}.source"
    client.queues.create(source, backoff=0.001)
    attempts = iter([VALUES, VALUES[::-1]])

    def forward(message):
        for value in (values := next(attempts)):
            producer.send(topic, value, headers=dict(message.headers), partition=0, priority=0).result()
        if values is VALUES:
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
    assert [first_time(db, one, name="ledger") for one in records(client, topic)] == [True] * 3 + [False] * 3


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
