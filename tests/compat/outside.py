"""A release's client at the external port: `outside BOOTSTRAP NAME` prints the values that it wrote and read back."""

import sys

import quorumlog


def round_trip(bootstrap, name):
    with quorumlog.connect(bootstrap) as client:
        client.topics.create(name, partitions=3)
        with client.producer() as producer:
            for partition in range(3):
                producer.send(name, b"%d" % partition, partition=partition)
        with client.consumer(name, group=name, stop="latest") as consumer:
            return sorted(record.value.decode() for record in consumer)


if __name__ == "__main__":
    print(*round_trip(*sys.argv[1:]))
