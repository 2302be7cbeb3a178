"""Commits a batch of records before the work. The twin commits after it."""

import os

import confluent_kafka

from dev.planted import ledger

SETTINGS = {"bootstrap.servers": os.environ["QUORUMLOG_KAFKA"], "log_level": 2}


def command(is_buggy):
    import quorumlog  # here, so that the worker starts quickly

    with quorumlog.connect() as client:
        client.topics.create("jobs", partitions=1)
    producer = confluent_kafka.Producer(SETTINGS | {"enable.idempotence": True})
    for job in ledger.jobs():
        producer.produce("jobs", str(job).encode())
    producer.flush()
    ledger.check(last_job=job, patience_seconds=60)


def worker(is_buggy):
    consumer = confluent_kafka.Consumer(
        SETTINGS
        | {"group.id": "workers", "auto.offset.reset": "earliest", "enable.auto.commit": False}
        | {"session.timeout.ms": 10_000, "topic.metadata.refresh.interval.ms": 2000}
    )
    consumer.subscribe(["jobs"])
    while True:
        batch = [message for message in consumer.consume(50, timeout=0.3) if not message.error()]
        if not batch:
            continue
        if is_buggy:
            commit(consumer)
        for message in batch:
            ledger.do(message.value())
        if not is_buggy:
            commit(consumer)


def commit(consumer):
    try:
        consumer.commit(asynchronous=False)
    except confluent_kafka.KafkaException as error:
        print(f"the offsets are not committed: {error}")


if __name__ == "__main__":
    ledger.main(command=command, worker=worker)
