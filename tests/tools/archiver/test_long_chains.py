"""Long chains, in stores that list in any order."""

import asyncio
import random
from collections import Counter
from types import SimpleNamespace

import pytest

from quorumlog import ArchiveDamaged
from quorumlog.archive import chain as chains
from quorumlog.archive.bucket import BucketStore
from quorumlog.archive.chain import Chain
from quorumlog.archive.history import History
from quorumlog.archive.links import Stage
from quorumlog.archive.names import expiry_mark_name, file_name
from quorumlog.proto import client_pb2 as pb
from quorumlog.s3 import objects
from quorumlog.s3.settings import BucketUrl
from quorumlog.tools.archiver.partition import PartitionArchiver
from quorumlog.tools.archiver.source import Log, Source
from tests.tools.archiver.files import CHAIN

ORDERS = {
    "ascending": sorted,
    "descending": lambda paths: sorted(paths, reverse=True),
    "shuffled": lambda paths: random.Random(1).sample(sorted(paths), len(paths)),
    "rotated": lambda paths: sorted(paths)[len(paths) // 2 :] + sorted(paths)[: len(paths) // 2],
}


class Bucket:
    """Stands for `Objects`, and counts the work. It keeps footers: thousands of real files would take too long."""

    def __init__(self, order):
        self.order = order
        self.files = {}
        self.work = Counter()

    def paths(self, prefix, after, limit=None):
        listed = self.order([path for path in self.files if path > (after or "")])[:limit]
        self.work.update(requests=1 + len(listed[1:]) // objects.PAGE_OBJECTS, names=len(listed))
        return listed

    def page(self, prefix, after):
        return self.paths(prefix, after, objects.PAGE_OBJECTS)

    def open(self, _, path):
        self.work["requests"] += 1
        return self.files.get(path)

    def put_if(self, path, data, etag):
        self.work["requests"] += 1
        return self.files.setdefault(path, data) is data

    def delete(self, paths):
        self.work["requests"] += 1
        for path in paths:
            self.files.pop(path, None)


def numbered_file(number):
    """It holds ten offsets, and was appended at `number` milliseconds."""
    start = 10 * number
    footer = SimpleNamespace(
        chain=CHAIN.name, partition=0, name_offset=start, start=start, end=start + 10, append_time_ms=number
    )
    footer.leader_epoch = 1
    file = SimpleNamespace(footer=footer)
    file.data = file
    return file


@pytest.fixture(params=ORDERS)
def long_chain(request, monkeypatch):
    def make(count):
        bucket = Bucket(ORDERS[request.param])
        monkeypatch.setattr(objects, "Objects", lambda *_: bucket)
        monkeypatch.setattr(chains, "open_file", bucket.open)
        store = BucketStore(BucketUrl("lake", ""), timeout=1)
        chain = Chain(store, CHAIN, 0)
        bucket.files = {chain.path(10 * number): numbered_file(number) for number in range(count)}
        return bucket, store, chain

    return make


def test_files_are_found_and_only_old_ones_expire(long_chain, monkeypatch):
    monkeypatch.setattr(objects, "PAGE_OBJECTS", 7)
    bucket, store, chain = long_chain(100)
    other = Chain(store, CHAIN, 0)  # a second archiver
    for expiring, oldest in ((chain, 0), (chain, 3), (other, 4), (chain, 6), (chain, 50), (other, 51), (chain, 99)):
        expiring.expire(appended_before_ms=oldest)
        marks = [expiry_mark_name(10 * oldest)] if oldest else []
        assert store.names(f"{CHAIN.folder}/0") == marks + [file_name(10 * kept) for kept in range(oldest, 100)]
        assert chain.newest().footer.end == 1000
        for offset in range(0, 1000, 37):
            assert chain.locate(offset).footer.start == max(offset // 10, oldest) * 10
        assert chain.locate(1000) is None
    assert (chain.expire(appended_before_ms=10**6), len(bucket.files)) == (0, 2)


@pytest.mark.sweep(quick=0)
@pytest.mark.slow
@pytest.mark.parametrize("expires", [False, True])
def test_the_work_for_a_new_file_does_not_grow_with_the_chain(long_chain, expires):
    def work_for_a_file(count):
        bucket, store, chain = long_chain(count)
        history = History(store, [Stage(CHAIN, 0)], 0)
        for number in range(count, count + 2):  # the first time may list everything
            bucket.work.clear()
            chain.newest(known=10 * (number - 1))
            assert chain.append(numbered_file(number))
            chain.newest(known=10 * number)
            history.check_files(range(10 * (number - 24), 10 * (number - 23)))  # as before a trim
            assert chain.expire(number - count + 1 if expires else 0) == expires
        return bucket.work

    work = work_for_a_file(20_000)
    assert work == work_for_a_file(2_000)
    assert work["requests"] < 20 > work["names"]


class HeldLog(Source):
    """A log with one reader, which stops each trim at its offset."""

    def __init__(self):
        self.start = 0
        self.reader_offset = 0
        self.last_wanted = None

    async def offsets(self, log):
        return range(self.start, 10**6)

    async def trim(self, log, before_offset, archived_end, own_group, *, validate_only=False):
        self.last_wanted = before_offset
        if not validate_only:
            self.start = min(before_offset, self.reader_offset)
        held_by = pb.PartitionReader(offset=self.reader_offset) if self.reader_offset < before_offset else None
        return pb.DeleteRecordsResponse(log_start_offset=self.start, held_by=held_by)


def test_the_files_of_records_that_a_reader_holds_are_not_checked_again_and_again(long_chain):
    bucket, store, _ = long_chain(100)
    log = HeldLog()
    archiver = PartitionArchiver(log, store, Log(CHAIN.topic, 0, CHAIN.topic_id, CHAIN.created_ms), [Stage(CHAIN, 0)])

    async def trim_behind_the_reader():
        await archiver.find_end()
        await archiver.trim(1000, "own")
        for log.reader_offset in (0, 25, 25, 40):
            bucket.work.clear()
            assert (await archiver.trim(1000, "own")).offset == log.start == log.reader_offset
            assert log.last_wanted == 1000
            assert bucket.work["requests"] < 10
        log.reader_offset = 1000
        assert (await archiver.trim(1000, "own"), log.start) == (None, 1000)

    asyncio.run(trim_behind_the_reader())


def test_the_leader_of_mqtt_is_not_even_asked_about_records_whose_file_is_missing(long_chain):
    bucket, store, _ = long_chain(100)
    log = HeldLog()
    archiver = PartitionArchiver(log, store, Log("mqtt", 0, CHAIN.topic_id, CHAIN.created_ms), [Stage(CHAIN, 0)])

    async def trim_past_an_absent_device():
        await archiver.find_end()
        await archiver.trim(500, "own")
        bucket.work.clear()
        await archiver.trim(520, "own")
        assert bucket.work["requests"] < 30  # not the 50 files that it has checked
        del bucket.files[next(path for path, file in bucket.files.items() if file.footer.start == 550)]
        with pytest.raises(ArchiveDamaged):
            await archiver.trim(600, "own")
        assert log.last_wanted == 520

    asyncio.run(trim_past_an_absent_device())
