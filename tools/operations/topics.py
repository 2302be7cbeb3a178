"""Topics."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from quorumlog.aio.archived import deletion_offsets
from quorumlog.aio.client import Client
from quorumlog.aio.cluster import Deadline
from quorumlog.aio.managing import losses
from quorumlog.common.findings.archives import ARCHIVE_ID, REMOTE_STORAGE, stop_serving_command
from quorumlog.common.findings.replication import two_replicas_finding
from quorumlog.core.consumer.positions import to_start
from quorumlog.core.refusals import needing
from quorumlog.descriptions import TopicDescription
from quorumlog.errors import InvalidRequest, NoLeader, TopicExists, UnknownTopic
from quorumlog.tools.notation.positions import Position, lookup_for
from quorumlog.tools.operations.action import Guard, Result, check_losses
from quorumlog.tools.operations.offsets import choose_offsets, look_up
from quorumlog.tools.operations.previews import Loss, Preview
from quorumlog.tools.operations.topic_configs import config_warnings
from quorumlog.tools.operations.topic_use import topic_use

_SERVING_CONFIGS: Final = frozenset({ARCHIVE_ID, REMOTE_STORAGE})
"""A node keeps these through a reset, for the sake of Kafka's tools."""


@dataclass(frozen=True, slots=True)
class CreatedTopic:
    """A topic as it is after `create_topic`."""

    topic: TopicDescription
    before: TopicDescription | None
    """How it was, if it existed already."""


def replication_factor(topic: TopicDescription) -> int:
    """The fewest replicas of any partition, which decide what the topic survives."""
    return min((len(partition.replicas) for partition in topic.partitions), default=0)


async def create_topic(
    client: Client,
    guard: Guard,
    name: str,
    *,
    partitions: int | None = None,
    replicas: int | None = None,
    configs: Mapping[str, str],
    if_not_exists: bool = False,
) -> Result[CreatedTopic]:
    """Create a topic, and wait for its leaders. If that takes too long, the topic exists and the result has a failure.

    With `if_not_exists`, an existing topic is made to keep at least what `configs` ask for.
    """
    deadline = Deadline(guard.timeout)
    create = partial(
        client.topics.create,
        name,
        partitions=partitions,
        replicas=replicas,
        configs=configs,
        validate_only=guard.dry_run,
        timeout=guard.timeout,
    )
    try:
        topic = await create()
    except TopicExists:
        if not if_not_exists:
            raise
        before = await client.topics.describe(name, timeout=guard.timeout)
        return Result(CreatedTopic(await create(if_not_exists=True), before))
    failure = None
    leaderless = sum(partition.leader is None for partition in topic.partitions)
    if leaderless and deadline.passed and not guard.dry_run:
        failure = NoLeader(
            f"topic {name} was created, but there is no leader for {leaderless} of its "
            f"{len(topic.partitions)} partitions",
            hint="run quorumlog doctor; if nodes are permanently lost, "
            "delete the topic, drain them and create it again",
        )
    warnings = await config_warnings(client, topic, configs)
    if replication_factor(topic) == 2:
        finding = two_replicas_finding([name])
        warnings.append(f"{finding.message}; with three nodes or more, {finding.fix}")
    return Result(CreatedTopic(topic, before=None), warnings=warnings, failure=failure)


async def alter_topic(
    client: Client,
    guard: Guard,
    name: str,
    *,
    configs: Mapping[str, str],
    reset: Sequence[str] = (),
    partitions: int | None = None,
    expected: Mapping[str, str] | None = None,
) -> Result[TopicDescription]:
    """Set and reset configs, raise the number of partitions to `partitions`, or both.

    With `expected`, the node refuses to change the configs unless they are still these.
    """
    alter = partial(client.topics.alter, name, set=configs, reset=reset, timeout=guard.timeout)
    grow = partial(client.topics.add_partitions, name, timeout=guard.timeout)
    call = losses.alter_topic(name, configs, reset)
    consequences = []
    if partitions is not None and guard.dry_run:
        present = len((await client._cluster.topic(name, guard.timeout)).leaders)
        if partitions > present:
            consequences.append(
                f"Its partitions go from {present} to {partitions} for good, and most keys map to another."
            )
    if partitions is not None and not configs and not reset:
        grown = await grow(total=partitions, validate_only=guard.dry_run)
        return Result(grown, Preview(call, [], consequences=consequences))
    if _SERVING_CONFIGS.intersection(reset):
        _check_serving_ends(await alter(validate_only=True))
    preview = replace(await check_losses(client, guard, call), consequences=consequences)
    if partitions is not None:
        await grow(total=partitions, validate_only=True)  # so that a bad count leaves the configs unchanged
    altered = await alter(expected=expected, validate_only=guard.dry_run)
    if partitions is not None:
        altered = replace(await grow(total=partitions, validate_only=guard.dry_run), configs=altered.configs)
    return Result(altered, preview, await config_warnings(client, altered, [*configs, *reset]))


def _check_serving_ends(altered: TopicDescription) -> None:
    """Refuse a reset of `_SERVING_CONFIGS` after which, as its dry run shows, the topic would be served as before."""
    if ARCHIVE_ID in altered.configs:
        message = f"topic {altered.name!r} is served from an archive, which a reset does not end; nothing was changed"
        hint = f"to let its consumers skip the archived records: {stop_serving_command(altered.name)}"
        raise InvalidRequest(message, hint=hint, code="INVALID_CONFIG")


async def delete_topic(client: Client, guard: Guard, name: str, *, if_exists: bool = False) -> Result[bool]:
    """Delete a topic with its records. The value says whether it existed.

    The preview names what runs on the topic. Whoever has confirmed no preview is warned of that afterwards.
    """
    try:
        with needing("delete"):  # with its id, a confirmation covers no later topic of this name
            known = await client._cluster.topic(name, guard.timeout)
        call = losses.delete_topic(name, known.topic_id)
        rows = await losses.ask_losses(client._cluster, call, guard.timeout)
        use = await topic_use(client, known.description, rows, guard.timeout)
        preview = Preview(call, rows, consequences=[*use.interrupted(), *use.forgotten(), *use.remaining_files()])
        warnings = []
        if not guard.dry_run:
            preview.require(guard.confirm, guard.confirm_option)
            warnings = [*(use.interrupted() if guard.confirm is None else ()), *use.remaining_files()]
            await client.topics.delete(name, timeout=guard.timeout)
    except UnknownTopic:
        if not if_exists:
            raise
        return Result(False, Preview(losses.delete_topic(name), []))
    return Result(True, preview, warnings)


async def delete_records(
    client: Client, guard: Guard, name: str, before: Position, partitions: Sequence[int] = ()
) -> Result[dict[int, int]]:
    """Delete the records before a position in `partitions`, or in all. The value has where each then starts."""
    with needing("delete"):
        offsets = await _deletion_offsets(client, guard, name, before, partitions)
    warnings = []
    topics = await client.topics.list(timeout=guard.timeout)  # `describe` needs one more permission
    if any(topic.name == name and topic.configs.get("cleanup.policy") == "compact" for topic in topics):
        warnings.append(f"topic {name} is compacted: keys without a later record lose their current value")
    delete = partial(client.topics.delete_records, name, before=offsets, timeout=guard.timeout)
    starts = await delete(validate_only=True)  # what no confirmation would allow is refused first
    preview = await check_losses(client, guard, losses.delete_records(name, offsets), warnings)
    if not guard.dry_run:
        starts = await delete()
    is_served = any(topic.name == name and ARCHIVE_ID in topic.configs for topic in topics)
    is_archived = is_served or any(row.owner == Loss.ARCHIVE for row in preview.rows)
    notes = ["the archive's files still hold these records, until archive run --keep expires them"] * is_archived
    return Result(starts, preview, warnings, notes)


async def _deletion_offsets(
    client: Client, guard: Guard, name: str, before: Position, partitions: Sequence[int]
) -> dict[int, int]:
    """An offset may lie before the log's start, since an archive may have those records."""
    if before.offset is not None:
        ends = await client.offsets(name, at="latest", timeout=guard.timeout)
        return choose_offsets(name, before, partitions, dict.fromkeys(ends, 0), ends)
    deadline = Deadline(guard.timeout)
    found = choose_offsets(name, before, partitions, await look_up(client._cluster, name, before, deadline), {})
    return await deletion_offsets(client._cluster, name, to_start("--before", lookup_for(before)), found, deadline)
