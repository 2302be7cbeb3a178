"""ListOffsets, and OffsetForLeaderEpoch, with which consumers detect a truncated log."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from quorumlog.node.api.records import kafka_epoch_at, kafka_epoch_end
from quorumlog.node.listeners.kafka.call import Api, Call
from quorumlog.node.listeners.kafka.codec import Message
from quorumlog.node.listeners.kafka.errors import Code
from quorumlog.node.listeners.kafka.fetch.first_reads import note_listed
from quorumlog.node.listeners.kafka.partitions import check_epoch, partition_number, read_code_of, topic_name
from quorumlog.node.replica.leader_epochs import kafka_epoch
from quorumlog.proto import client_pb2 as pb

_LATEST: Final = -1
_EARLIEST: Final = -2
_EARLIEST_LOCAL: Final = -4
_IN_REMOTE_STORAGE: Final = (-5, -6)
"""The last offset that was uploaded, and the next to be. Only the archiver knows them."""
_POSITIONS: Final[dict[int, Message]] = {
    _LATEST: {"latest": True},
    _EARLIEST: {"earliest": True},
    **{position: {"earliest": True} for position in (_EARLIEST_LOCAL, *_IN_REMOTE_STORAGE)},
    -3: {"max_timestamp": True},
}


def _look_up(name: str, index: str, describe: Callable[[Call, Message, pb.ListedOffset], Message], call: Call) -> None:
    """Serve either API. `name` and `index` are what it calls the topic and the partition."""
    request = pb.ListOffsetsRequest()
    isolation = pb.READ_COMMITTED if call.request.get("isolation_level") else pb.READ_UNCOMMITTED
    for topic in call.request["topics"]:
        for wanted in topic["partitions"]:
            timestamp = wanted.get("timestamp", _LATEST)
            position = _POSITIONS.get(timestamp, {"timestamp_ms": timestamp})
            request.partitions.add(
                topic=topic_name(topic[name]),
                partition=partition_number(wanted[index]),
                isolation=isolation,
                local_only=timestamp in (_EARLIEST_LOCAL, *_IN_REMOTE_STORAGE),
                **position,
            )

    call.blocks_pipeline = len(request.partitions) > 1  # each takes kilobytes until it is answered

    def respond(response: pb.ListOffsetsResponse) -> Iterator[None]:
        if describe is _offset:
            note_listed(call, response.offsets)
        offsets = iter(response.offsets)
        topics = []
        for topic in call.request["topics"]:
            partitions = []
            for wanted, listed in zip(topic["partitions"], offsets, strict=False):
                code = read_code_of(listed.error) or check_epoch(wanted["current_leader_epoch"], listed.leader_epoch)
                described = {"error_code": code} if code else describe(call, wanted, listed)
                partitions.append({index: wanted[index], **described})
                yield
            topics.append(topic | {"partitions": partitions})
        call.reply({"topics": topics})

    call.api.list_offsets(call.context, request, call.then(lambda response: call.run(respond(response))))


def _offset(call: Call, wanted: Message, listed: pb.ListedOffset) -> Message:
    if wanted["timestamp"] in _IN_REMOTE_STORAGE:
        return {}
    if call.version == 0:
        return {"old_style_offsets": [listed.offset][: wanted["max_num_offsets"]]}
    # The record's epoch, not the leader's: librdkafka orders positions by epoch, and commits only later ones.
    position = {"offset": listed.offset, "leader_epoch": kafka_epoch_at(call.api, call.context, listed)}
    if wanted["timestamp"] in (_LATEST, _EARLIEST, _EARLIEST_LOCAL):
        return position
    return position | {"timestamp": listed.timestamp_ms} if listed.found else {}


def _epoch_end(call: Call, wanted: Message, latest: pb.ListedOffset) -> Message:
    if not 0 <= wanted["leader_epoch"] <= kafka_epoch(latest.leader_epoch):
        return {}
    end = kafka_epoch_end(call.api, call.context, latest, wanted["leader_epoch"])
    if end is None:
        return {"error_code": Code.NOT_LEADER_OR_FOLLOWER}
    return {"leader_epoch": end[0], "end_offset": end[1]}


APIS: Final = (
    Api(
        key=2,
        name="ListOffsets",
        versions=(0, 11),
        flexible_from=6,
        request="""
            replica_id int32
            isolation_level int8 2+
            topics []
                name string
                partitions []
                    partition_index int32
                    current_leader_epoch int32 4+ default=-1
                    timestamp int64
                    max_num_offsets int32 0 default=1
            timeout_ms int32 10+
        """,
        response="""
            throttle_time_ms int32 2+
            topics []
                name string
                partitions []
                    partition_index int32
                    error_code int16
                    old_style_offsets []int64 0
                    timestamp int64 1+ default=-1
                    offset int64 1+ default=-1
                    leader_epoch int32 4+ default=-1
        """,
        handle=partial(_look_up, "name", "partition_index", _offset),
        pipelined=True,  # librdkafka sends one for each partition, and each may wait for the archive
    ),
    Api(
        key=23,
        name="OffsetForLeaderEpoch",
        versions=(0, 4),
        flexible_from=4,
        request="""
            replica_id int32 3+
            topics []
                topic string
                partitions []
                    partition int32
                    current_leader_epoch int32 2+ default=-1
                    leader_epoch int32
        """,
        response="""
            throttle_time_ms int32 2+
            topics []
                topic string
                partitions []
                    error_code int16
                    partition int32
                    leader_epoch int32 1+ default=-1
                    end_offset int64 default=-1
        """,
        handle=partial(_look_up, "topic", "partition", _epoch_end),
    ),
)
