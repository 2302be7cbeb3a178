"""Records each second what the nodes report of the user's application: records written, lags and leaders.

The run's own workloads record each operation, but a user's application does not. The report uses these samples instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter
from pathlib import Path
from typing import Self

from quorumlog.aio.cluster import Cluster
from quorumlog.chaos.cluster.supervisor import place_of
from quorumlog.chaos.faults.fault import Scene
from quorumlog.chaos.history.writer import Recorder
from quorumlog.diagnosis.consumers import ask_coordinator
from quorumlog.diagnosis.examine import Examination
from quorumlog.diagnosis.queues import stats_by_queue
from quorumlog.diagnosis.sample import Sample, sample_of
from quorumlog.proto.names import is_internal
from quorumlog.util.clock import monotonic

PERIOD_SECONDS = 1.0


class Sampler:
    """An async context manager that samples topics, consumer groups and queues in the background.

    It asks the nodes directly, so faults of the clients' connections do not affect it.
    """

    def __init__(self, scene: Scene, folder: Path) -> None:
        self._scene = scene
        self._recorder = Recorder(folder, "samples")
        addresses = [node.client_address for node in scene.supervisor.nodes]
        self._cluster = Cluster(addresses, client_id="chaos", rng=random.Random(0))
        self.ours: set[str] = set()
        """The topics of the run's own workloads: those that existed before sampling began. They are not sampled."""
        self.leaders: set[int] = set()
        """The nodes that led a partition with records of the application, at the last sample."""
        self._ends: dict[tuple[str, int], int] = {}
        """The highest offset seen, by topic and Raft group. A node that has just started may report a lower one."""
        self._offsets: dict[str, int] = {}
        """The sum of the committed offsets, for each of the application's consumer groups that has had a member."""
        self._sampled_at = 0.0
        """When the last sample was taken, in seconds of the monotonic clock."""
        self._committed_after = 0.0
        """A lower bound for the time of any group's latest commit: the time of the last sample that did not show it."""
        self._stopping = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        statuses = await self._scene.sight.statuses()
        topics = {replica.topic for status in statuses.values() for replica in status.replicas}
        self.ours = {topic for topic in topics if not is_internal(topic)}
        self._task = asyncio.create_task(self._run())
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._task is not None
        self._stopping.set()
        try:
            await self._task
        finally:
            self._recorder.close()
            await self._cluster.close()

    def groups_stand_still(self, since: float) -> bool:
        """Whether the application has consumer groups, and none is known to have committed since then."""
        return bool(self._offsets) and self._committed_after < since

    async def _run(self) -> None:
        while True:
            is_last = self._stopping.is_set()
            sample = await self._take()
            self._record(sample)
            self._note_commits(sample)
            if is_last:
                return
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), sample.at + PERIOD_SECONDS - monotonic())

    async def _take(self) -> Sample:
        """Ask all nodes at once for their status, and for the consumer groups that each coordinates."""
        at = monotonic()
        found = Examination()

        async def ask(number: int, address: str) -> None:
            if (status := await self._scene.sight.status(number, PERIOD_SECONDS)) is not None:
                found.answers[address] = status
                await ask_coordinator(self._cluster, address, found.coordinated)

        await asyncio.gather(*(ask(node.number, node.client_address) for node in self._scene.supervisor.nodes))
        return sample_of(found, at)

    def _is_user_topic(self, topic: str) -> bool:
        return topic not in self.ours and not is_internal(topic)

    def _record(self, sample: Sample) -> None:
        """Update `leaders`, and write the sample to the run's history. `silent` lists nodes that did not answer."""
        leader_by_partition = {}
        self.leaders = set()
        for group_id, partition in sample.partitions.items():
            log = partition.latest
            if self._is_user_topic(log.topic):
                self._ends[log.topic, group_id] = max(self._ends.get((log.topic, group_id), 0), log.high_watermark)
                if partition.leader is not None:
                    leader_by_partition[f"{log.topic}/{log.partition}"] = partition.leader
                    if self._ends[log.topic, group_id]:
                        self.leaders.add(place_of(partition.leader))  # from the node's id to its number in the run
        written = Counter[str]()
        for (topic, _), end in self._ends.items():
            written[topic] += end
        silent = [one.number for one in self._scene.supervisor.nodes if one.client_address not in sample.found.answers]
        self._recorder.tell(
            "sample",
            at=int(sample.at * 1e9),
            written=written,
            lags=self._lags(sample),
            leaders=leader_by_partition,
            silent=silent,
        )

    def _note_commits(self, sample: Sample) -> None:
        """Notice whether one of the application's consumer groups has committed since the previous sample."""
        for name, group in sample.groups.items():
            if group.members and any(self._is_user_topic(place.topic) for place in group.lags):
                offsets = sum(group.offsets.values())
                if offsets > self._offsets.get(name, 0):
                    self._committed_after = self._sampled_at
                self._offsets[name] = offsets
        self._sampled_at = sample.at

    def _lags(self, sample: Sample) -> dict[str, int]:
        """Return the waiting messages by consumer group and queue.

        A queue is left out if one of its partitions has no leader to report it, because its lag would seem too low.
        """
        lags = {
            f"group {name}": group.lag
            for name, group in sample.groups.items()
            if any(self._is_user_topic(place.topic) for place in group.lags)
        }
        partitions = Counter(one.latest.topic for one in sample.partitions.values())
        for name, stats in stats_by_queue(sample.found.answers.values()).items():
            if self._is_user_topic(name) and len(stats) >= partitions[name]:
                shown_name = stats[0].own_name or name  # only an AMQP queue has an `own_name`
                lags[f"queue {shown_name}"] = sum(one.ready + one.leased for one in stats)
        return lags
