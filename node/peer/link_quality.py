"""Measures the delay and packet loss of the streams to a peer, for `doctor`. Nothing else depends on it."""

from collections import deque
from collections.abc import Callable, Iterator
from statistics import median_low
from typing import Final, NamedTuple

from quorumlog.common.findings import finding
from quorumlog.proto import client_pb2 as pb

SAMPLE_SECONDS: Final = 1.0
RECENT_SECONDS: Final = 30
SAMPLES_MIN: Final = 3
DISTANT_MS: Final = 50
SLOW_MS: Final = 150
QUEUED_MS: Final = 100
QUEUED_SECONDS_MIN: Final = 5.0
QUEUED_MS_PER_LAG_MS: Final = 20
READ_BYTES_PER_ITERATION: Final = 128 << 10
"""A busy receiver takes many event-loop iterations to read what has arrived, which is not the link's fault."""
LOST_SHARE: Final = 0.01
LOST_SEGMENTS_MIN: Final = 5


class LinkSample(NamedTuple):
    """The time from a frame to its receipt, and the stream's totals by then."""

    at: float
    delay_ms: float
    read_bytes: int
    segments: int
    lost_segments: int


class StreamMeter:
    """Times one stream's receipts. `segments` returns how many TCP segments were sent, and how many of them lost."""

    def __init__(self, segments: Callable[[], tuple[int, int]] = lambda: (0, 0)) -> None:
        self._segments = segments
        self._unread: deque[tuple[float, int]] = deque()
        self._read_bytes = 0
        self._samples = deque[LinkSample](maxlen=RECENT_SECONDS)

    def on_sent(self, size_bytes: int, now: float) -> None:
        self._unread.append((now, size_bytes))

    def on_receipt(self, frames: int, now: float) -> None:
        """The peer sent the receipt when it read the last of these frames."""
        read = [self._unread.popleft() for _ in range(min(frames, len(self._unread)))]
        self._read_bytes += sum([size_bytes for _, size_bytes in read])
        if read and (not self._samples or now >= self._samples[-1].at + SAMPLE_SECONDS):
            self._samples.append(LinkSample(now, 1000 * (now - read[-1][0]), self._read_bytes, *self._segments()))

    def recent(self, now: float) -> list[LinkSample]:
        """The oldest first; none if they are too few to judge by, or the stream has become idle."""
        samples = [one for one in self._samples if now < one.at + RECENT_SECONDS]
        if len(samples) < SAMPLES_MIN:
            return []
        expected_by = 2 * samples[-1].at - samples[-SAMPLES_MIN].at + SAMPLE_SECONDS
        return samples if now < expected_by else []


def quality_findings(
    node_id: int, peer: int, control: list[LinkSample], bulk: list[LinkSample], lag_ms: int
) -> Iterator[pb.Finding]:
    """Judge the link from this node to `peer`. `lag_ms` is the sum of both nodes' event-loop lags."""
    ends = (node_id, peer)
    link = f"the network link from node {node_id} to node {peer}"
    round_trip_ms = min((one.delay_ms for one in control[-SAMPLES_MIN:]), default=0)
    if round_trip_ms > DISTANT_MS + 4 * lag_ms:
        yield finding(
            pb.WARNING if round_trip_ms > SLOW_MS else pb.INFO,
            "LINK_SLOW",
            ends,
            f"{link} is slow: a round trip takes {round_trip_ms:.0f} ms",
            "check the network, unless the distance explains it; keep a majority of the replicas near their leader",
        )
    if (latest := bulk[-2 * SAMPLES_MIN :]) and latest[-1].at - latest[0].at >= QUEUED_SECONDS_MIN:
        queued_ms = median_low(one.delay_ms for one in latest) - round_trip_ms
        rate = (latest[-1].read_bytes - latest[0].read_bytes) / (latest[-1].at - latest[0].at)
        could_read_more = rate * max(lag_ms, 1) / 1000 < READ_BYTES_PER_ITERATION
        if could_read_more and queued_ms > QUEUED_MS + QUEUED_MS_PER_LAG_MS * lag_ms:
            yield finding(
                pb.WARNING,
                "LINK_SATURATED",
                ends,
                f"{link} is too slow for its load: records wait {queued_ms:.0f} ms at {rate / 1e6:.2f} MB/s",
                "none while replicas move or catch up; otherwise add bandwidth, or compress records",
            )
    for samples in filter(None, (bulk, control)):
        sent = samples[-1].segments - samples[0].segments
        lost = samples[-1].lost_segments - samples[0].lost_segments
        if sent >= lost >= max(LOST_SEGMENTS_MIN, LOST_SHARE * sent):
            message = f"{link} has {lost / sent:.0%} packet loss"
            yield finding(pb.WARNING, "LINK_LOSSY", ends, message, "check the network between them (mtr, ip -s link)")
            break
