"""Produces to topic `load` and reads it in a group until stdin closes. Prints how many records were acknowledged."""

import select
import sys

import quorumlog

with (
    quorumlog.connect(sys.argv[1]) as client,
    client.producer() as producer,
    client.consumer("load", group="load", start="earliest") as consumer,
):
    sent, seen = 0, set()
    while not select.select([sys.stdin], [], [], 0.1)[0]:
        for _ in range(9):
            producer.send("load", b"%d" % sent, partition=sent % 3)
            sent += 1
        seen.update(record.value for record in consumer.poll(timeout=0.01))
    producer.flush()
    while len(seen) < sent:
        seen.update(record.value for record in consumer.poll(timeout=1))
print(sent)
