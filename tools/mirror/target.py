"""The calls to the cluster that holds the copy. Each follows leader changes, and retries until its timeout."""

from collections import defaultdict
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from quorumlog.aio.cluster import Cluster
from quorumlog.aio.coordinator import Coordinator
from quorumlog.core.versions import check_level
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mirror_pb2 as mp
from quorumlog.proto.internal_pb2 import UpdateMirror
from quorumlog.proto.mirror_pb2_grpc import MirrorStub
from quorumlog.proto.murmur2 import partition_for_key
from quorumlog.records import TopicPartition
from quorumlog.tools.mirror.native_source import NativeSource

REQUEST_ITEMS: Final = 500
REQUEST_GROUPS: Final = 100


class CommitBatch(NamedTuple):
    """What one call stores."""

    coordinator: Coordinator
    groups: list[pb.CommitOffsetsRequest]


@dataclass(frozen=True, slots=True)
class Target:
    """See proto/mirror.proto."""

    cluster: Cluster
    name: str
    timeout: float
    overrides: Mapping[str, str] | None = None
    """The `--config` of the run that makes the calls."""

    @property
    def reader(self) -> NativeSource:
        """Reads the copy in the same terms as its source."""
        return NativeSource("this cluster", self.cluster, self.timeout)

    async def describe(self, *, only_asked: bool = False) -> mp.DescribeMirrorResponse:
        """The mirror's topics."""
        request = mp.DescribeMirrorRequest(name=self.name, only_asked=only_asked)
        response: mp.DescribeMirrorResponse = await self.cluster.ask_anyone(
            lambda to, t: MirrorStub(to.calls).DescribeMirror(request, timeout=t), self.timeout
        )
        check_level(response.feature_level, "mirroring")
        return response

    async def change(self, request: mp.ChangeMirrorRequest) -> mp.ChangeMirrorResponse:
        """Change the cluster metadata."""
        if self.overrides is not None:
            request.overrides.CopyFrom(pb.AlterTopicRequest.Configs(values=self.overrides))
        return await self.cluster.ask_cluster_leader(
            lambda to, t: MirrorStub(to.calls).ChangeMirror(request, timeout=t), self.timeout
        )

    async def update(self, topics: Sequence[UpdateMirror.Topic]) -> None:
        """Store reports, questions or promotions."""
        request, items = mp.ChangeMirrorRequest(), 0
        for topic in topics:
            request.update.topics.append(topic)
            details = topic.report.details
            items += 1 + len(topic.report.source_ends) + len(details.source_starts)
            items += len(details.losses) + len(details.differences)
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

    async def commit_batches(
        self, offsets: Mapping[str, Sequence[pb.OffsetAndEpoch]], kept: Container[str]
    ) -> list[CommitBatch]:
        """Batch commits by partition of `__groups`: its groups share a coordinator and one call."""
        listed: pb.ListGroupsResponse = await self.cluster.ask_anyone(
            lambda to, t: to.groups.ListGroups(pb.ListGroupsRequest(), timeout=t), self.timeout
        )
        by_partition, batches = defaultdict[int, list[pb.CommitOffsetsRequest]](list), []
        for group, commits in offsets.items():
            by_partition[partition_for_key(group.encode(), listed.partition_count)] += [
                pb.CommitOffsetsRequest(
                    group=group, offsets=commits[start : start + REQUEST_ITEMS], is_kept=group in kept
                )
                for start in range(0, len(commits), REQUEST_ITEMS)
            ]
        for requests in by_partition.values():
            coordinator = Coordinator(self.cluster, pb.FindCoordinatorRequest(group=requests[0].group))
            batches.append(batch := CommitBatch(coordinator, []))
            for request in requests:
                items = sum(len(one.offsets) for one in (*batch.groups, request))
                if len(batch.groups) == REQUEST_GROUPS or items > REQUEST_ITEMS:
                    batches.append(batch := CommitBatch(coordinator, []))
                batch.groups.append(request)
        return batches

    async def commit(self, batch: CommitBatch) -> Mapping[str, pb.Error]:
        """Store commits. Returns the groups of which an offset was refused."""
        request = mp.MirrorGroupsRequest(groups=batch.groups)
        response: mp.MirrorGroupsResponse = await batch.coordinator.ask(
            lambda to, t: MirrorStub(to.calls).MirrorGroups(request, timeout=t), self.timeout
        )
        return response.refused
