"""How late frames arrive that go by the window, in virtual time."""

from __future__ import annotations

import itertools
from collections import deque

import pytest

from quorumlog.node.broker.liveness import SILENT_SECONDS
from quorumlog.node.rpc.window import RECEIPT_FRAMES, UNREAD_FRAMES_MAX, Window


def frames_sent(*, way_ms: int, read_ms: int) -> list[tuple[int, int]]:
    """When each frame went and when it was read, of a minute in which there is something to say every 5 ms."""
    window = Window()
    frames: list[tuple[int, int]] = []
    receipts: deque[int] = deque()
    for now_ms in range(0, 60_000, 5):
        while receipts and receipts[0] <= now_ms:
            receipts.popleft()
            window.on_receipt(RECEIPT_FRAMES)
        if not window.pause_seconds(now_ms / 1000):
            window.on_sent(now_ms / 1000)
            read_at_ms = max(now_ms + way_ms, frames[-1][1] if frames else 0) + read_ms
            frames.append((now_ms, read_at_ms))
            if len(frames) % RECEIPT_FRAMES == 0:
                receipts.append(read_at_ms + way_ms)
    return frames


def longest_pause_ms(moments_ms: list[int]) -> int:
    return max(later - earlier for earlier, later in itertools.pairwise(moments_ms))


@pytest.mark.parametrize("read_ms", [10, 25, 100])
def test_a_busy_peer_is_never_further_behind_than_the_window(read_ms: int) -> None:
    frames = frames_sent(way_ms=0, read_ms=read_ms)
    assert max(read_at - sent_at for sent_at, read_at in frames) <= (UNREAD_FRAMES_MAX + 1) * read_ms


@pytest.mark.parametrize("way_ms", [0, 2, 10])
def test_nothing_waits_for_a_peer_nearby_that_keeps_up(way_ms: int) -> None:
    assert len(frames_sent(way_ms=way_ms, read_ms=1)) == 60_000 / 5


@pytest.mark.parametrize("way_ms", [20, 40, 100])
def test_for_a_peer_far_away_nothing_waits_longer_than_a_round_trip(way_ms: int) -> None:
    assert longest_pause_ms([sent_at for sent_at, _ in frames_sent(way_ms=way_ms, read_ms=1)]) <= 2 * way_ms


def test_a_peer_whose_receipts_take_seconds_goes_on_hearing_this_node() -> None:
    assert longest_pause_ms([read_at for _, read_at in frames_sent(way_ms=2000, read_ms=1)]) < SILENT_SECONDS * 1000 / 2


def test_a_receipt_for_more_than_was_sent_does_not_widen_the_window() -> None:
    window = Window()
    window.on_receipt(2**32 - 1)
    for _ in range(UNREAD_FRAMES_MAX):
        window.on_sent(1.0)
    assert window.pause_seconds(1.0) > 0
