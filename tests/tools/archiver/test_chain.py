"""Finding, extending and expiring a partition's files, in a folder and in a real bucket.

These files form a chain. Each is named by the offset at which the one before it ends; the first is named 0.
"""

import fcntl
import random
import secrets

import pytest

from quorumlog import ArchiveDamaged, ArchiveError
from quorumlog.archive.chain import OFFSET_MAX, Chain, Listing
from quorumlog.archive.disk import TEMPORARY_FOLDER
from quorumlog.archive.location import open_store
from quorumlog.archive.names import file_name, list_chains, list_partitions, list_topics
from quorumlog.archive.store import Page, check_conditional_writes
from quorumlog.s3 import objects
from tests.harness.s3 import BUCKET, log_in, seaweedfs
from tests.tools.archiver.files import CHAIN, next_file, write_chain

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory):
    with seaweedfs(tmp_path_factory.mktemp("s3")) as endpoint:
        yield endpoint


@pytest.fixture(params=["folder", pytest.param("s3", marks=pytest.mark.slow)])
def store(request, tmp_path, monkeypatch):
    if request.param == "folder":
        return open_store(tmp_path / "new" / "lake")
    log_in(monkeypatch, request.getfixturevalue("endpoint"))
    monkeypatch.setattr(objects, "PAGE_OBJECTS", 3)  # so that a short chain's listing has several pages
    return open_store(f"s3://{BUCKET}/{secrets.token_hex(4)}/für uns")


def names(files):
    return [file.footer.name_offset for file in files]


def test_files_are_found_from_either_end_and_by_offset(store):
    empty = Chain(store, CHAIN, 0)
    assert (empty.newest(), empty.oldest(), list_topics(store)) == (None, None, [])
    check_conditional_writes(store)
    check_conditional_writes(store)  # a repeat passes too
    chain, files = write_chain(store, [10] * 9)
    write_chain(store, [1], partition=10)
    assert chain.newest().footer == chain.newest(known=30).footer == files[-1].footer
    assert names(map(chain.locate, [0, 9, 10, 55, 89])) == [0, 0, 10, 50, 80]
    assert chain.locate(90) is None
    assert chain.locate(55).read_row_group(0).columns.values[5] == b"55"
    assert names(chain.walk(60)) == [60, 70, 80]
    assert list_topics(store) == ["logs"]
    assert list_chains(store, "logs") == [CHAIN]
    assert list_partitions(store, CHAIN) == [0, 10]
    assert store.read(chain.path(0), 4, 10**7) == files[0].data[4:]  # a range may reach past the file's end
    assert store.read(chain.path(0), 10**6, 10**7) == b""


def test_of_two_writers_one_wins(store):
    chain, (first,) = write_chain(store, [10])
    winner = next_file(chain, first.footer, count=5)
    assert chain.append(winner)
    assert not chain.append(next_file(chain, first.footer, count=7))
    assert chain.append(winner), "a repeat after a lost answer"
    assert chain.newest().footer.end == 15


def test_a_name_that_a_frozen_writer_creates_again_is_no_part_of_the_chain(store):
    chain, files = write_chain(store, [10] * 5)
    assert chain.expire(appended_before_ms=0) == 0
    assert chain.expire(appended_before_ms=2500) == 3  # the files 0, 10 and 20
    assert not chain.append(next_file(chain, files[0].footer, count=100))  # creates the file 10 again
    assert names([chain.oldest(), chain.locate(15), chain.follow(20), chain.newest()]) == [30, 30, 30, 40]
    assert chain.expire(appended_before_ms=0) == 1  # the frozen writer's file
    assert chain.expire(appended_before_ms=10**9) == 1  # the file 30; the newest always stays
    assert chain.listing() == Listing(first=40, files=[40], expired=[], marks=[40])


def test_a_missing_or_empty_file_is_named(store):
    chain, _ = write_chain(store, [10] * 5)
    store.delete([chain.path(0), chain.path(20)])
    with pytest.raises(ArchiveDamaged, match=file_name(0)):
        chain.oldest()
    with pytest.raises(ArchiveDamaged, match=file_name(20)):
        list(chain.walk(10))
    with pytest.raises(ArchiveDamaged, match=file_name(20)):
        chain.locate(25)
    store.put_if_absent(chain.path(50), b"")
    with pytest.raises(ArchiveDamaged, match=file_name(50)):
        chain.newest()


def test_an_accepted_gap_is_a_file_without_records(store):
    chain, (first,) = write_chain(store, [10])
    assert chain.append(next_file(chain, first.footer, count=0, start=25))
    found = chain.locate(12).footer
    assert (found.gap, found.end, found.records) == (range(10, 25), 25, 0)


class PagedStore:
    """Lists names ten at a time, and counts the requests."""

    def __init__(self, offsets):
        self.names = list(map(file_name, offsets))
        self.requests = 0

    def page(self, folder, after=""):
        self.requests += 1
        later = [name for name in self.names if name > after]
        return Page(later[:10], is_last=len(later) < 10)


def test_a_search_lists_few_pages_of_a_long_chain():
    rng = random.Random(1)
    offsets = [0, *sorted(rng.sample(range(1, 10**7), 3000))]
    for limit in [0, OFFSET_MAX, offsets[-1], *rng.sample(range(10**7), 50), *rng.sample(offsets, 50)]:
        store = PagedStore(offsets)
        found = Chain(store, CHAIN, 0)._last_name(limit, store.page(""))
        assert found == max(offset for offset in offsets if offset <= limit)
        assert store.requests <= 30  # a full listing has 300 pages


def test_temporary_files_of_killed_writers_go_and_those_of_frozen_ones_stay(tmp_path):
    store = open_store(tmp_path)
    store.put_if_absent("a/1", b"")
    killed = tmp_path / TEMPORARY_FOLDER / "killed"
    frozen = tmp_path / TEMPORARY_FOLDER / "frozen"
    killed.touch()
    with frozen.open("wb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # a writer that is alive holds this lock
        store.put_if_absent("a/2", b"")
    assert list(frozen.parent.iterdir()) == [frozen]


def test_a_store_that_ignores_conditions_is_refused(tmp_path, monkeypatch):
    store = open_store(tmp_path)
    monkeypatch.setattr(store, "put_if_absent", lambda path, data: True)
    with pytest.raises(ArchiveError, match="conditional"):
        check_conditional_writes(store)
