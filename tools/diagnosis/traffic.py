"""What nodes have acknowledged between two answers, from the counters that they keep since their start."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from quorumlog.proto import client_pb2 as pb


@dataclass(frozen=True, slots=True)
class Traffic:
    """A node's traffic. `batches` is a histogram of acknowledged batches, by upper latency bound in seconds."""

    records_per_second: float
    bytes_per_second: float
    batches: Mapping[float, int]

    def latency_seconds(self, share: float) -> float | None:
        """Return the lowest latency bound that `share` of the batches met; None without batches."""
        missing = share * sum(self.batches.values())
        for bound, count in sorted(self.batches.items()):
            missing -= count
            if count and missing <= 0:
                return bound
        return None


def traffic_between(earlier: pb.StatusResponse, later: pb.StatusResponse) -> Traffic | None:
    """Return one node's traffic, timed by its own clock. None if it has no counters, or no time has passed."""
    if (
        later.storage.uptime_seconds < earlier.storage.uptime_seconds
        or later.produced.records < earlier.produced.records
    ):
        earlier = pb.StatusResponse()  # the node has restarted, which resets its counters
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
    """Add up the traffic of several nodes; None if there are none."""
    if not parts:
        return None
    return Traffic(
        sum(part.records_per_second for part in parts),
        sum(part.bytes_per_second for part in parts),
        sum((Counter(part.batches) for part in parts), Counter()),
    )
