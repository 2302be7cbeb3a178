"""A message that is sent with another's headers is no repeat of it, nor of its siblings."""

import pytest

from quorumlog.sql import first_time
from tests.sql.helpers import records

VALUES = [b"debit", b"credit", b"credit"]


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
        producer.send(source, "order", headers={"ql-id": "a" * 32 if reader == "loop" else "order-17"}).result()
        if reader == "worker":
            with client.worker(source) as worker:
                for _ in range(2):
                    with worker.get() as job:
                        forward(job)
        else:
            with client.consumer(source, stop="latest") as consumer:
                read = (lambda: loop(consumer)) if reader == "loop" else (lambda: consumer.run(forward))
                with pytest.raises(KeyError):
                    read()
                read()
    assert [first_time(db, one, name="ledger") for one in records(client, topic)] == [True] * 3 + [False] * 3
