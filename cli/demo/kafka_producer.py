"""The demo's Kafka producer: `python -m quorumlog.cli.demo.kafka_producer`."""

from functools import partial

from confluent_kafka import KafkaError, Message, Producer

from quorumlog.cli.demo.files import acks_path
from quorumlog.cli.demo.producer import Notes, paced_samples, parse_arguments
from quorumlog.cli.demo.samples import Identity, encode
from quorumlog.util.clock import monotonic


def _on_delivery(notes: Notes, identity: Identity, sent_at: float, error: KafkaError | None, message: Message) -> None:
    if error is None:
        offset = message.offset()
        notes.acknowledge(message.partition() or 0, -1 if offset is None else offset, identity, sent_at)
    else:
        notes.failed += 1


def main() -> None:
    """Send samples until told to stop; then wait for every acknowledgement."""
    arguments = parse_arguments(__doc__)
    producer = Producer(
        {
            "bootstrap.servers": arguments.bootstrap,
            "enable.idempotence": True,
            "partitioner": "murmur2_random",  # as the native producer maps keys
            "linger.ms": 50,
            "topic.metadata.refresh.interval.ms": 1000,
            "metadata.max.age.ms": 900_000,
        }
    )
    with acks_path(arguments.folder, arguments.producer).open("a") as out:
        notes = Notes(out)
        for identity, sample in paced_samples(notes, arguments.producer, arguments.rate):
            on_delivery = partial(_on_delivery, notes, identity, monotonic())
            producer.produce(arguments.topic, encode(identity, sample), sample.key, on_delivery=on_delivery)
            producer.poll(0)
        producer.flush()
        notes.tell(arguments.producer)


if __name__ == "__main__":
    main()
