"""Another quorumlog cluster as the source of a mirror."""

from collections.abc import Callable, Collection, Mapping

from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.coordinator import Coordinator, ask_all_coordinators
from quorumlog.aio.queueing.queue_calls import list_queues
from quorumlog.errors import NotAuthorized, QuorumlogError, WrongCluster
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import CONTROL
from quorumlog.proto.names import MQTT_MESSAGES, SCHEMAS_TOPIC
from quorumlog.records import TopicPartition
from quorumlog.tools.backup.protection import Protection, protection_of
from quorumlog.tools.backup.remote import for_each
from quorumlog.tools.mirror.source import (
    GROUPS_AT_ONCE,
    PARTITION_BYTES,
    Commit,
    Commits,
    Config,
    Fetched,
    Position,
    Results,
    SourceReplaced,
    SourceTopic,
    SourceUnavailable,
    truncated,
)
from quorumlog.tools.registry.permission import ReadPermission


class NativeSource:
    """Implements `Source`."""

    def __init__(self, address: str, cluster: Cluster, timeout: float) -> None:
        self.address = address
        self.cluster_id = ""
        self._cluster = cluster
        self._timeout = timeout
        self.registry_permission = ReadPermission(cluster)

    @property
    def cluster(self) -> Cluster:
        return self._cluster

    async def topics(self) -> dict[str, SourceTopic]:
        """List topics, except queues' own: a copy would lack the acks, and would take the queue's name here.

        The schema registry's is left out unless the user may read it, since it would be copied unasked.
        """
        try:
            _, topics = await self._cluster.list_topics(self._timeout)
            queues = await list_queues(self._cluster, "", Deadline(self._timeout))
            if any(topic.name == SCHEMAS_TOPIC for topic in topics) and not await self._may_read_registry():
                topics = [topic for topic in topics if topic.name != SCHEMAS_TOPIC]
        except WrongCluster:
            raise SourceReplaced(self.address, "with another id", self.cluster_id) from None
        except QuorumlogError as error:
            flags = "check --from, --source-tls, --source-user and --source-password-file"
            hint = error.hint if error.code == "UNSUPPORTED_VERSION" else flags
            raise SourceUnavailable(f"cannot read from the source: {error.message}", hint=hint) from None
        self.cluster_id = self._cluster.cache.cluster_id.hex()
        stores = {queue.topic for queue in queues if queue.owns_topic}
        return {
            topic.name: SourceTopic(topic.topic_id, [leader[0] if leader else "" for leader in topic.leaders])
            for topic in topics
            if topic.name not in stores
        }

    async def _may_read_registry(self) -> bool:
        try:
            await self.registry_permission.check(self._timeout)
        except NotAuthorized:
            return False
        return True

    async def protection(self) -> Protection:
        """See `Source`."""
        return await protection_of(self._cluster, self._timeout)

    async def configs(self, topics: Collection[str]) -> dict[str, dict[str, Config] | QuorumlogError]:
        """See `Source`."""
        results: dict[str, dict[str, Config] | QuorumlogError] = {}

        async def describe(name: str) -> None:
            request = pb.DescribeTopicRequest(name=name)
            try:
                response: pb.DescribeTopicResponse = await self._cluster.ask_anyone(
                    lambda to, t: to.admin.DescribeTopic(request, timeout=t), self._timeout
                )
                results[name] = {one.name: Config(one.value, not one.is_default) for one in response.configs}
            except QuorumlogError as error:
                results[name] = SourceUnavailable(f"at the source: {error.message}", hint=error.hint)

        await for_each(topics, describe)
        return results

    async def fetch(
        self, leader: str, positions: Mapping[TopicPartition, Position], size_bytes: int, wait_ms: int
    ) -> Results:
        """See `Source`."""
        request = pb.FetchRequest(max_bytes=size_bytes, max_wait_ms=wait_ms, min_bytes=1, kafka_batches=True)
        keys = {(at.topic_id, key.partition): key for key, at in positions.items()}
        for key, at in positions.items():
            request.partitions.add(
                topic_id=at.topic_id,
                partition=key.partition,
                offset=at.offset,
                last_leader_epoch=at.epoch or None,
                max_bytes=PARTITION_BYTES,
                local_only=True,
            )
        response: pb.FetchResponse = await self._cluster.ask(
            leader, lambda to, t: to.log.Fetch(request, timeout=t), self._timeout
        )
        answered = ((keys[one.topic_id, one.partition], one) for one in response.partitions)
        return {key: _result(one, positions[key]) for key, one in answered}

    async def ends(self, leader: str, partitions: Collection[TopicPartition]) -> dict[TopicPartition, int]:
        """See `Source`."""
        return await self._offsets(leader, partitions, latest=True)

    async def starts(self, leader: str, partitions: Collection[TopicPartition]) -> dict[TopicPartition, int]:
        """See `Source`."""
        return await self._offsets(leader, partitions, latest=False)

    async def tombstones_removed(
        self, ends: Mapping[TopicPartition, int], leader: str, partitions: Collection[TopicPartition]
    ) -> dict[TopicPartition, int]:
        """The offsets below which compaction has removed tombstones, for the `partitions` whose `ends` are given."""
        request = pb.FetchRequest(max_bytes=1, kafka_batches=True)
        for key in ends.keys() & partitions:
            request.partitions.add(
                topic=key.topic,
                partition=key.partition,
                offset=ends[key],
                max_bytes=1,
                read_uncommitted=True,
                local_only=True,
            )
        if not request.partitions:
            return {}
        response: pb.FetchResponse = await self._cluster.ask(
            leader, lambda to, t: to.log.Fetch(request, timeout=t), self._timeout
        )
        answers = (one for one in response.partitions if not one.error.code)
        return {TopicPartition(one.topic, one.partition): one.tombstones_removed_below for one in answers}

    async def retained_offset(self, leader: str) -> int:
        """See `Source`."""
        request = pb.ListOffsetsRequest(partitions=[pb.ListOffsetsPartition(topic=MQTT_MESSAGES, latest=True)])
        response: pb.ListOffsetsResponse = await self._cluster.ask(
            leader, lambda to, t: to.log.ListOffsets(request, timeout=t), self._timeout
        )
        return response.offsets[0].retained_offset

    async def _offsets(
        self, leader: str, partitions: Collection[TopicPartition], *, latest: bool
    ) -> dict[TopicPartition, int]:
        request = pb.ListOffsetsRequest()
        for key in partitions:
            wanted = request.partitions.add(topic=key.topic, partition=key.partition, isolation=pb.READ_UNCOMMITTED)
            wanted.local_only = True
            if latest:
                wanted.latest = True
            else:
                wanted.earliest = True
        response: pb.ListOffsetsResponse = await self._cluster.ask(
            leader, lambda to, t: to.log.ListOffsets(request, timeout=t), self._timeout
        )
        return {key: one.offset for key, one in zip(partitions, response.offsets, strict=True) if not one.error.code}

    async def commits(self, topics: Collection[str], wanted: Callable[[str], bool]) -> Commits:
        """One call to each node, and one for each group whose commits are not listed."""
        found = Commits()
        answers = await self._list_groups(pb.ListGroupsRequest(commits_in=topics))

        async def add(listed: pb.GroupSummary) -> None:
            try:
                commits = await self._commits_of(listed, topics)
                found[listed.group] = {key: one._replace(is_kept=listed.is_kept) for key, one in commits.items()}
            except QuorumlogError as error:
                found[listed.group] = error

        await for_each((one for answer in answers for one in answer.groups if wanted(one.group)), add, GROUPS_AT_ONCE)
        return found

    async def _list_groups(self, request: pb.ListGroupsRequest) -> list[pb.ListGroupsResponse]:
        return await ask_all_coordinators(
            self._cluster, lambda to, t: to.groups.ListGroups(request, timeout=t), "groups", Deadline(self._timeout)
        )

    async def _commits_of(self, listed: pb.GroupSummary, topics: Collection[str]) -> dict[TopicPartition, Commit]:
        if listed.has_commits:
            starts = {
                TopicPartition(topic, number): Commit(offset, "", is_start=True)
                for topic, one in listed.commits.items()
                for number, offset in one.starts.items()
            }
            return starts | {
                TopicPartition(topic, number): Commit(offset, metadata)
                for topic, one in listed.commits.items()
                for number, offset, metadata in zip(one.partitions, one.offsets, one.metadata, strict=True)
            }
        group = listed.group
        coordinator = Coordinator(self._cluster, pb.FindCoordinatorRequest(group=group))
        response: pb.FetchOffsetsResponse = await coordinator.ask(
            lambda to, t: to.groups.FetchOffsets(pb.FetchOffsetsRequest(group=group), timeout=t), self._timeout
        )
        return {
            TopicPartition(one.partition.topic, one.partition.partition): Commit(one.offset, one.metadata, one.is_start)
            for one in (*response.offsets, *response.starts)
            if one.offset >= 0 and not one.error.code and one.partition.topic in topics
        }

    async def close(self) -> None:
        """See `Source`."""
        await self._cluster.close()


def _result(fetched: pb.FetchedPartition, at: Position) -> Fetched | QuorumlogError:
    error = fetched.error
    if error.code == pb.OUT_OF_RANGE and at.offset < error.log_start_offset:
        return Fetched((), error.log_start_offset, error.log_start_offset, deleted_below=error.deleted_below)
    if error.code in (pb.OUT_OF_RANGE, pb.DIVERGED):
        return truncated(error.end_offset if error.code == pb.DIVERGED else error.log_end_offset, at.offset)
    if error.code:
        return SourceUnavailable(f"at the source: {error.message}", hint=error.hint)
    if not fetched.batches:
        return Fetched((), at.offset, fetched.log_start_offset, at.epoch, fetched.deleted_below)
    last, batches = fetched.batches[-1], [batch for batch in fetched.batches if not batch.flags & CONTROL]
    end = last.base_offset + last.last_offset_delta + 1
    return Fetched(batches, end, fetched.log_start_offset, last.leader_epoch, fetched.deleted_below)
