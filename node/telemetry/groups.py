"""Consumer group metrics: members and rebalances, reported by the coordinator, and lag.

Lag needs the committed offset and the partition's end, and nodes do not ask each other for metrics. So the first live
node with a replica of both reports it, and the sum over all nodes counts each partition once.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from quorumlog.node.broker.broker import Broker
from quorumlog.node.groups.group import Group
from quorumlog.node.groups.state import GroupsState
from quorumlog.node.groups.topics import TopicPartition
from quorumlog.node.metadata.topics import GROUPS_TOPIC, Partition
from quorumlog.node.replica.machine import CommandMachine
from quorumlog.node.replica.replica import Replica
from quorumlog.node.telemetry.ages import AppendTimes
from quorumlog.node.telemetry.metrics import Labels, Metric, Names, Sample
from quorumlog.node.telemetry.pacing import paced


class _Hosted(NamedTuple):
    """A consumer group stored on this node, with the partition of `__groups` that holds it."""

    group: Group
    home: Partition
    coordinated_here: bool


class _Behind(NamedTuple):
    """A partition on which a consumer group lags."""

    committed_at_ms: int
    replica: Replica
    offset: int
    labels: Labels


async def survey_groups(broker: Broker, times: AppendTimes, sample: Sample) -> None:
    """Add the metrics of the consumer groups stored on this node."""
    groups, subscriptions = Names(), Names()
    behind: list[_Behind] = []
    async for group, home, coordinated_here in paced(_hosted(broker)):
        if coordinated_here:
            sample.add(Metric.MEMBERS, group.size, *groups.labels(group.name))
            sample.add(Metric.REBALANCES, group.group_epoch, *groups.labels(group.name))
        async for consumed in paced(group.offsets):
            committed, found = group.offsets.get(consumed), _find(broker, consumed)
            if committed is None or committed.offset < 0 or found is None:
                continue
            topic, partition = found
            teller = _teller(broker, home, partition)
            replica = broker.multi.replicas.get(partition.group_id)
            if teller is None and coordinated_here:
                sample.add(Metric.LAG_UNKNOWN, 1, *groups.labels(group.name))
            elif teller == broker.node_id and replica is not None:
                labels = subscriptions.labels(group.name, topic)
                offset = max(committed.offset, replica.log_start_offset)
                sample.add(Metric.LAG_RECORDS, max(0, replica.readable_end - offset), *labels)
                if offset < replica.readable_end:
                    behind.append(_Behind(committed.committed_at_ms, replica, offset, labels))
                else:
                    sample.raise_to(Metric.LAG_SECONDS, 0, *labels)
    await _survey_ages(broker, behind, times, sample)


async def _survey_ages(broker: Broker, behind: list[_Behind], times: AppendTimes, sample: Sample) -> None:
    times.begin()
    # Disk reads are limited, so start with the oldest commits.
    behind.sort(key=lambda one: one.committed_at_ms)
    places = [
        (times.want(one.replica, one.offset), one.labels) async for one in paced(behind) if _is_there(broker, one)
    ]
    times_ms, now_ms = await times.find(), broker.clock.wall_ms()
    async for place, labels in paced(places):
        if place in times_ms:
            sample.raise_to(Metric.LAG_SECONDS, (now_ms - times_ms[place]) / 1000, *labels)


def _is_there(broker: Broker, behind: _Behind) -> bool:
    """Recheck that the replica and offset exist after yielding, because an unexpected read error stops the node."""
    replica = behind.replica
    return broker.multi.replicas.get(replica.group_id) is replica and replica.log_start_offset <= behind.offset


def _hosted(broker: Broker) -> Iterator[_Hosted]:
    topic = broker.catalogue.topic(GROUPS_TOPIC)
    for home in topic.partitions if topic is not None else ():
        replica = broker.multi.replicas.get(home.group_id)
        if replica is not None:
            assert isinstance(replica.machine, CommandMachine)
            state = replica.machine.state_machine
            assert isinstance(state, GroupsState)
            yield from (_Hosted(group, home, replica.leads) for group in state.groups.values())


def _find(broker: Broker, consumed: TopicPartition) -> tuple[str, Partition] | None:
    topic = broker.catalogue.topic_by_id(consumed.topic_id)
    if topic is None or consumed.partition >= len(topic.partitions):  # this node may not know added partitions yet
        return None
    return topic.name, topic.partitions[consumed.partition]


def _teller(broker: Broker, home: Partition, partition: Partition) -> int | None:
    both = (node_id for node_id in partition.replicas if node_id in home.replicas)
    return next((node_id for node_id in both if node_id == broker.node_id or broker.liveness.is_alive(node_id)), None)
