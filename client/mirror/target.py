"""The calls to the cluster that holds the copy. Each follows leader changes, and retries until its timeout."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from quorumlog.aio.cluster import Cluster
from quorumlog.aio.coordinator import Coordinator
from quorumlog.errors import from_wire
from quorumlog.mirror.native_source import NativeSource
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mirror_pb2 as mp
from quorumlog.proto.internal_pb2 import UpdateMirror
from quorumlog.proto.mirror_pb2_grpc import MirrorStub
from quorumlog.proto.murmur2 import partition_for_key
from quorumlog.records import TopicPartition

REQUEST_ITEMS: Final = 500


@dataclass(frozen=True, slots=True)
class Target:
    """See proto/mirror.proto."""

    cluster: Cluster
    name: str
    timeout: float

    @property
    def reader(self) -> NativeSource:
        """Reads the copy in the same terms as its source."""
        return NativeSource("this cluster", self.cluster, self.timeout)

    async def describe(self, *, only_asked: bool = False) -> mp.DescribeMirrorResponse:
        """The mirror's topics."""
        request = mp.DescribeMirrorRequest(name=self.name, only_asked=only_asked)
        return await self.cluster.ask_anyone(
            lambda to, t: MirrorStub(to.calls).DescribeMirror(request, timeout=t), self.timeout
        )

    async def change(self, request: mp.ChangeMirrorRequest) -> None:
        """Change the cluster metadata."""
        await self.cluster.ask_cluster_leader(
            lambda to, t: MirrorStub(to.calls).ChangeMirror(request, timeout=t), self.timeout
        )

    async def update(self, topics: Sequence[UpdateMirror.Topic]) -> None:
        """Store reports, questions or promotions."""
        request, items = mp.ChangeMirrorRequest(), 0
        for topic in topics:
            request.update.topics.append(topic)
            details = topic.report.details
            items += 1 + len(topic.report.source_ends) + len(details.losses) + len(details.differences)
            if items >= REQUEST_ITEMS or topic is topics[-1]:
                await self.change(request)
                request, items = mp.ChangeMirrorRequest(), 0

    async def log(self, key: TopicPartition, request: mp.MirrorLogRequest) -> mp.MirrorLogResponse:
        """Append to a partition, promote it, or only ask for its progress."""
        if self.cluster.cache.leader(key.topic, key.partition) is None:
            await self.cluster.topic(key.topic, self.timeout)
        return await self.cluster.ask_partition_leader(
            key.topic, key.partition, lambda to, t: MirrorStub(to.calls).MirrorLog(request, timeout=t), self.timeout
        )

    async def coordinators(self, groups: Iterable[str]) -> dict[str, Coordinator]:
        """Groups in one partition of `__groups` share theirs, which saves looking it up for each."""
        listed: pb.ListGroupsResponse = await self.cluster.ask_anyone(
            lambda to, t: to.groups.ListGroups(pb.ListGroupsRequest(), timeout=t), self.timeout
        )
        shared: dict[int, Coordinator] = {}
        return {
            group: shared.setdefault(
                partition_for_key(group.encode(), listed.partition_count),
                Coordinator(self.cluster, pb.FindCoordinatorRequest(group=group)),
            )
            for group in groups
        }

    async def commit(self, coordinator: Coordinator, group: str, offsets: Sequence[pb.OffsetAndEpoch]) -> None:
        """Store a group's commits."""
        request = pb.CommitOffsetsRequest()
        for start in range(0, len(offsets), REQUEST_ITEMS):
            request.CopyFrom(pb.CommitOffsetsRequest(group=group, offsets=offsets[start : start + REQUEST_ITEMS]))
            response: pb.CommitOffsetsResponse = await coordinator.ask(
                lambda to, t: MirrorStub(to.calls).MirrorOffsets(request, timeout=t), self.timeout
            )
            for result in response.results:
                if result.error.code:
                    raise from_wire(result.error)
