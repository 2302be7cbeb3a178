"""Consumer group metrics: members and rebalances, reported by the coordinator, and lag.

To compute lag, a node needs both the committed offset and the partition's end offset, and nodes do not ask each other
for metrics. So the node needs replicas of two partitions: the consumed one, and the `__groups` partition that stores
the group. Only the first live node that has both reports the lag, so a sum over all nodes counts each partition once.

Groups without members matter too: their consumers may have crashed, or may commit without joining. But programs with a
random group id leave thousands of such groups behind, so only the most recently used ones are reported.
"""

from collections import defaultdict
from collections.abc import Iterator
from itertools import chain, islice, zip_longest
from typing import NamedTuple

from quorumlog.common.findings.archives import is_archive_group, only_archived, reported_offsets
from quorumlog.node.broker.broker import Broker
from quorumlog.node.groups.group import CommittedOffset, Group
from quorumlog.node.groups.index import GroupIndex
from quorumlog.node.groups.missed import describe_missed
from quorumlog.node.groups.starts import valid_starts
from quorumlog.node.groups.state import GroupsState
from quorumlog.node.groups.topics import TopicPartition
from quorumlog.node.metadata.topics import GROUPS_TOPIC, Partition
from quorumlog.node.replica.machine import CommandMachine
from quorumlog.node.replica.replica import Replica
from quorumlog.node.telemetry.ages import AppendTimes
from quorumlog.node.telemetry.metrics import Labels, Metric, Sample
from quorumlog.node.telemetry.names import Names
from quorumlog.node.telemetry.pacing import paced


class _Home(NamedTuple):
    """A partition of `__groups` that is stored on this node."""

    groups: GroupIndex
    partition: Partition
    led_here: bool

    def latest_empty(self) -> Iterator[tuple[Group, _Home]]:
        return ((group, self) for group in reversed(self.groups.empty.values()))


class _Behind(NamedTuple):
    """A partition on which a consumer group lags."""

    priority: tuple[bool, int]
    """Measuring lag in seconds may take a disk read, and each sample allows only a few. This key decides who gets
    them: groups with members go before empty groups, and then the oldest commit goes first.
    """
    replica: Replica
    offset: int
    labels: Labels


class GroupSurvey:
    """Collects consumer group metrics. Only `metrics_names_max` groups are labelled by name, and a group keeps its
    label while it has members.
    """

    def __init__(self, broker: Broker, times: AppendTimes) -> None:
        self._broker = broker
        self._times = times
        self._config = broker.context.config
        self._groups = Names(self._config.metrics_names_max)
        self._subscriptions = Names(self._config.metrics_names_max)

    async def add_to(self, sample: Sample) -> None:
        """Add the metrics of the consumer groups stored on this node."""
        homes = list(_homes(self._broker))
        in_use = {name: (group, home) for home in homes for name, group in home.groups.in_use.items()}
        self._groups.keep_only(in_use.get)
        self._subscriptions.keep_only(lambda group, topic: group in in_use and topic in self._broker.catalogue.topics)
        # Groups are hashed evenly over the `__groups` partitions, so interleaving each partition's most recently used
        # groups approximates the overall order.
        latest = filter(None, chain.from_iterable(zip_longest(*(home.latest_empty() for home in homes))))
        empty = list(islice(latest, self._config.metrics_empty_groups_max))
        coordinated = sum(len(home.groups.empty) for home in homes if home.led_here)
        sample.add(Metric.UNREPORTED_GROUPS, coordinated - sum(home.led_here for _, home in empty))
        archives = [group for home in homes for group in home.groups.archives.values()]
        behind: list[_Behind] = []
        async for group, home in paced([*in_use.values(), *empty]):
            if home.led_here:
                sample.add(Metric.MEMBERS, group.size, *self._groups.labels(group.name))
                sample.add(Metric.REBALANCES, group.group_epoch, *self._groups.labels(group.name))
                self._add_missed(group, sample)
            behind += await self._add_lag(group, home, archives, sample)
        await self._add_ages(behind, sample)

    def _add_missed(self, group: Group, sample: Sample) -> None:
        for missed in describe_missed(group, self._broker.parts.groups.topics, self._broker.clock.wall_ms()):
            if missed.is_recent:
                sample.add(Metric.MISSED_RECORDS, missed.records, *self._groups.labels(group.name))

    async def _add_lag(self, group: Group, home: _Home, archives: list[Group], sample: Sample) -> list[_Behind]:
        broker = self._broker
        behind = []
        starts = {
            place: CommittedOffset(start, leader_epoch=None, metadata="", committed_at_ms=0)
            for place, start in valid_starts(group, broker.parts.groups.topics)
            if group.position(place) is not None
        }
        async for consumed, committed in paced((group.offsets | starts).items()):
            topic = broker.catalogue.topic_by_id(consumed.topic_id)
            # A recently added partition may not be in this node's metadata yet.
            if committed.offset < 0 or topic is None or consumed.partition >= len(topic.partitions):
                continue
            partition = topic.partitions[consumed.partition]
            teller = _teller(broker, home.partition, partition)
            if teller is None and home.led_here:
                sample.add(Metric.LAG_UNKNOWN, 1, *self._groups.labels(group.name))
            elif teller == broker.node_id and (replica := broker.multi.replicas.get(partition.group_id)) is not None:
                labels = self._subscriptions.labels(group.name, topic.name)
                offset = max(committed.offset, replica.visible_start_offset)
                end = replica.readable_end
                history_start = broker.context.archive.history_start(replica)
                first_unread = offset if history_start is None else max(committed.offset, history_start)
                lag = max(0, end - first_unread)
                if history_start is None and committed.offset < offset:
                    lag += len(only_archived(_reported(archives, consumed), offset, committed.offset))
                sample.add(Metric.LAG_RECORDS, lag, *labels)
                if is_archive_group(group.name):
                    continue  # a healthy one is an hour behind; the `quorumlog.archive` gauges watch it
                if offset < end:
                    behind.append(_Behind((not group.size, committed.committed_at_ms), replica, offset, labels))
                else:
                    sample.raise_to(Metric.LAG_SECONDS, 0, *labels)
        return behind

    async def _add_ages(self, behind: list[_Behind], sample: Sample) -> None:
        waiting: dict[tuple[Replica, int], list[Labels]] = defaultdict(list)
        for one in sorted(behind, key=lambda one: one.priority):
            waiting[one.replica, one.offset].append(one.labels)
        self._times.begin()
        places = [(self._times.want(*at), waiting[at]) async for at in paced(waiting) if self._is_there(*at)]
        times_ms = await self._times.find()
        now_ms = self._broker.clock.wall_ms()
        async for place, series in paced(places):
            for labels in series if place in times_ms else ():
                sample.raise_to(Metric.LAG_SECONDS, (now_ms - times_ms[place]) / 1000, *labels)

    def _is_there(self, replica: Replica, offset: int) -> bool:
        """Whether the replica and the offset still exist after an await. Reading deleted data could stop the node."""
        return self._broker.multi.replicas.get(replica.group_id) is replica and replica.log_start_offset <= offset


def _homes(broker: Broker) -> Iterator[_Home]:
    topic = broker.catalogue.topic(GROUPS_TOPIC)
    for partition in topic.partitions if topic is not None else ():
        replica = broker.multi.replicas.get(partition.group_id)
        if replica is not None:
            assert isinstance(replica.machine, CommandMachine)
            state = replica.machine.state_machine
            assert isinstance(state, GroupsState)
            yield _Home(state.index, partition, replica.leads)


def _reported(archives: list[Group], partition: TopicPartition) -> Iterator[range]:
    """What the archivers whose groups this node stores have archived of a partition."""
    for group in archives:
        if (commit := group.offsets.get(partition)) is not None:
            yield reported_offsets(commit.metadata, commit.offset)


def _teller(broker: Broker, home: Partition, partition: Partition) -> int | None:
    for node_id in partition.replicas:
        if node_id in home.replicas and (node_id == broker.node_id or broker.liveness.is_alive(node_id)):
            return node_id
    return None
