"""Commits a record's offset before the work. The twin commits after it."""

import os

import confluent_kafka

from tests.chaos.planted import ledger

SETTINGS = {"bootstrap.servers": os.environ["QUORUMLOG_KAFKA"], "log_level": 2}


def command(is_buggy):
    import quorumlog  # here, so that the worker starts quickly

    with quorumlog.connect() as client:
        client.topics.create("jobs", partitions=1)
    producer = confluent_kafka.Producer(SETTINGS | {"enable.idempotence": True})
    for job in ledger.jobs():
        producer.produce("jobs", str(job).encode())
    producer.flush()
    ledger.check(job, patience=15)


def worker(is_buggy):
    consumer = confluent_kafka.Consumer(
        SETTINGS
        | {"group.id": "workers", "auto.offset.reset": "earliest", "enable.auto.commit": False}
        | {"session.timeout.ms": 10_000, "topic.metadata.refresh.interval.ms": 2000}
    )
    consumer.subscribe(["jobs"])
    while True:
        message = consumer.poll(1)
        if message is None or message.error():
            continue
        if is_buggy:
            commit(consumer, message)
        ledger.do(message.value())
        if not is_buggy:
            commit(consumer, message)


def commit(consumer, message):
    try:
        consumer.commit(message, asynchronous=False)
    except confluent_kafka.KafkaException as error:
        print(f"offset {message.offset()} is not committed: {error}")


if __name__ == "__main__":
    ledger.main(command=command, worker=worker)
