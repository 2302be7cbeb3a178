"""Lets compaction ask the leaders of a topic's other partitions which keys they have values for."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final, override

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader_rpc import LeaderRpc
from quorumlog.node.broker.core.peers.routing import Found
from quorumlog.node.broker.core.resources.request_memory import MemoryPool
from quorumlog.node.broker.lookup.indexer import Indexer
from quorumlog.node.broker.lookup.request import Lookup
from quorumlog.node.broker.lookup.stray_keys import StrayKeys
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.storage.kv.interface import Storage
from quorumlog.node.util.tasks import Callback
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.murmur2 import partitions_of_keys
from quorumlog.proto.rows import NO_RECORD

CALL_SECONDS: Final = 10.0
RESEND_SECONDS: Final = (2.0,)
MEMORY_BYTES: Final = 1 << 20


class _OffsetLookup(Lookup):
    """Answers without the values, so it reads nothing from the log."""

    @override
    def _collect(self, rows: list[pb.Record]) -> None:
        super()._collect([pb.Record(offset=row.offset, value=b"") for row in rows])


class KeyCalls:
    """Sends the questions, and answers them as a partition's leader."""

    def __init__(self, context: BrokerContext, storage: Storage, indexer: Indexer) -> None:
        self._context = context
        self._indexer = indexer
        self._stray_keys = StrayKeys(context, storage)
        self._reservation = MemoryPool(MEMORY_BYTES).open("compaction")
        """Reads take turns by connection, and all these count as one."""
        self._rpc = LeaderRpc(
            context,
            ("key_query", pb.LookupRequest),
            ("key_answer", pb.LookupResponse),
            self._serve,
            resend_seconds=RESEND_SECONDS,
        )

    async def with_values(
        self, topic: Topic, own_partition: int, keys: Sequence[bytes], without_strays: dict[int, int]
    ) -> set[bytes] | None:
        """Return the keys that have a value in another partition; None if one does not answer.

        `without_strays` lasts for one pass. It has the partitions that have answered that they hold no stray keys,
        each with the partition count by which it judged. They are asked only for their own keys.
        """
        partitions = len(topic.partitions)
        homes = partitions_of_keys(keys, partitions)
        own_keys = defaultdict[int, list[bytes]](list)
        for key in keys:
            own_keys[homes[key]].append(key)
        found: set[bytes] = set()
        for other in topic.partitions:
            asked = own_keys[other.partition] if without_strays.get(other.partition) == partitions else keys
            if other.partition == own_partition or not asked:
                continue
            request = pb.LookupRequest(topic_id=topic.topic_id, partition=other.partition, keys=asked)
            answer = await self._rpc.call(other.group_id, request, CALL_SECONDS)
            if answer.error.code:
                return None
            if answer.only_own_keys:
                without_strays[other.partition] = answer.partitions
            found |= {key for key, row in zip(asked, answer.records, strict=True) if row.offset != NO_RECORD}
        return found

    def _serve(self, request: pb.LookupRequest, reply: Callable[[pb.LookupResponse], None]) -> None:
        self._context.tasks.answer(pb.LookupResponse, self._answer(request), reply)

    async def _answer(self, request: pb.LookupRequest) -> pb.LookupResponse:
        """A lookup makes every replica build an index. So there is none unless the partition may have such a key."""
        context = self._context
        found = context.router.find(request.topic_id, request.topic, request.partition)
        if isinstance(found, Found) and (leader := context.leaders.of(found.replica)) is not None:
            partitions = len(found.topic.partitions)
            if request.partition not in partitions_of_keys(request.keys, partitions).values():
                await leader.confirmed()
                if await self._stray_keys.has_none(leader, partitions):
                    absent = [pb.Record(offset=NO_RECORD)] * len(request.keys)
                    return pb.LookupResponse(records=absent, partitions=partitions, only_own_keys=True)
        return await Callback[pb.LookupResponse](
            lambda reply: _OffsetLookup(context, self._indexer, request, reply, self._reservation).start()
        )
