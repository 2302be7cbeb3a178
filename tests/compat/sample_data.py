"""Writes and checks the sample data, with the client of either version: `write|check BOOTSTRAP TOPIC`."""

import sys
from datetime import UTC, datetime

import quorumlog

CONFIGS = {"retention.ms": "-1", "max.message.bytes": "500000"}
CODECS = (None, "gzip", "snappy", "lz4", "zstd")
RECORDS = [
    (b"key", b"value" * 100, (("a", b"1"), ("a", b"2"))),
    (None, "Grüße".encode(), ()),
    (b"deleted", None, ()),
    (b"", b"", ()),
]
SECONDS = 1_700_000_000


def write(client, topic):
    client.topics.create(topic, partitions=len(CODECS), configs=CONFIGS)
    client.topics.create("deleted")
    client.topics.delete("deleted")
    for partition, codec in enumerate(CODECS):
        with client.producer(compression=codec) as producer:
            for offset, (key, value, headers) in enumerate(RECORDS):
                time = datetime.fromtimestamp(SECONDS + offset, UTC)
                producer.send(topic, value, key=key, headers=headers, partition=partition, timestamp=time)
    client.groups.reset(f"{topic}-readers", topic, to={0: 2, 1: 4})


def check(client, topic):
    assert client.topics.describe(topic).configs == CONFIGS
    with client.consumer(topic, start="earliest", stop="latest") as consumer:
        read = sorted((r.partition, r.offset, r.timestamp, r.key, r.value, tuple(r.headers)) for r in consumer)
    assert read == [
        (partition, offset, SECONDS + offset, *record)
        for partition in range(len(CODECS))
        for offset, record in enumerate(RECORDS)
    ]
    assert set(client.offsets(topic, at=datetime.fromtimestamp(SECONDS + 2, UTC)).values()) == {2}
    offsets = client.groups.describe(f"{topic}-readers").offsets
    assert {one.partition: one.offset for one in offsets if one.offset is not None} == {0: 2, 1: 4}


if __name__ == "__main__":
    with quorumlog.connect(sys.argv[2]) as connected:
        {"write": write, "check": check}[sys.argv[1]](connected, sys.argv[3])
