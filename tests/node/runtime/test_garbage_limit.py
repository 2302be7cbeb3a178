"""Garbage in reference cycles is collected however old it is, but a long pause needs low memory."""

import gc
import weakref

import pytest

from quorumlog.node.runtime import garbage
from quorumlog.node.runtime.garbage import BLOCK_BYTES, LARGE_HEAP_GROWTH_SHARE, GarbageLimit

BLOCKS_MAX = 20_000
MEMORY_BYTES = int(BLOCKS_MAX * BLOCK_BYTES / LARGE_HEAP_GROWTH_SHARE)


class Cycle:
    def __init__(self, blocks):
        self.itself = self
        self.ballast = [object() for _ in range(blocks)]


@pytest.fixture
def limit(monkeypatch):
    monkeypatch.setattr(garbage, "SMALL_HEAP_GROWTH_BLOCKS", BLOCKS_MAX)
    monkeypatch.setattr(garbage, "SMALL_HEAP_BLOCKS_MAX", 4 * BLOCKS_MAX)
    monkeypatch.setattr(garbage, "resident_bytes", lambda: MEMORY_BYTES // 4)
    gc.collect()
    gc.disable()
    yield GarbageLimit(MEMORY_BYTES)
    gc.enable()


def old_garbage(blocks):
    cycle = Cycle(blocks)
    gc.collect(1)  # it moves to the oldest generation
    return weakref.ref(cycle)


def test_old_garbage_is_collected_once_there_is_enough_of_it(limit):
    first = old_garbage(BLOCKS_MAX // 2)
    limit.check()
    assert first() is not None
    second = old_garbage(BLOCKS_MAX)
    limit.check()
    assert first() is None
    assert second() is None


def test_young_garbage_causes_no_full_collection(limit):
    old = old_garbage(1)
    young = weakref.ref(Cycle(2 * BLOCKS_MAX))
    limit.check()
    assert young() is None
    assert old() is not None


def test_live_objects_are_searched_only_once(limit):
    _live = Cycle(2 * BLOCKS_MAX)
    limit.check()
    old = old_garbage(1)
    limit.check()
    assert old() is not None


def test_a_large_heap_is_searched_only_when_memory_is_low_and_then_once(limit, monkeypatch):
    _live = Cycle(5 * BLOCKS_MAX)
    first = old_garbage(2 * BLOCKS_MAX)
    limit.check()
    assert first() is not None
    monkeypatch.setattr(garbage, "resident_bytes", lambda: MEMORY_BYTES)
    limit.check()
    assert first() is None
    second = old_garbage(1)
    limit.check()
    assert second() is not None
