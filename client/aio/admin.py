"""Topic administration."""

import asyncio
import builtins
import logging
from collections.abc import Mapping, Sequence

from quorumlog.aio.archived import archive_reports, archived_offsets, deletion_offsets
from quorumlog.aio.cluster import ORDERED_KEEP_UP_SECONDS, Cluster, Deadline
from quorumlog.aio.offsets import list_offsets
from quorumlog.aio.rpc.channels import Connection
from quorumlog.aio.rpc.requests import ask_metadata
from quorumlog.common.backoff import doubled
from quorumlog.common.findings.holds import CAUSE_NAMES, KIND_NAMES, release_command
from quorumlog.core.arguments import require_text, require_whole_number
from quorumlog.core.consumer.positions import PARTITION_MAX, Where, to_start
from quorumlog.core.existing import check_periods, compare_topic, configs_to_raise, log_raised, without_units
from quorumlog.core.metadata import describe
from quorumlog.core.refusals import needing
from quorumlog.descriptions import TopicDescription, TopicHolder, TopicHolders
from quorumlog.errors import InvalidRequest, Outcome, QuorumlogError, TopicExists, UnknownPartition, UnknownTopic
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.names import NameInvalid, check_topic_name
from quorumlog.util.backoff import full_jitter
from quorumlog.util.durations import Timeout, limit

NOTICE_SECONDS = ORDERED_KEEP_UP_SECONDS + 1.0
"""How long producers take to notice added partitions, if the topic has an ordered queue."""
DEFAULT_TIMEOUT = 30.0
LEADERS_SECONDS = 3.0
"""How long a page waits for leaders before it shows their figures as unknown. It covers an election."""
NODE_SECONDS_MAX = 2.0
"""For a node's holders, which it has in memory. Operators ask during outages too, and must not wait for a dead node."""

_log = logging.getLogger("quorumlog")


def leaders_seconds(timeout: float) -> float:
    """`LEADERS_SECONDS` for a command. A long timeout raises it, for a cluster that is only slow."""
    return min(timeout, max(LEADERS_SECONDS, timeout / 6))


class Topics:
    """Manages topics; available as `client.topics`.

    Methods raise the cluster's error, or `ConnectionFailed` or `TimedOut` if it does not answer.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    async def create(
        self,
        name: str,
        *,
        partitions: int | None = None,
        replicas: int | None = None,
        configs: Mapping[str, str | int] | None = None,
        if_not_exists: bool = False,
        validate_only: bool = False,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> TopicDescription:
        """Create a topic and return its description.

        Waits until every partition has a leader. If the timeout ends that wait, the topic still exists, and producers
        wait for the leaders.

        Args:
            name: 1 to 249 of the characters a-z A-Z 0-9 . _ -
            partitions: the number of partitions; 1 by default.
            replicas: the replication factor; by default 3, or the number of nodes if that is less.
            configs: such as `{"retention.ms": "7d", "retention.bytes": "10GiB"}`; `describe` lists every name.
            if_not_exists: accept an existing topic of this name. If it keeps less than `configs` asks for, its
                retention is raised, and never lowered. Each other given setting that differs is logged once.
            validate_only: check the request without creating anything.
            timeout: for the whole call.

        Raises:
            TopicExists: the topic exists and `if_not_exists` is false, or its `cleanup.policy` removes more than the
                given one.
            NotAuthorized: its retention is too low, and the user may not raise it.
            InvalidRequest: a name, number or setting is invalid.
        """
        _check_name(name)
        for option, number in (("partitions", partitions), ("replicas", replicas)):
            if number is not None and number < 1:
                raise InvalidRequest(f"{option}={number} is out of range", hint="give a number of at least 1")
        deadline = Deadline(limit("timeout", timeout))
        request = pb.CreateTopicRequest(
            name=name,
            partitions=partitions or 0,
            replicas=replicas or 0,
            configs=_written(configs),
            validate_only=validate_only,
        )

        async def call(connection: Connection, seconds: float) -> pb.CreateTopicResponse:
            return await connection.admin.CreateTopic(request, timeout=seconds)

        try:
            answer = await self._cluster.ask_cluster_leader(call, deadline.left())
        except TopicExists as error:
            if not if_not_exists and (validate_only or error.outcome is not Outcome.UNKNOWN):
                raise
            found = await self.describe(name, timeout=deadline.left())
            # An earlier attempt may have created the topic, but not if its settings differ.
            alike = (
                (partitions or 1) == len(found.partitions)
                and replicas in (None, len(found.partitions[0].replicas))
                and without_units(request.configs) == found.configs
            )
            if not if_not_exists and not alike:
                raise
            found = await self._keep_at_least(found, configs, deadline, validate_only=validate_only)
            compare_topic(found, partitions, replicas, configs)
            return found
        if validate_only:
            return describe(answer.topic)
        await self._wait_for_leaders(answer.topic, deadline)
        return self._cluster.cache.description(name) or describe(answer.topic)

    async def _keep_at_least(
        self,
        found: TopicDescription,
        configs: Mapping[str, str | int] | None,
        deadline: Deadline,
        *,
        validate_only: bool = False,
    ) -> TopicDescription:
        """Raise the configs with which an existing topic keeps less than these, and return its description."""
        if not (higher := configs_to_raise(found, configs)):
            return found
        try:
            altered = await self.alter(found.name, set=higher, validate_only=validate_only, timeout=deadline.left())
        except QuorumlogError as error:
            error.add_note(f"topic {found.name} exists, and keeps less than was asked for: {higher}")
            raise
        if validate_only:
            return altered
        log_raised(f"topic {found.name}", higher)
        return await self.describe(found.name, timeout=deadline.left())

    async def _wait_for_leaders(self, topic: pb.TopicMetadata, deadline: Deadline) -> None:
        """Wait until the topic and its leaders are known: what follows would otherwise wait for that."""
        name, pause = topic.name, 0.01
        while not deadline.passed:
            try:
                await self._cluster.refresh([name], deadline.left())
            except QuorumlogError as error:
                if not error.retriable:
                    raise
            known = self._cluster.cache.topics.get(name)
            leaders = known.leaders if known is not None and known.topic_id == topic.topic_id else []
            if len(leaders) >= len(topic.partitions) and all(leaders):
                return
            self._cluster.waiting_for_leaders([name], deadline.began)
            await asyncio.sleep(deadline.remaining(pause))
            pause = doubled(pause, 0.2)

    async def list(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> builtins.list[TopicDescription]:
        """Return all topics except the internal ones, sorted by name."""
        answer = await self._cluster.ask_anyone(self._cluster.current(ask_metadata), limit("timeout", timeout))
        return sorted((describe(topic) for topic in answer.topics), key=lambda topic: topic.name)

    async def describe(self, name: str, *, timeout: Timeout = DEFAULT_TIMEOUT) -> TopicDescription:
        """Return a topic with all its settings, including defaults.

        Raises:
            UnknownTopic: the topic does not exist.
        """

        async def call(connection: Connection, seconds: float) -> pb.DescribeTopicResponse:
            return await connection.admin.DescribeTopic(pb.DescribeTopicRequest(name=name), timeout=seconds)

        answer = await self._cluster.ask_cluster_leader(self._cluster.current(call), limit("timeout", timeout))
        return describe(answer.topic, tuple(answer.configs))

    async def holders(self, name: str, *, timeout: Timeout = DEFAULT_TIMEOUT) -> TopicHolders:
        """Return the readers for which a topic keeps records that would otherwise be deleted.

        Raises:
            UnknownTopic: the topic does not exist.
        """
        return await _find_holders(self._cluster, name, Deadline(limit("timeout", timeout)))

    async def is_trimmed_by_archiver(self, name: str, *, timeout: Timeout = DEFAULT_TIMEOUT) -> bool:
        """Return whether an archiver has last run with `--local`, which takes the place of the topic's retention."""
        reports = await archive_reports(self._cluster, name, Deadline(limit("timeout", timeout)))
        return any(one.trims for one in reports)

    async def archived_offsets(self, name: str, *, timeout: Timeout = DEFAULT_TIMEOUT) -> dict[int, range]:
        """Return, by partition, the offsets that only a consumer with `archive=` can read.

        The cluster no longer has them, and the nodes do not serve their archive. `Client.offsets` does not reach them.

        Raises:
            UnknownTopic: the topic does not exist.
        """
        deadline = Deadline(limit("timeout", timeout))
        return await archived_offsets(self._cluster, await self._cluster.topic(name, deadline.left()), deadline)

    async def alter(
        self,
        name: str,
        *,
        set: Mapping[str, str | int] | None = None,  # noqa: A002 - the command line's word
        reset: Sequence[str] = (),
        expected: Mapping[str, str] | None = None,
        validate_only: bool = False,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> TopicDescription:
        """Change a topic's settings, or `reset` them to their defaults, and return the new description.

        Args:
            set: new values by name, such as `{"retention.ms": 60_000}`.
            reset: names of settings.
            expected: the `configs` of a description. Raise InvalidRequest if they have changed since.
            validate_only: check the request, and change nothing.

        Raises:
            UnknownTopic: the topic does not exist, or was deleted during the call. A new topic of the same name is not
                changed.
        """
        deadline = Deadline(limit("timeout", timeout))
        request = pb.AlterTopicRequest(name=name, set=_written(set), reset=reset, validate_only=validate_only)
        if expected is not None:
            request.expected.CopyFrom(pb.AlterTopicRequest.Configs(values=_written(expected)))

        async def call(connection: Connection, seconds: float) -> pb.AlterTopicResponse:
            return await connection.admin.AlterTopic(request, timeout=seconds)

        failures = 0
        while True:
            with needing("alter-configs"):
                request.topic_id = (await self._cluster.topic(name, deadline.left())).topic_id
            try:
                answer = await self._cluster.ask_cluster_leader(call, deadline.left())
            except UnknownTopic as error:
                if error.outcome is Outcome.UNKNOWN:
                    raise  # an earlier attempt may have changed it
            else:
                return describe(answer.topic)
            failures += 1  # the topic was recreated, or the metadata was stale
            await asyncio.sleep(deadline.remaining(full_jitter(failures, self._cluster.rng)))

    async def add_partitions(
        self, name: str, *, total: int, validate_only: bool = False, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> TopicDescription:
        """Raise a topic's partition count, and return the topic once its partitions have leaders or the time is over.

        Existing records do not move. Most keys map to another partition afterwards, so records with one key are not
        ordered across the change. Running producers and consumers notice it within about 30 seconds. If a queue on the
        topic is ordered by key, this call waits 3 seconds more, in which this library's producers notice it.

        Args:
            name: the topic.
            total: the partition count afterwards. The current count is accepted and changes nothing.
            validate_only: check everything, change nothing.
            timeout: for the whole call.

        Raises:
            UnknownTopic: the topic does not exist.
            InvalidRequest: `total` is below the current count or above the limit, or a queue or group that is ordered
                by key has unsettled messages in the topic.
        """
        deadline = Deadline(limit("timeout", timeout))
        request = pb.AddPartitionsRequest(
            total=require_whole_number("total", total, PARTITION_MAX), validate_only=validate_only
        )
        with needing("alter"):
            topic = await self._cluster.topic(name, deadline.left())
        request.name, request.topic_id = name, topic.topic_id

        async def call(connection: Connection, seconds: float) -> pb.AddPartitionsResponse:
            return await connection.admin.AddPartitions(request, timeout=seconds)

        answer = await self._cluster.ask_cluster_leader(call, deadline.left())
        if not validate_only:
            await self._wait_for_leaders(answer.topic, deadline)
            if answer.topic.has_ordered_queue and total > len(topic.leaders):
                await asyncio.sleep(deadline.remaining(NOTICE_SECONDS))
            if (known := self._cluster.cache.description(name)) is not None and len(known.partitions) >= total:
                return known
        return describe(answer.topic)

    async def delete_records(
        self,
        name: str,
        *,
        before: Where | Mapping[int, int],
        validate_only: bool = False,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> dict[int, int]:
        """Permanently delete a topic's oldest records, and return the first remaining offset per partition.

        Every offset is checked before anything is deleted. Disk space is freed in the background.
        An archive keeps its files, but consumers no longer get these records from them.

        Args:
            name: the topic.
            before: the first offset to keep, by partition; or, for all partitions, a time or "latest".
            validate_only: check everything, delete nothing.
            timeout: for the whole call. If it expires, some partitions may be done.

        Raises:
            OffsetOutOfRange: an offset is beyond the end of its partition.
            InvalidRequest: a queue has not finished with these records.
            UnknownTopic: the topic does not exist; also UnknownPartition.
        """
        deadline = Deadline(limit("timeout", timeout))
        with needing("delete"):
            topic = await self._cluster.topic(name, deadline.left())
        if isinstance(before, Mapping):
            offsets = {
                require_whole_number("partition", one): require_whole_number("offset", at) for one, at in before.items()
            }
        else:
            position = to_start("before", before, "{partition: offset}")
            listed = await list_offsets(self._cluster, topic, None, position, deadline)
            found = {partition: at.offset for partition, at in listed.items()}
            offsets = await deletion_offsets(self._cluster, name, position, found, deadline)
        if (highest := max(offsets, default=0)) >= len(topic.leaders):
            message = f"topic {name} has no partition {highest}, only 0 to {len(topic.leaders) - 1}"
            raise UnknownPartition(message, hint=f"see quorumlog topic describe {name}", code="UNKNOWN_PARTITION")

        async def delete(partition: int, dry_run: bool) -> tuple[int, int]:
            request = pb.DeleteRecordsRequest(
                topic_id=topic.topic_id,
                topic=name,
                partition=partition,
                before_offset=offsets[partition],
                validate_only=dry_run,
            )

            async def call(connection: Connection, seconds: float) -> pb.DeleteRecordsResponse:
                return await connection.admin.DeleteRecords(request, timeout=seconds)

            answer = await self._cluster.ask_partition_leader(name, partition, call, deadline.left())
            return partition, answer.log_start_offset

        starts = await asyncio.gather(*(delete(partition, True) for partition in offsets))
        if not validate_only:
            starts = await asyncio.gather(*(delete(partition, False) for partition in offsets))
        return dict(sorted(starts))

    async def delete(self, name: str, *, if_exists: bool = False, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Delete a topic and its records permanently.

        Raises:
            UnknownTopic: the topic does not exist and `if_exists` is false.
        """
        deadline = Deadline(limit("timeout", timeout))
        try:
            failures = 0
            while not await self._delete(name, deadline):  # the topic was recreated, or the metadata was stale
                failures += 1
                await asyncio.sleep(deadline.remaining(full_jitter(failures, self._cluster.rng)))
        except UnknownTopic:
            if not if_exists:
                raise

    async def _delete(self, name: str, deadline: Deadline) -> bool:
        """Delete the topic that has this name now, and no later one; return whether it was there until then."""
        with needing("delete"):
            known = await self._cluster.topic(name, deadline.left())
        request = pb.DeleteTopicRequest(name=name, topic_id=known.topic_id)

        async def call(connection: Connection, seconds: float) -> pb.DeleteTopicResponse:
            return await connection.admin.DeleteTopic(request, timeout=seconds)

        try:
            await self._cluster.ask_cluster_leader(call, deadline.left())
        except UnknownTopic as error:
            return error.outcome is Outcome.UNKNOWN  # an earlier attempt has deleted it
        return True


def _written(configs: Mapping[str, str | int] | None) -> dict[str, str]:
    written = {name: str(value) for name, value in (configs or {}).items()}
    check_periods(written)
    return written


def _check_name(name: str) -> None:
    try:
        check_topic_name(require_text("topic", name, "pass the name as a str"))
    except NameInvalid as error:
        raise InvalidRequest(error.message, hint=error.hint, code="INVALID_NAME") from error


async def _find_holders(cluster: Cluster, name: str, deadline: Deadline) -> TopicHolders:
    topic = await cluster.topic(name, deadline.left())
    request = pb.DescribeReadersRequest(topic=name)

    async def ask(address: str) -> pb.DescribeReadersResponse | None:
        seconds = min(NODE_SECONDS_MAX, deadline.left() or NODE_SECONDS_MAX)
        try:
            return await cluster.ask(address, lambda node, t: node.admin.DescribeReaders(request, timeout=t), seconds)
        except QuorumlogError:
            return None

    addresses = sorted({leader[0] for leader in topic.leaders if leader})
    answers = dict(zip(addresses, await asyncio.gather(*map(ask, addresses)), strict=True))
    unknown = [number for number, leader in enumerate(topic.leaders) if not leader or answers[leader[0]] is None]
    by_reader: dict[tuple[int, str], list[pb.Hold]] = {}
    for answer in filter(None, answers.values()):
        for hold in answer.holds:
            by_reader.setdefault((hold.reader.kind, hold.reader.name), []).append(hold)
    holders = sorted(
        (_holder(name, holds) for holds in by_reader.values()), key=lambda one: one.size_bytes, reverse=True
    )
    return TopicHolders(tuple(holders), tuple(unknown))


def _holder(topic: str, holds: list[pb.Hold]) -> TopicHolder:
    reader = holds[0].reader
    return TopicHolder(
        kind=KIND_NAMES[reader.kind],
        name=reader.name,
        cause=CAUSE_NAMES[holds[0].cause],
        partitions=tuple(sorted({hold.reader.partition for hold in holds})),
        records=sum(hold.records for hold in holds),
        size_bytes=sum(hold.size_bytes for hold in holds),
        oldest_ms=min(hold.oldest_ms for hold in holds),
        stops_writes=any(hold.stops_writes for hold in holds),
        release_command=release_command(reader.kind, reader.name, topic),
    )
