"""Counts what the limits apply to but `__cluster` does not hold: groups, transactional ids and producers."""

from __future__ import annotations

from quorumlog.node.groups.state import GroupsState
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.metadata.topics import GROUPS_TOPIC, TRANSACTIONS_TOPIC
from quorumlog.node.replica.machine import CommandMachine
from quorumlog.node.replica.multi_raft import MultiRaft
from quorumlog.node.transactions.state import TransactionsState


def count_keys(catalogue: Catalogue, multi: MultiRaft, internal_topic: str) -> int:
    """The cluster's groups or transactional ids. They are hashed, so the partitions here stand for the others."""
    if (topic := catalogue.topic(internal_topic)) is None:
        return 0
    counts = []
    for partition in topic.partitions:
        replica = multi.replicas.get(partition.group_id)
        if replica is not None and isinstance(replica.machine, CommandMachine):
            state = replica.machine.state_machine
            assert isinstance(state, GroupsState | TransactionsState)
            counts.append(len(state.groups if isinstance(state, GroupsState) else state.by_id))
    return sum(counts) * len(topic.partitions) // max(1, len(counts))


def all_counts(catalogue: Catalogue, multi: MultiRaft) -> dict[str, int]:
    """By the name of the limit. `producers` is the most that a partition on this node has."""
    partitions = (replica.partition for replica in multi.replicas.values() if replica.partition is not None)
    return catalogue.counts() | {
        "groups": count_keys(catalogue, multi, GROUPS_TOPIC),
        "transactional_ids": count_keys(catalogue, multi, TRANSACTIONS_TOPIC),
        "producers": max((partition.producer_count for partition in partitions), default=0),
    }
