"""`Client.lookup` and `quorumlog lookup` on real nodes."""

import asyncio
import itertools
import json
import math
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import quorumlog
import quorumlog.aio
from quorumlog.cli.main import main
from tests.harness.cluster import Cluster
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

COMPACT = {"cleanup.policy": "compact"}


@pytest.fixture
def client(shared):
    with quorumlog.connect(shared.bootstrap) as connected:
        yield connected


def put(client, topic, values, **options):
    with client.producer(compression="gzip") as producer:
        for key, value in values.items():
            producer.send(topic, value, key=key, **options)


def values_of(records):
    return [record and record.value for record in records]


@pytest.mark.main_path
def test_the_records_are_those_that_a_consumer_reads_last(client):
    client.topics.create("mixed", partitions=2, configs=COMPACT)
    large = {f"large{number}": os.urandom(800_000) for number in range(8)}  # more than one response takes
    put(client, "mixed", {"a": "0", "gone": "0", "": "", **large}, headers={"h": b"1"})
    put(client, "mixed", {"a": "[1]", "gone": None})
    with client.consumer("mixed", stop="latest") as consumer:
        latest = {record.key.decode(): None if record.value is None else record for record in consumer}
    keys = ["a", *large, "never", "gone", "", "a"]
    assert client.lookup("mixed", iter(keys)) == [latest.get(key) for key in keys]
    assert client.lookup("mixed", ["a"], key_codec=str, value_codec=quorumlog.JSON)[0][4:6] == ("a", [1])
    assert client.lookup("mixed", []) == []
    with pytest.raises(quorumlog.DecodeFailed):
        client.lookup("mixed", ["large0"], value_codec=quorumlog.JSON)


def test_mistakes_are_refused(client):
    client.topics.create("plain")
    client.topics.create("keyed", partitions=1, configs=COMPACT)
    with pytest.raises(quorumlog.InvalidRequest, match="not compacted"):
        client.lookup("plain", ["a"])
    for keys in ("a", None, [None], [1], map(str, itertools.count()), [bytes(3 << 20)] * 2):
        with pytest.raises(quorumlog.InvalidRequest):
            client.lookup("keyed", keys)
    for options in ({"known": []}, {"known": [1]}, {"wait": -1}, {"partition": -1}):
        with pytest.raises(quorumlog.InvalidRequest):
            client.lookup("keyed", ["a"], **options)
    with pytest.raises(quorumlog.UnknownTopic):
        client.lookup("missing", ["a"])
    with pytest.raises(quorumlog.UnknownPartition):
        client.lookup("keyed", ["a"], partition=1)


def test_a_client_follows_added_partitions_and_a_new_topic_of_the_same_name(shared, client):
    keys = list("abcdefgh")
    with quorumlog.connect(shared.bootstrap) as other:
        other.topics.create("growing", partitions=1, configs=COMPACT)
        put(other, "growing", dict.fromkeys(keys, "old"))
        assert all(client.lookup("growing", keys))
        other.topics.add_partitions("growing", total=3)
        put(other, "growing", dict.fromkeys(keys, "new"))
        assert set(values_of(client.lookup("growing", keys))) == {b"new"}
        assert set(values_of(client.lookup("growing", keys, partition=0))) == {b"old", b"new"}
        other.topics.delete("growing")
        other.topics.create("growing", partitions=2, configs=COMPACT)
        assert not any(client.lookup("growing", keys))


def test_keys_are_found_wherever_they_were_written(client):
    keys = [f"user-{number}" for number in range(20)]
    client.topics.create("scattered", partitions=3, configs=COMPACT)
    with client.producer() as producer, ThreadPoolExecutor(1) as pool:
        put(client, "scattered", {"ada": "old"})
        assert values_of(client.lookup("scattered", ["ada", *keys])) == [b"old"] + [None] * 20
        producer.send_many("scattered", keys, keys=keys, partition=1).result()
        assert values_of(client.lookup("scattered", keys)) == [key.encode() for key in keys]
        known = client.lookup("scattered", ["ada"])
        for partition, value in (1, b"newer"), (2, None), (0, b"newest"):
            waiting = pool.submit(client.lookup, "scattered", ["ada"], known=known, wait="1h")
            producer.send("scattered", value, key="ada", partition=partition, timestamp=1).result()
            known = waiting.result()
            assert values_of(known) == [value]
    client.topics.add_partitions("scattered", total=5)
    put(client, "scattered", {keys[0]: None, keys[1]: "moved"})
    assert values_of(client.lookup("scattered", keys[:3])) == [None, b"moved", keys[2].encode()]


def test_a_wait_ends_when_any_key_changes(shared):
    async def run():
        async with quorumlog.aio.connect(shared.bootstrap) as client, client.producer() as producer:
            await client.topics.create("awaited", partitions=3, configs=COMPACT)
            keys, known = list("abcdef"), None
            for value, wait in ((b"started", "1h"), (b"done", math.inf), (None, "1h")):
                waiting = asyncio.ensure_future(client.lookup("awaited", keys, wait=wait, known=known))
                assert await client.lookup("awaited", keys, wait=0.05, known=known) == (known or [None] * 6)
                await producer.send("awaited", value, key="f")
                known = await waiting
                assert values_of(known) == [None] * 5 + [value]

    asyncio.run(run())


def test_the_command_prints_what_it_finds_and_fails_for_the_rest(shared, client, capfd):
    client.topics.create("users", configs=COMPACT)
    put(client, "users", {"ada": "1", "grace": "2"})
    assert main(["lookup", "users", "grace", "ada", "--format", "%k=%v", "-b", shared.bootstrap]) == 0
    assert capfd.readouterr().out == "grace=2\nada=1\n"
    assert main(["lookup", "users", "nobody", "ada", "--output", "json", "-b", shared.bootstrap]) == 1
    printed = capfd.readouterr()
    assert json.loads(printed.out)["value"] == "1"
    assert "nobody" in printed.err


def test_a_deleted_record_leaves_the_files_of_the_index_too():
    def on_disk(text):
        with suppress(FileNotFoundError):
            return any(text in file.read_bytes() for file in cluster.node(1).data.glob("db/*") if file.is_file())
        return True

    key, value = os.urandom(20), os.urandom(20)
    with (
        Cluster(1, bare=True, settings={"erase_seconds": 2, "retention_check_seconds": 0.2}) as cluster,
        quorumlog.connect(cluster.bootstrap) as client,
    ):
        client.topics.create("private", partitions=1, configs=COMPACT)
        put(client, "private", {key: value})
        put(client, "private", {"other": "stays"})
        assert all(client.lookup("private", [key]))
        assert on_disk(value)
        client.topics.delete_records("private", before={0: 1})
        assert values_of(client.lookup("private", [key, "other"])) == [None, b"stays"]
        until(lambda: not on_disk(key) and not on_disk(value), "the record is erased")


@pytest.mark.sweep(quick=0)
def test_an_index_gives_its_disk_space_back():
    def table_megabytes():
        with suppress(FileNotFoundError):
            return round(sum(file.stat().st_size for file in cluster.node(1).data.glob("db/*.sst")) / 1e6)
        return None

    with Cluster(1, bare=True) as cluster, quorumlog.connect(cluster.bootstrap) as client:
        for topic in ("altered", "deleted"):
            client.topics.create(topic, partitions=1, configs=COMPACT)
            put(client, topic, {str(number): os.urandom(950) for number in range(1000)})
            assert all(client.lookup(topic, ["0"]))
        # With this much live data, the deletion starts no erase pass.
        put(client, "altered", {f"large{number}": os.urandom(500_000) for number in range(4)})
        cluster.node(1).stop()
        cluster.node(1).start()
        assert all(client.lookup("deleted", ["0"]))
        until(lambda: table_megabytes() == 2, "both indexes are in tables")
        client.topics.delete("deleted")
        until(lambda: table_megabytes() == 1, "one index is left")
        client.topics.alter("altered", set={"cleanup.policy": "delete"})
        until(lambda: table_megabytes() == 0, "no index is left")
