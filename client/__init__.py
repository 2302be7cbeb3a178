"""quorumlog: a replicated log and message queue. This is its client.

    import quorumlog

    with quorumlog.connect("localhost:7070") as client:
        client.topics.create("orders", partitions=6, replicas=3, if_not_exists=True)

        with client.producer() as producer:
            future = producer.send("orders", b"payload", key=b"k1", headers={"trace": b"1"})
            metadata = future.result()
            producer.send_many("orders", values=[b"a", b"b"])
            producer.flush()

        with client.consumer("orders", group="billing") as consumer:
            for record in consumer:
                handle(record.value)

`quorumlog.aio` has the same methods for asyncio. Names are loaded when first used, so that importing the package costs
next to nothing.
"""

import importlib
import os
from typing import TYPE_CHECKING

from quorumlog.util.lazy_imports import keep_own_imports_eager as _keep_own_imports_eager

_keep_own_imports_eager()
importlib.import_module("quorumlog.util.process")  # notices forks from now on

if TYPE_CHECKING:
    from quorumlog import aio
    from quorumlog.aio.activity.types import ChannelInfo, ConnectionInfo, ConsumerInfo, HeldJob, QueueActivity
    from quorumlog.aio.jobs import JobStatus
    from quorumlog.aio.managing.amqp import AmqpBinding, AmqpExchange, AmqpPolicy, AmqpQueue, AmqpTopology
    from quorumlog.aio.managing.mqtt import MqttSession, RetainedMessage
    from quorumlog.aio.managing.quotas import Limit, Quota, TeamLimit
    from quorumlog.aio.token_sources import ClientCredentials
    from quorumlog.codecs import JSON, Codec
    from quorumlog.common.acls import Acl
    from quorumlog.core.queues.job import Job, Reject
    from quorumlog.core.queues.key_counts import KeyCounts
    from quorumlog.core.queues.settings import QueueDescription, QueueInfo
    from quorumlog.core.queues.settle_future import SettleFuture
    from quorumlog.descriptions import (
        ClusterStatus,
        CompactionStatus,
        ConfigEntry,
        Finding,
        GroupDescription,
        GroupOffset,
        GroupSummary,
        MemberDescription,
        MovingPartition,
        NodeDescription,
        NodeStatus,
        PartitionDescription,
        PlacementChange,
        Recovery,
        ReplicaDescription,
        TopicDescription,
        TopicHolder,
        TopicHolders,
        TransactionDescription,
    )
    from quorumlog.errors import (
        AlreadyResolved,
        AmqpRefused,
        ArchiveDamaged,
        ArchiveError,
        ArchiveUnavailable,
        AuthenticationFailed,
        BatchCorrupt,
        Closed,
        ConnectionFailed,
        DecodeFailed,
        DeliveryFailed,
        Diverged,
        FailedBatch,
        Fatal,
        Fenced,
        ForkedProcess,
        GroupNotEmpty,
        InvalidRequest,
        LeaseLost,
        LimitExceeded,
        NoLeader,
        NotAuthorized,
        NotCoordinator,
        NotLeader,
        NotYetAvailable,
        OffsetConflict,
        OffsetOutOfRange,
        Outcome,
        QueueExists,
        QueueFull,
        QuorumlogError,
        RecordTooLarge,
        RegistryUnavailable,
        RequestFailed,
        Retriable,
        Throttled,
        TimedOut,
        TopicExists,
        TransactionAborted,
        UnknownGroup,
        UnknownPartition,
        UnknownQueue,
        UnknownTopic,
        WrongCluster,
    )
    from quorumlog.futures import BulkFuture, SendFuture
    from quorumlog.records import (
        AppendedRange,
        DelayedMessage,
        MessageState,
        Offset,
        Record,
        RecordMetadata,
        Reply,
        ScanProgress,
        Schedule,
        TopicPartition,
        UnresolvedMessage,
    )
    from quorumlog.schemas.registry import SchemaRegistry
    from quorumlog.sync import Checker, Client, Consumer, HalfMessage, Producer, Table, Transaction, Worker, connect
    from quorumlog.sync.log_handler import LogHandler
    from quorumlog.waiting import Wait

_HOMES = {
    "aio.activity.types": ("ChannelInfo", "ConnectionInfo", "ConsumerInfo", "HeldJob", "QueueActivity"),
    "aio.jobs": ("JobStatus",),
    "aio.managing.mqtt": ("MqttSession", "RetainedMessage"),
    "aio.managing.quotas": ("Limit", "Quota", "TeamLimit"),
    "aio.managing.amqp": ("AmqpBinding", "AmqpExchange", "AmqpPolicy", "AmqpQueue", "AmqpTopology"),
    "codecs": ("JSON", "Codec"),
    "core.queues.job": ("Job", "Reject"),
    "core.queues.settle_future": ("SettleFuture",),
    "core.queues.key_counts": ("KeyCounts",),
    "core.queues.settings": ("QueueDescription", "QueueInfo"),
    "descriptions": (
        "ClusterStatus",
        "CompactionStatus",
        "ConfigEntry",
        "Finding",
        "GroupDescription",
        "GroupOffset",
        "GroupSummary",
        "MemberDescription",
        "MovingPartition",
        "NodeDescription",
        "NodeStatus",
        "PartitionDescription",
        "PlacementChange",
        "Recovery",
        "Recovery",
        "ReplicaDescription",
        "TopicDescription",
        "TopicHolder",
        "TopicHolders",
        "TransactionDescription",
    ),
    "errors": (
        "AmqpRefused",
        "AlreadyResolved",
        "ArchiveDamaged",
        "ArchiveError",
        "ArchiveUnavailable",
        "AuthenticationFailed",
        "BatchCorrupt",
        "Closed",
        "ConnectionFailed",
        "DecodeFailed",
        "DeliveryFailed",
        "Diverged",
        "FailedBatch",
        "Fatal",
        "Fenced",
        "ForkedProcess",
        "GroupNotEmpty",
        "InvalidRequest",
        "LeaseLost",
        "NoLeader",
        "NotAuthorized",
        "NotCoordinator",
        "NotLeader",
        "NotYetAvailable",
        "OffsetConflict",
        "OffsetOutOfRange",
        "Outcome",
        "QueueExists",
        "LimitExceeded",
        "QueueFull",
        "QuorumlogError",
        "RecordTooLarge",
        "RegistryUnavailable",
        "RequestFailed",
        "Retriable",
        "Throttled",
        "TimedOut",
        "TopicExists",
        "TransactionAborted",
        "UnknownGroup",
        "UnknownPartition",
        "UnknownQueue",
        "UnknownTopic",
        "WrongCluster",
    ),
    "futures": ("BulkFuture", "SendFuture"),
    "aio.token_sources": ("ClientCredentials",),
    "common.acls": ("Acl",),
    "records": (
        "AppendedRange",
        "DelayedMessage",
        "MessageState",
        "Offset",
        "Record",
        "RecordMetadata",
        "Reply",
        "ScanProgress",
        "Schedule",
        "TopicPartition",
        "UnresolvedMessage",
    ),
    "schemas.registry": ("SchemaRegistry",),
    "sync": ("Checker", "Client", "Consumer", "HalfMessage", "Producer", "Transaction", "Table", "Worker", "connect"),
    "sync.log_handler": ("LogHandler",),
    "waiting": ("Wait",),
}
# gRPC reads this when it is loaded. Its fork handlers sometimes crash the child, which uses `aio.http2` anyway.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

_MODULES = {name: f"quorumlog.{home}" for home, names in _HOMES.items() for name in names}


def __getattr__(name: str) -> object:
    if name == "__version__":
        return importlib.import_module("importlib.metadata").version("quorumlog")
    _keep_own_imports_eager()  # the program may have changed Python's settings since
    if name == "aio":
        return importlib.import_module("quorumlog.aio")
    home = _MODULES.get(name)
    if home is None:
        raise AttributeError(f"module 'quorumlog' has no attribute {name!r}")
    value = getattr(importlib.import_module(home), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), "aio", *_MODULES})


__all__ = [
    "JSON",
    "Acl",
    "AlreadyResolved",
    "AmqpBinding",
    "AmqpExchange",
    "AmqpPolicy",
    "AmqpQueue",
    "AmqpRefused",
    "AmqpTopology",
    "AppendedRange",
    "ArchiveDamaged",
    "ArchiveError",
    "ArchiveUnavailable",
    "AuthenticationFailed",
    "BatchCorrupt",
    "BulkFuture",
    "ChannelInfo",
    "Checker",
    "Client",
    "ClientCredentials",
    "Closed",
    "ClusterStatus",
    "Codec",
    "CompactionStatus",
    "ConfigEntry",
    "ConnectionFailed",
    "ConnectionInfo",
    "Consumer",
    "ConsumerInfo",
    "DecodeFailed",
    "DelayedMessage",
    "DeliveryFailed",
    "Diverged",
    "FailedBatch",
    "Fatal",
    "Fenced",
    "Finding",
    "ForkedProcess",
    "GroupDescription",
    "GroupNotEmpty",
    "GroupOffset",
    "GroupSummary",
    "HalfMessage",
    "HeldJob",
    "InvalidRequest",
    "Job",
    "JobStatus",
    "KeyCounts",
    "LeaseLost",
    "Limit",
    "LimitExceeded",
    "LogHandler",
    "MemberDescription",
    "MessageState",
    "MovingPartition",
    "MqttSession",
    "NoLeader",
    "NodeDescription",
    "NodeStatus",
    "NotAuthorized",
    "NotCoordinator",
    "NotLeader",
    "NotYetAvailable",
    "Offset",
    "OffsetConflict",
    "OffsetOutOfRange",
    "Outcome",
    "PartitionDescription",
    "PlacementChange",
    "Producer",
    "QueueActivity",
    "QueueDescription",
    "QueueExists",
    "QueueFull",
    "QueueInfo",
    "QuorumlogError",
    "Quota",
    "Record",
    "RecordMetadata",
    "RecordTooLarge",
    "Recovery",
    "RegistryUnavailable",
    "Reject",
    "ReplicaDescription",
    "Reply",
    "RequestFailed",
    "RetainedMessage",
    "Retriable",
    "ScanProgress",
    "Schedule",
    "SchemaRegistry",
    "SendFuture",
    "SettleFuture",
    "Table",
    "TeamLimit",
    "Throttled",
    "TimedOut",
    "TopicDescription",
    "TopicExists",
    "TopicHolder",
    "TopicHolders",
    "TopicPartition",
    "Transaction",
    "TransactionAborted",
    "TransactionDescription",
    "UnknownGroup",
    "UnknownPartition",
    "UnknownQueue",
    "UnknownTopic",
    "UnresolvedMessage",
    "Wait",
    "Worker",
    "WrongCluster",
    "aio",
    "connect",
]
