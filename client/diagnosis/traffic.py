"""What nodes have acknowledged between two answers, from the counters that they keep since their start."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from quorumlog.proto import client_pb2 as pb


@dataclass(frozen=True, slots=True)
class Traffic:
    """`batches` counts those that were acknowledged, by the seconds that they have taken at most."""

    records_per_second: float
    bytes_per_second: float
    batches: Mapping[float, int]

    def latency_seconds(self, share: float) -> float | None:
        """Return the least bound that this share of the batches has kept; None where there were none."""
        missing = share * sum(self.batches.values())
        for bound, count in sorted(self.batches.items()):
            missing -= count
            if count and missing <= 0:
                return bound
        return None


def traffic_between(earlier: pb.StatusResponse, later: pb.StatusResponse) -> Traffic | None:
    """Return that of one node, by its own clock; None where it does not count, or no time has passed."""
    if (
        later.storage.uptime_seconds < earlier.storage.uptime_seconds
        or later.produced.records < earlier.produced.records
    ):
        earlier = pb.StatusResponse()  # it has started again, and counts from nothing
    seconds = later.storage.uptime_seconds - earlier.storage.uptime_seconds
    if seconds <= 0 or not later.HasField("produced"):
        return None
    return Traffic(
        (later.produced.records - earlier.produced.records) / seconds,
        max(0, later.produced.size_bytes - earlier.produced.size_bytes) / seconds,
        _batches(later.produced) - _batches(earlier.produced),
    )


def _batches(produced: pb.ProducedStatus) -> Counter[float]:
    return Counter({bucket.seconds_max: bucket.batches for bucket in produced.latencies})


def traffic_of_all(parts: Sequence[Traffic]) -> Traffic | None:
    """Return that of several nodes together; None of none."""
    if not parts:
        return None
    return Traffic(
        sum(part.records_per_second for part in parts),
        sum(part.bytes_per_second for part in parts),
        sum((Counter(part.batches) for part in parts), Counter()),
    )
