"""Gives the leader of `__cluster` the disk figures that it needs to plan and report moves of replicas.

In a *survey*, it asks all nodes for their free space and the sizes of their replicas. It makes one before it decides a
requested move, and repeats them while partitions are moving. Otherwise nothing is sent.
"""

from collections import deque
from collections.abc import Callable
from math import inf, isfinite
from typing import Final, NamedTuple, override

from quorumlog.node.broker.core.cluster.copy_progress import CopyProgress, copy_progress
from quorumlog.node.broker.core.cluster.metadata_group import MetadataGroup
from quorumlog.node.broker.core.cluster.node_health import NodeHealth
from quorumlog.node.broker.core.peers.mailbox import Mailbox
from quorumlog.node.broker.core.resources.gate import ProduceGate
from quorumlog.node.broker.core.service import Service
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.metadata.placing.copy_space import NO_SURVEY, SpaceSurvey
from quorumlog.node.metadata.placing.reassigning import moving
from quorumlog.node.replica.multi_raft import MultiRaft
from quorumlog.node.util.tasks import Callback, TaskRunner
from quorumlog.proto.peer_pb2 import Forwarded, SpaceReport

CHECK_SECONDS: Final = 0.25
"""How often the leader looks whether any partition is moving."""
INTERVAL_SECONDS: Final = 1.0
"""The least time between two repeated surveys."""
INTERVAL_PER_GROUP_SECONDS: Final = 0.001
"""Added to that time for each Raft group, because a survey of a large cluster costs more."""
REUSE_PER_GROUP_SECONDS: Final = 0.0001
"""`refresh` reuses a survey that is younger than this times the number of Raft groups. Kafka's tools send one request
for each partition, and each would otherwise cause a survey.
"""
ANSWER_SECONDS: Final = 2.0
"""A node that takes longer to answer is judged by its previous report, if any."""
RATE_SECONDS: Final = 60.0
"""The rate of copying is measured over this period, to estimate the time left."""


class _ProgressSample(NamedTuple):
    """How much was left to copy at a time, in seconds of the monotonic clock."""

    at: float
    left_bytes: int


class _ProgressInputs(NamedTuple):
    """All that `copy_progress` depends on."""

    applied: int
    """The applied index of `__cluster`."""
    survey: SpaceSurvey
    full: set[int]
    """The nodes whose disks are full."""
    low: set[int]
    """The nodes with too little free space to be given a large replica."""


class SpaceSurveys(Service):
    """Answers the surveys of other nodes, and makes them while this node leads `__cluster`.

    `cluster.takes_requests` is true while it leads and its metadata is up to date. `gate` knows its free disk space.
    `health.silent()` are the nodes that it has not heard from lately. No survey waits for those.
    """

    def __init__(
        self,
        node_id: int,
        catalogue: Catalogue,
        cluster: MetadataGroup,
        health: NodeHealth,
        multi: MultiRaft,
        gate: ProduceGate,
        mailbox: Mailbox,
        tasks: TaskRunner,
    ) -> None:
        self.latest = NO_SURVEY
        """The result of the last survey."""
        self._node_id = node_id
        self._catalogue = catalogue
        self._cluster = cluster
        self._health = health
        self._multi = multi
        self._gate = gate
        self._mailbox = mailbox
        self._tasks = tasks
        self._clock = tasks.clock
        self._serial = 0
        """The number of the last survey that this node began."""
        self._reports: dict[int, SpaceReport] = {}
        """Each node's last answer."""
        self._unanswered: set[int] = set()
        """The nodes that the running survey waits for. Empty if none is running."""
        self._waiting: list[Callable[[None], None]] = []
        """The callers of `refresh` that wait for the running survey."""
        self._began_at = 0.0
        """When the last survey began, in seconds of the monotonic clock, like the other times."""
        self._ended_at = -inf
        """When `latest` was completed."""
        self._next_check = 0.0
        """When `tick` next looks whether partitions are moving."""
        self._samples: deque[_ProgressSample] = deque()
        """The bytes left to copy at the surveys of the last RATE_SECONDS and the one before, oldest first."""
        self._progress: CopyProgress | None = None
        """The last result of `progress`, which visits every partition and is needed by each status call."""
        self._progress_inputs: _ProgressInputs | None = None
        """What `_progress` was computed from. It is reused until one of these changes."""
        mailbox.receive_forwarded(self._on_query, "space_query")
        mailbox.receive_forwarded(self._on_report, "space_report")

    @property
    def is_current(self) -> bool:
        """Whether `latest` is recent enough to plan with."""
        age_seconds = self._clock.now() - self._ended_at
        return age_seconds < 2 * self._interval + ANSWER_SECONDS  # allows for a survey that is late and slow

    @property
    def _interval(self) -> float:
        group_count = len(self.latest.sizes)
        return INTERVAL_SECONDS + group_count * INTERVAL_PER_GROUP_SECONDS

    async def refresh(self) -> None:
        """Wait for a new survey. Returns at once if one has just ended, or this node may make none."""
        has_just_ended = self._clock.now() - self._ended_at < len(self.latest.sizes) * REUSE_PER_GROUP_SECONDS
        if self._cluster.takes_requests and not has_just_ended:
            await Callback[None](self._await_survey)

    def progress(self) -> CopyProgress | None:
        """What is left to copy. None unless this node leads `__cluster` and has a recent survey."""
        if not (self._cluster.takes_requests and self.is_current):
            return None
        replica = self._cluster.replica
        assert replica is not None
        inputs = _ProgressInputs(replica.applied, self.latest, self._health.full(), self._health.low())
        if inputs != self._progress_inputs:
            self._progress = copy_progress(self._catalogue, inputs.survey, inputs.full, inputs.low)
            self._progress_inputs = inputs
        return self._progress

    def seconds_left(self) -> float | None:
        """The time that all copies still need at their recent rate. None without progress, or if one lacks space."""
        if not self._samples or not self.is_current:
            return None
        first = self._samples[0]
        last = self._samples[-1]
        copied_bytes = first.left_bytes - last.left_bytes
        return last.left_bytes * (last.at - first.at) / copied_bytes if copied_bytes > 0 else None

    @override
    def tick(self, now: float) -> None:
        """End a survey that has waited long enough, and begin one if partitions are moving."""
        if self._unanswered:
            self._unanswered -= self._health.silent()
            if not self._unanswered or now - self._began_at >= ANSWER_SECONDS:
                self._end()
        elif now >= self._next_check and self._cluster.takes_requests:
            self._next_check = now + CHECK_SECONDS
            if any(moving(self._catalogue)):
                self._begin()

    def _await_survey(self, done: Callable[[None], None]) -> None:
        self._waiting.append(done)
        if not self._unanswered:
            self._begin()

    def _begin(self) -> None:
        self._serial += 1
        self._began_at = self._clock.now()
        self._unanswered = {self._node_id, *(self._catalogue.nodes.keys() - self._health.silent())}
        for node_id in sorted(self._unanswered):
            self._mailbox.forward(node_id, Forwarded(space_query=self._serial))

    def _on_query(self, sender: int, query: Forwarded) -> None:
        # With less free space than `floor_bytes`, no new replica is built on this node.
        report = SpaceReport(serial=query.space_query, floor_bytes=self._gate.copy_floor_bytes)
        if isfinite(self._gate.disk_free_bytes):
            report.free_bytes = int(self._gate.disk_free_bytes)
        for group_id, replica in self._multi.replicas.items():
            report.replica_bytes[group_id] = max(replica.log.size_bytes, 0)  # after damage, the size is an estimate
        self._mailbox.forward(sender, Forwarded(space_report=report))

    def _on_report(self, sender: int, answer: Forwarded) -> None:
        self._reports[sender] = answer.space_report
        if answer.space_report.serial == self._serial and sender in self._unanswered:
            self._unanswered.remove(sender)
            if not self._unanswered:
                self._end()

    def _end(self) -> None:
        """End the running survey with the reports that have come, wake its waiters, and sample the bytes left."""
        now = self._clock.now()
        if not self.is_current:  # the surveys have paused, so the samples are of earlier moves
            self._samples.clear()
        live = self._catalogue.nodes.keys() - self._health.silent()
        self._reports = {node_id: report for node_id, report in self._reports.items() if node_id in live}
        self._unanswered = set()
        self.latest = SpaceSurvey.of(self._reports)
        self._ended_at = now
        self._next_check = now + self._interval
        waiting, self._waiting = self._waiting, []
        for done in waiting:
            done(None)
        progress = self.progress()
        if progress is None or any(copy.lacks_space for copy in progress.copies.values()):
            self._samples.clear()
        else:
            self._add_sample(_ProgressSample(now, progress.left_bytes))

    def _add_sample(self, sample: _ProgressSample) -> None:
        if self._samples and sample.left_bytes > self._samples[0].left_bytes:  # more moves were added
            self._samples.clear()
        self._samples.append(sample)
        # Keep one sample from before the period, so that the rate covers all of it.
        while len(self._samples) > 1 and sample.at - self._samples[1].at > RATE_SECONDS:
            self._samples.popleft()
