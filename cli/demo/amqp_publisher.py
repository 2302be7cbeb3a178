"""The demo's RabbitMQ publisher: `python -m quorumlog.cli.demo.amqp_publisher`."""

from contextlib import suppress

import pika
from pika.exceptions import AMQPConnectionError

from quorumlog.cli.demo.files import acks_path
from quorumlog.cli.demo.producer import Notes, paced_samples, parse_arguments
from quorumlog.cli.demo.samples import encode
from quorumlog.util.clock import monotonic


def main() -> None:
    """Publish samples with confirms until told to stop."""
    arguments = parse_arguments(__doc__)
    nodes = [pika.URLParameters(f"amqp://{address}") for address in arguments.bootstrap.split(",")]
    with acks_path(arguments.folder, arguments.producer).open("a") as out:
        notes = Notes(out)
        samples = paced_samples(notes, arguments.producer, arguments.rate)
        while True:
            connection = pika.BlockingConnection(nodes)
            # If its own node is killed, the unconfirmed message is not sent again: that could duplicate it.
            with suppress(AMQPConnectionError), connection:
                channel = connection.channel()
                channel.confirm_delivery()
                for identity, sample in samples:
                    sent_at, properties = monotonic(), pika.BasicProperties(headers={"ql-key": sample.key})
                    channel.basic_publish("", arguments.topic, encode(identity, sample), properties, mandatory=True)
                    notes.acknowledge(0, -1, identity, sent_at)
                break
        notes.tell(arguments.producer)


if __name__ == "__main__":
    main()
