"""A small archive with odd records. The client of any version writes it: `BOOTSTRAP FOLDER`.

A topic that is deleted and created again under its name begins a new *life*.
"""

import sys
from datetime import UTC, datetime
from typing import NamedTuple

import quorumlog
from quorumlog.cli.main import main
from tests.compat.sample_part import PASSWORD, USER


class Sent(NamedTuple):
    value: bytes | None
    key: bytes | None = None
    headers: tuple[tuple[str, bytes | None], ...] = ()
    timestamp: datetime = datetime(2024, 2, 29, 12, 0, 0, 123_000, UTC)


ODD = [
    Sent(None, key=b""),
    Sent(b"", key=None),
    Sent(bytes(range(256)), key=b"\0\xff"),
    Sent(b"headers", headers=(("a", b"1"), ("Grüße", None), ("a", b""))),
    Sent(b"in 1970", timestamp=datetime(1970, 1, 1, tzinfo=UTC)),
    Sent(b"in the year 9999", timestamp=datetime(9999, 12, 31, tzinfo=UTC)),
]
COMMITTED = Sent(b"committed")
AFTER_THE_GAP = Sent(b"after the gap")
SHARED = Sent(b"in both lives")
SECOND_LIFE = Sent(b"only in the second life")
NOT_EXPIRED = Sent(b"not expired")


def record(bootstrap, place):
    """Write four topics, and archive them in the folder `place`. test_archive_format.py lists what they then hold."""

    def archive(verb, topic, *options):
        assert main(["archive", verb, str(place), topic, *options, "-b", bootstrap]) == 0

    def send_and_archive(topic, *records, options=()):
        send(topic, *records)
        archive("run", topic, "--until-idle", *options)

    def send(topic, *records):
        with client.producer() as producer:
            for one in records:
                producer.send(topic, partition=0, **one._asdict())

    with quorumlog.connect(bootstrap) as client:
        client.users.create(USER, PASSWORD)  # record.py has the commands log in
        for topic in "odd", "gap", "linked", "expired":
            client.topics.create(topic, partitions=1)

        # Unusual records, an aborted transaction and a committed one.
        send_and_archive("odd", *ODD)
        with client.producer(transactional_id="sample") as producer:
            with producer.transaction() as transaction:
                producer.send("odd", b"aborted").result()
                transaction.abort()
            with producer.transaction():
                producer.send("odd", **COMMITTED._asdict())
        send_and_archive("odd")

        # Offset 1 is deleted before it is archived.
        send_and_archive("gap", SHARED)
        send("gap", Sent(b"lost"))
        client.topics.delete_records("gap", before={0: 2})
        archive("accept-gap", "gap")
        send_and_archive("gap", AFTER_THE_GAP)

        # The second life has the same first record, and continues the archive of the first life.
        send_and_archive("linked", SHARED, Sent(b"only in the first life"))
        client.topics.delete("linked")
        client.topics.create("linked", partitions=1)
        send("linked", SHARED, SECOND_LIFE)
        archive("continue", "linked")
        send_and_archive("linked")

        # The second run of the archiver expires the file of the first.
        send_and_archive("expired", Sent(b"expired"))
        send_and_archive("expired", NOT_EXPIRED, options=("--keep", "1ms"))


if __name__ == "__main__":
    record(*sys.argv[1:])
