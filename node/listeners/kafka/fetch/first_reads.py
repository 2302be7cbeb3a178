"""Tells the watches of `groups/first_reads.py` which offsets a connection is told, and where it fetches."""

from collections.abc import Iterable

from quorumlog.node.api.fetch_session import PartitionKey
from quorumlog.node.api.kafka.groups import watched_partitions
from quorumlog.node.listeners.kafka.call import Call
from quorumlog.proto import client_pb2 as pb


def note_listed(call: Call, answers: Iterable[pb.ListedOffset]) -> None:
    """Call before the answer to ListOffsets is sent."""
    if not (watched := watched_partitions(call.api, call.context, call.client_id, call.client_host)):
        return
    reading = call.node.fetch_sessions.partitions_of(call.connection)
    for listed in answers:
        keys: list[PartitionKey] = [(listed.topic_id, listed.partition), (listed.topic, listed.partition)]
        if not listed.error.code and (reads := watched.get(keys[0])) is not None:
            reads.on_listed(call.connection, listed.offset, is_reading=any(key in reading for key in keys))


def note_fetch(call: Call, by_id: bool) -> None:
    """Call before a Fetch changes its connection's session."""
    if not (watched := watched_partitions(call.api, call.context, call.client_id, call.client_host)):
        return
    reading = call.node.fetch_sessions.partitions_of(call.connection)
    for topic in call.request["topics"]:
        for wanted in topic["partitions"]:
            key = bytes(topic["topic_id"]) if by_id else topic["topic"], wanted["partition"]
            if (reads := watched.get(key)) is not None:
                reads.on_fetch(call.connection, wanted["fetch_offset"], is_reading=key in reading)
