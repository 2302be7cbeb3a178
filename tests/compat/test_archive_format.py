"""This version reads the recorded archives of format 1: an early one, and each release's. See sample_archive.py."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from quorumlog.archive.history import Absence, History
from quorumlog.archive.lives import read_lives
from quorumlog.archive.location import open_store
from quorumlog.tools.archiver.partition import PartitionArchiver
from quorumlog.tools.archiver.source import logs_of
from tests.compat import sample_archive as sample
from tests.compat.nodes import unpack
from tests.tools.archiver.model_cluster import Entry, ModelCluster, ModelLog

pytestmark = pytest.mark.processes

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
VERSIONS = ("format-1", "0.7", "0.8")
LOST = "lost"
EXPIRED = "expired"


def contents(place, topic):
    """By offset: each record of the topic's latest life, or why the archive lacks it. Holes are left out."""
    store = open_store(place)
    lives = read_lives(store, topic)
    latest_life = lives.all()[-1]
    history = History(store, lives.stages(latest_life, partition=0), partition=0)
    by_offset = {}
    offset = 0
    while offset < history.end_offset():
        read = history.read(offset, history.end_offset())
        if isinstance(read, Absence):
            by_offset |= dict.fromkeys(range(offset, read.end), LOST if read.is_gap else EXPIRED)
        else:
            for at, value, key, timestamp_ms, headers in zip(read.rows.offsets, *read.rows.columns, strict=True):
                timestamp = EPOCH + timedelta(milliseconds=timestamp_ms)
                by_offset[at] = sample.Sent(value, key, tuple(headers or ()), timestamp)
        offset = read.end
    return by_offset


@pytest.mark.parametrize(
    ("topic", "expected"),
    [
        ("odd", dict(enumerate(sample.ODD)) | {8: sample.COMMITTED}),  # after an aborted record and its marker
        ("gap", {0: sample.SHARED, 1: LOST, 2: sample.AFTER_THE_GAP}),
        ("linked", {0: sample.SHARED, 1: sample.SECOND_LIFE}),
        ("expired", {0: EXPIRED, 1: sample.NOT_EXPIRED}),
    ],
)
@pytest.mark.parametrize("version", VERSIONS)
def test_every_record_comes_back_unchanged(version, topic, expected, tmp_path):
    assert contents(unpack("archive", version, tmp_path), topic) == expected


@pytest.mark.parametrize("topic", ["gap", "linked", "expired"])
@pytest.mark.parametrize("version", VERSIONS)
def test_an_archiver_goes_on(version, topic, tmp_path):
    place = unpack("archive", version, tmp_path)
    before = contents(place, topic)
    store = open_store(place)
    lives = read_lives(store, topic)
    life = lives.all()[-1]
    log = ModelLog([Entry(epoch=1, appended_ms=0, value=b"new")] * (len(before) + 1))
    log.delete_before(len(before))
    cluster = ModelCluster(life.topic_id, life.created_ms, [log], name=topic)

    async def archive_and_trim():
        archiver = PartitionArchiver(cluster, store, logs_of(cluster.description)[0], lives.stages(life, 0))
        await archiver.check()
        await archiver.write_file(1 << 20, asyncio.Lock())
        await archiver.trim(await archiver.trimmable_end(None), "own")

    asyncio.run(archive_and_trim())
    after = contents(place, topic)
    assert (after.pop(len(before)).value, after, log.start) == (b"new", before, len(before) + 1)
