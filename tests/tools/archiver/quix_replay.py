"""Reads a topic with Quix Streams, and prints "partition offset value" for each record.

Usage: python quix_replay.py BROKERS TOPIC GROUP COUNT
"""

import sys

from quixstreams import Application, message_context


def show(value):
    context = message_context()
    print(context.partition, context.offset, value.decode(), flush=True)


def main(brokers, topic, group, count):
    # Small buffers, so that most records are still on the nodes when one is killed.
    buffers = {"max.partition.fetch.bytes": 16 << 10, "queued.min.messages": 100, "fetch.queue.backoff.ms": 10}
    app = Application(
        brokers,
        consumer_group=group,
        auto_offset_reset="earliest",
        commit_interval=0.5,
        consumer_extra_config=buffers | {"isolation.level": "read_committed"},
        auto_create_topics=False,
        max_partition_buffer_size=100,
    )
    app.dataframe(app.topic(topic, value_deserializer="bytes")).update(show)
    app.run(count=int(count), collect=False)


if __name__ == "__main__":
    main(*sys.argv[1:])
