"""An archive with an Iceberg table and schemas, which the node serves. Any version writes it: `ADDRESSES FOLDER`."""

import json
import sys
from datetime import UTC, datetime

import quorumlog
from quorumlog.cli.main import main
from tests.compat.sample_part import PASSWORD, USER
from tests.compat.sample_schemas import Schemas
from tests.harness.waiting import until

TOPIC = "logs"
PARTITIONS = 2
DAYS = (1, 2)
"""Of February 2024. Each has a record in each partition, and files of its own."""
GROUP = "slow"
"""It has read the first record of each partition, so its position is in the archive."""


def send_day(client, day):
    with client.producer() as producer:
        for partition in range(PARTITIONS):
            producer.send(TOPIC, b"day %d" % day, partition=partition, timestamp=datetime(2024, 2, day, tzinfo=UTC))


def rows_of(days):
    """What `send_day` has written for these days, as sorted (partition, offset, value)."""
    return [(partition, offset, b"day %d" % day) for partition in range(PARTITIONS) for offset, day in enumerate(days)]


def record(addresses, place):
    def archive(*options):
        assert main(["archive", "run", place, TOPIC, "--until-idle", *options, "-b", addresses["client"]]) == 0

    def is_served():
        archive("--local", "0s")
        return "archive.id" in client.topics.describe(TOPIC).configs

    with quorumlog.connect(addresses["client"]) as client:
        client.users.create(USER, PASSWORD)
        Schemas(client, addresses, TOPIC, held=None, restored=False).write()
        client.topics.create(TOPIC, partitions=PARTITIONS)
        for day in DAYS:
            send_day(client, day)
            archive("--iceberg")
        client.groups.reset(GROUP, TOPIC, to=dict.fromkeys(range(PARTITIONS), 1))
        until(is_served, "the node serves the archive", 1, seconds=90)
        archive("--local", "0s")


if __name__ == "__main__":
    record(json.loads(sys.argv[1]), sys.argv[2])
