"""Committed offsets: OffsetCommit, TxnOffsetCommit, OffsetFetch and OffsetDelete."""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from quorumlog.node.groups.kafka.errors import GroupError
from quorumlog.node.groups.kafka.messages import BatchResult, NamedPartition, Offset, OffsetsResult, Sender
from quorumlog.node.listeners.kafka.call import Api, Call
from quorumlog.node.listeners.kafka.codec import Message, ProtocolError
from quorumlog.node.listeners.kafka.groups.calls import by_topic, for_each, groups_api
from quorumlog.node.listeners.kafka.transactions import producer_of
from quorumlog.node.util.ignored import log_ignored


def _offset_commit(call: Call) -> None:
    request = call.request
    if request.get("retention_time_ms", -1) != -1:
        log_ignored("commit option", "retention_time_ms", "offsets expire after group_retention_seconds")
    transaction = producer_of(call) if "producer_id" in request else None
    generation = request["generation_id_or_member_epoch"]
    sender = Sender(request["member_id"], request["group_instance_id"] or "", generation)
    offsets = [
        Offset(
            topic["name"],
            one["partition_index"],
            one["committed_offset"],
            one["committed_leader_epoch"],
            one["committed_metadata"] or "",
        )
        for topic in request["topics"]
        for one in topic["partitions"]
    ]

    def answer(result: BatchResult) -> None:
        if transaction is not None and GroupError.STALE_MEMBER_EPOCH in (result.error, *result.errors):
            result = BatchResult(GroupError.ILLEGAL_GENERATION)  # the one that makes producers abort and go on
        call.reply({"topics": _outcomes([offset[:2] for offset in offsets], result)})

    groups_api(call).commit_offsets(request["group_id"], sender, offsets, call.then(answer), transaction)


def _offset_fetch(call: Call) -> None:
    batched = call.version >= 8
    client = call.client
    wanted: dict[str, list[NamedPartition] | None] = {}
    for group in call.request["groups"] if batched else [call.request]:
        named = wanted.setdefault(group["group_id"], [])
        if named is None or group["topics"] is None:
            wanted[group["group_id"]] = None
        else:
            named += [(topic["name"], number) for topic in group["topics"] for number in topic["partition_indexes"]]

    def fetch(name: str, done: Callable[[Message], None]) -> None:
        def fetched(result: OffsetsResult) -> None:
            offsets = result.offsets
            if result.error == GroupError.NOT_COORDINATOR and wanted[name] and call.from_librdkafka:
                # It would not ask again, and never start these partitions. After a disconnect it does.
                raise ProtocolError("the group's coordinator has moved; the client will reconnect")
            if result.error:  # aiokafka ignores the group's error, and would reset its position
                offsets = [Offset(*named) for named in wanted[name] or ()]
            done(
                {
                    "error_code": result.error,
                    "topics": _topics((one.topic, _row(call, one, result.error)) for one in offsets),
                }
            )

        groups_api(call).fetch_offsets(
            name, wanted[name], call.then(fetched), call.client_id, call.client_host, lambda: not client.has_closed
        )

    def answer(groups: dict[str, Message]) -> None:
        call.reply({"groups": [{"group_id": name, **group} for name, group in groups.items()]})

    if batched:
        for_each(call, wanted, fetch, answer)
    else:
        fetch(call.request["group_id"], call.reply)


def _row(call: Call, offset: Offset, error: int) -> Message:
    if offset.unstable and call.request["require_stable"]:
        offset = Offset(offset.topic, offset.partition)
        error = GroupError.UNSTABLE_OFFSET_COMMIT
    return {
        "partition_index": offset.partition,
        "committed_offset": offset.offset,
        "committed_leader_epoch": offset.leader_epoch,
        "metadata": offset.metadata,
        "error_code": error,
    }


def _offset_delete(call: Call) -> None:
    named = [(topic["name"], one["partition_index"]) for topic in call.request["topics"] for one in topic["partitions"]]

    def answer(result: BatchResult) -> None:
        call.reply({"error_code": result.error} if result.error else {"topics": _outcomes(named, result)})

    groups_api(call).delete_offsets(call.request["group_id"], named, call.then(answer))


def _outcomes(named: Sequence[NamedPartition], result: BatchResult) -> list[Message]:
    errors = [result.error] * len(named) if result.error else result.errors
    rows = zip(named, errors, strict=True)
    return _topics((topic, {"partition_index": number, "error_code": error}) for (topic, number), error in rows)


def _topics(rows: Iterable[tuple[str, Message]]) -> list[Message]:
    return [{"name": name, "partitions": partitions} for name, partitions in by_topic(rows).items()]


APIS: Final = (
    Api(
        key=8,
        name="OffsetCommit",
        versions=(0, 9),
        flexible_from=8,
        request="""
            group_id string
            generation_id_or_member_epoch int32 1+ default=-1
            member_id string 1+
            group_instance_id string 7+ null
            retention_time_ms int64 2-4 default=-1
            topics []
                name string
                partitions []
                    partition_index int32
                    committed_offset int64
                    committed_leader_epoch int32 6+ default=-1
                    commit_timestamp int64 1 default=-1
                    committed_metadata string null
        """,
        response="""
            throttle_time_ms int32 3+
            topics []
                name string
                partitions []
                    partition_index int32
                    error_code int16
        """,
        handle=_offset_commit,
        pipelined=True,
    ),
    Api(
        key=28,
        name="TxnOffsetCommit",
        versions=(0, 5),
        flexible_from=3,
        request="""
            transactional_id string
            group_id string
            producer_id int64
            producer_epoch int16
            generation_id_or_member_epoch int32 3+ default=-1
            member_id string 3+
            group_instance_id string 3+ null
            topics []
                name string
                partitions []
                    partition_index int32
                    committed_offset int64
                    committed_leader_epoch int32 2+ default=-1
                    committed_metadata string null
        """,
        response="""
            throttle_time_ms int32
            topics []
                name string
                partitions []
                    partition_index int32
                    error_code int16
        """,
        handle=_offset_commit,
    ),
    Api(
        key=9,
        name="OffsetFetch",
        versions=(0, 9),
        flexible_from=6,
        request="""
            groups [] 8+
                group_id string
                member_id string 9+ null
                member_epoch int32 9+ default=-1
                topics [] null
                    name string
                    partition_indexes []int32
            group_id string 0-7
            topics [] 0-7 null=2+
                name string
                partition_indexes []int32
            require_stable bool 7+
        """,
        response="""
            throttle_time_ms int32 3+
            groups [] 8+
                group_id string
                topics []
                    name string
                    partitions []
                        partition_index int32
                        committed_offset int64
                        committed_leader_epoch int32 default=-1
                        metadata string null
                        error_code int16
                error_code int16
            topics [] 0-7
                name string
                partitions []
                    partition_index int32
                    committed_offset int64
                    committed_leader_epoch int32 5+ default=-1
                    metadata string null
                    error_code int16
            error_code int16 2-7
        """,
        handle=_offset_fetch,
    ),
    Api(
        key=47,
        name="OffsetDelete",
        versions=(0, 0),
        flexible_from=None,
        request="""
            group_id string
            topics []
                name string
                partitions []
                    partition_index int32
        """,
        response="""
            error_code int16
            throttle_time_ms int32
            topics []
                name string
                partitions []
                    partition_index int32
                    error_code int16
        """,
        handle=_offset_delete,
    ),
)
