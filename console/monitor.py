"""One user's view of the cluster, sampled as `top` does, and only while somebody asks for it."""

import asyncio
import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from quorumlog.aio.activity.types import ConnectionInfo
from quorumlog.aio.admin import LEADERS_SECONDS
from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.managing.groups import UNKNOWN_GROUPS, list_groups
from quorumlog.common.text import first_few
from quorumlog.console.arguments import Json
from quorumlog.console.figures.queue_rates import CHART_SECONDS
from quorumlog.console.figures.unknown import LastAnswers
from quorumlog.descriptions import GroupSummary
from quorumlog.errors import NotAuthorized
from quorumlog.tools.diagnosis.backlogs import stuck_finding
from quorumlog.tools.diagnosis.causes import Diagnosis
from quorumlog.tools.diagnosis.examine import examine_with
from quorumlog.tools.diagnosis.history import History
from quorumlog.tools.diagnosis.sample import Sample, sample_of
from quorumlog.tools.diagnosis.view import View
from quorumlog.util.clock import monotonic, wall_ms

INTERVAL_SECONDS: Final = 1.5
SECONDS_PER_REPLICA: Final = 0.005
"""A node's status costs it time for each replica, so large nodes are asked less often."""
WAIT_SECONDS: Final = 0.6
"""A silent node delays a sample for seconds. After this long, the previous sample is shown instead."""
STALE_SECONDS: Final = 30.0


@dataclass(frozen=True, slots=True)
class MonitorSnapshot:
    """A sample, and what `top` and `doctor` make of it."""

    sample: Sample
    view: View
    diagnoses: list[Diagnosis]
    seconds_until_judged: float
    """See `History`. Above 0, `diagnoses` lack those about consumers and replicas that do not keep up."""

    @property
    def age_seconds(self) -> float:
        """How long ago the nodes were asked."""
        return monotonic() - self.sample.at

    @property
    def silent_nodes(self) -> list[int]:
        """The members that have not answered."""
        answered = {row.node_id for row in self.view.nodes if row.replicas is not None}
        return sorted({row.node_id for row in self.view.nodes if row.node_id is not None} - answered)


class Monitor:
    """All pages of a user share its samples. `points` are for the charts."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.answers = LastAnswers()
        self._history = History()
        self._latest: MonitorSnapshot | None = None
        self._denied: NotAuthorized | None = None
        self._due = -math.inf
        self._sampling: asyncio.Task[None] | None = None
        self.points: deque[dict[str, float | None]] = deque(maxlen=int(CHART_SECONDS / INTERVAL_SECONDS))

    def permit(self, refusal: NotAuthorized | None) -> None:
        """Say why the user may not describe the cluster. Asking the nodes would put refusals into the audit log."""
        self._denied = refusal
        if refusal is not None:
            self._latest = None
            self.points.clear()
            self.invalidate()

    def invalidate(self) -> None:
        """The user has changed something, and expects to see it."""
        self._due = -math.inf

    async def snapshot(self, wait_seconds: float | None = WAIT_SECONDS) -> MonitorSnapshot:
        """Return a recent snapshot. Raises NotAuthorized."""
        if self._denied is None and self._sampling is None and monotonic() >= self._due:
            if self._latest is not None and monotonic() - self._latest.sample.at > STALE_SECONDS:
                self._latest = None
                self._history.restart()
            self._sampling = asyncio.create_task(self._sample())
        if (sampling := self._sampling) is not None:
            await asyncio.wait([sampling], timeout=None if self._latest is None else wait_seconds)
            if sampling.done():
                sampling.result()
        if self._denied is not None:
            raise self._denied.with_traceback(None)
        assert self._latest is not None
        return self._latest

    async def judged_snapshot(self) -> MonitorSnapshot:
        """Return a snapshot with all of `doctor`'s findings, which may take a second sample some seconds later."""
        snapshot = await self.snapshot()
        if seconds := snapshot.seconds_until_judged:
            await asyncio.sleep(seconds)
            self.invalidate()
            snapshot = await self.snapshot(wait_seconds=None)
        return snapshot

    def unknown_lags(self, snapshot: MonitorSnapshot, names: Iterable[str]) -> list[Json]:
        """Say which of these groups have an unknown lag."""
        groups = snapshot.sample.groups
        missing = [name for name in names if groups[name].leaderless]
        places = sorted({str(place) for name in missing for place in groups[name].leaderless})
        reason = f"no leader answers for {first_few(places)}"
        return self.answers.unknown("lag", missing, f"the lag of {first_few(missing)}", reason)

    async def stuck_findings(self, groups: Iterable[str]) -> dict[str, Diagnosis]:
        """Return `doctor`'s finding for those of these groups that are stuck, if the user may describe the cluster."""
        try:
            diagnoses = (await self.snapshot()).diagnoses
        except NotAuthorized:
            return {}
        return {name: found for name in groups if (found := stuck_finding(diagnoses, name))}

    def unknown_groups(self, snapshot: MonitorSnapshot) -> list[Json]:
        """Say whether groups may be missing."""
        missing = [] if snapshot.view.has_all_groups else ["all"]
        return self.answers.unknown("groups", missing, **UNKNOWN_GROUPS)

    async def list_groups(self) -> tuple[list[GroupSummary], list[Json]]:
        """Return the groups of a user who may not have a snapshot, and whether some may be missing."""
        groups, failure = await list_groups(self._cluster, Deadline(LEADERS_SECONDS))
        self.answers.note("groups", [] if failure else ["all"], ["all"], monotonic())
        return groups, self.answers.unknown("groups", ["all"] if failure else [], **UNKNOWN_GROUPS)

    def _note_answers(self, snapshot: MonitorSnapshot) -> None:
        sample = snapshot.sample
        answers = self.answers
        answers.note(
            "node", (one.node_id for one in sample.examination.answers.values()), snapshot.silent_nodes, sample.at
        )
        answers.note(
            "lag", (name for name, group in sample.groups.items() if not group.leaderless), sample.groups, sample.at
        )
        answers.note("groups", ["all"] if snapshot.view.has_all_groups else [], ["all"], sample.at)

    async def view(self) -> View | None:
        """Return the view, or None for a user who may not describe the cluster."""
        try:
            return (await self.snapshot()).view
        except NotAuthorized:
            return None

    async def _sample(self) -> None:
        at = monotonic()
        time_ms = wall_ms()
        try:
            found = await examine_with(self._cluster, self._cluster.bootstrap, groups=True)
        except NotAuthorized as error:  # the permission was taken away since `permit`
            self._denied = error
            return
        finally:
            self._sampling = None
        replicas = max((len(answer.replicas) for answer in found.answers.values()), default=0)
        self._due = at + min(STALE_SECONDS / 2, max(INTERVAL_SECONDS, replicas * SECONDS_PER_REPLICA))
        sample = sample_of(found, at)
        view, diagnoses = self._history.add(sample)
        self._latest = MonitorSnapshot(sample, view, diagnoses, self._history.seconds_until_judged)
        self._note_answers(self._latest)
        self.points.append({"time_ms": time_ms, **_point(self._latest.view)})
        while (self.points[0]["time_ms"] or 0) < time_ms - 1000 * CHART_SECONDS:
            self.points.popleft()


class ConnectionRates:
    """Turns the byte counters in successive lists of connections into rates."""

    def __init__(self) -> None:
        self._at = -math.inf
        self._counters: dict[str, tuple[int, int]] = {}
        self._rates: dict[str, tuple[float, float]] = {}

    def rates(self, connections: list[ConnectionInfo], now: float) -> dict[str, tuple[float | None, float | None]]:
        """Return the bytes received and sent per second, by id; None for a connection that is new."""
        if (seconds := now - self._at) >= INTERVAL_SECONDS:
            counters = {one.id: (one.received_bytes, one.sent_bytes) for one in connections}
            self._rates = {
                key: (max(0, new[0] - old[0]) / seconds, max(0, new[1] - old[1]) / seconds)
                for key, new in counters.items()
                if (old := self._counters.get(key)) and seconds <= CHART_SECONDS
            }
            self._at = now
            self._counters = counters
        return {one.id: self._rates.get(one.id, (None, None)) for one in connections}


def _point(view: View) -> dict[str, float | None]:
    traffic = view.traffic

    def latency(share: float) -> float | None:
        seconds = traffic.latency_seconds(share) if traffic else None
        if traffic and seconds == math.inf:  # JSON has no infinity
            return max((bound for bound in traffic.batches if bound < math.inf), default=None)
        return seconds

    return {
        "records_per_second": traffic.records_per_second if traffic else None,
        "bytes_per_second": traffic.bytes_per_second if traffic else None,
        "latency_p50_seconds": latency(0.5),
        "latency_p99_seconds": latency(0.99),
        "lag": view.lag,
    }
