"""Counts what the limits apply to but `__cluster` does not hold: groups, transactional ids and producers."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection
from typing import Final

from quorumlog.node.broker.core.cluster.stored_bytes import StoredBytes
from quorumlog.node.groups.state import GroupsState
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.metadata.quotas import Team
from quorumlog.node.metadata.teams import team_counts
from quorumlog.node.metadata.topics import GROUPS_TOPIC, TRANSACTIONS_TOPIC
from quorumlog.node.replica.machine import CommandMachine
from quorumlog.node.replica.multi_raft import MultiRaft
from quorumlog.node.replica.producers import TIME_STEP_MS_MAX
from quorumlog.node.replica.replica import Replica
from quorumlog.node.transactions.state import TransactionsState
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.quotas import STORED_BYTES

_LIMIT_NAMES: Final = {GROUPS_TOPIC: "groups", TRANSACTIONS_TOPIC: "transactional_ids"}


def refuse_new_key(catalogue: Catalogue, multi: MultiRaft, replica: Replica, key: str) -> pb.Error | None:
    """The error for a group or transactional id that its coordinator's replica lacks, if there are too many."""
    if key in _keys(replica):
        return None
    topic = replica.descriptor.topic
    return catalogue.quotas.refuse_count(_LIMIT_NAMES[topic], _count_keys(catalogue, multi, topic))


def refuse_new_producer(catalogue: Catalogue, replica: Replica, wall_ms: int) -> pb.Error | None:
    """The error for a producer's first batch, if the partition remembers too many."""
    assert replica.partition is not None
    if wall_ms - replica.partition.last_append_time_ms >= TIME_STEP_MS_MAX:
        return None  # producers expire only as the log grows, so refusing all would be for ever
    where = f"partition {replica.descriptor.partition} of topic {replica.descriptor.topic!r}"
    return catalogue.quotas.refuse_count("producers", replica.partition.producer_count, where=where)


def all_counts(catalogue: Catalogue, multi: MultiRaft) -> dict[str, int]:
    """By the name of the limit. `producers` is the most that a partition on this node has."""
    partitions = (replica.partition for replica in multi.replicas.values() if replica.partition is not None)
    return {
        **catalogue.counts(),
        **{name: _count_keys(catalogue, multi, topic) for topic, name in _LIMIT_NAMES.items()},
        "producers": max((partition.producer_count for partition in partitions), default=0),
    }


def all_team_counts(catalogue: Catalogue, stored: StoredBytes) -> defaultdict[Team, Counter[str]]:
    """The usage of each prefix and virtual host, by the name of the limit."""
    counts = team_counts(catalogue)
    for team in stored.limited:
        counts[team][STORED_BYTES] = stored.totals[team]
    return counts


def _count_keys(catalogue: Catalogue, multi: MultiRaft, internal_topic: str) -> int:
    """Estimate the cluster's total from the partitions on this node. Hashing spreads the keys evenly."""
    if (topic := catalogue.topic(internal_topic)) is None:
        return 0
    here = [multi.replicas[one.group_id] for one in topic.partitions if one.group_id in multi.replicas]
    return sum(len(_keys(replica)) for replica in here) * len(topic.partitions) // max(1, len(here))


def _keys(replica: Replica) -> Collection[str]:
    assert isinstance(replica.machine, CommandMachine)
    state = replica.machine.state_machine
    assert isinstance(state, GroupsState | TransactionsState)
    return state.groups if isinstance(state, GroupsState) else state.by_id
