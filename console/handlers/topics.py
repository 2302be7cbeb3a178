"""Lists, creates, configures and deletes topics."""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress

from quorumlog.aio.activity.admin import ask_activity
from quorumlog.aio.cluster import Deadline
from quorumlog.aio.queueing.names import delayed_exchanges, group_kind, is_stream
from quorumlog.aio.queueing.queue_calls import queues_of_topic
from quorumlog.common.findings.archives import ARCHIVE_ID, is_archive_group, only_archived
from quorumlog.common.text import first_few
from quorumlog.console.accounts import TIMEOUT, Account
from quorumlog.console.arguments import Arguments, Json
from quorumlog.console.errors import invalid
from quorumlog.console.handlers import mqtt
from quorumlog.console.handlers.groups import standings_of
from quorumlog.console.handlers.operating import guard_of, preview_json, warnings_json
from quorumlog.console.handlers.topic_settings import given_configs
from quorumlog.errors import NotAuthorized, Retriable
from quorumlog.proto import activity_pb2 as ap
from quorumlog.proto.names import MQTT_MESSAGES
from quorumlog.records import TopicPartition
from quorumlog.tools.diagnosis.consumers import first_readable
from quorumlog.tools.diagnosis.sample import Sample
from quorumlog.tools.diagnosis.view import TopicRow
from quorumlog.tools.notation.descriptions import archived_json, holders_json, topic_json
from quorumlog.tools.operations.topics import create_topic, delete_topic, replication_factor
from quorumlog.util.durations import period_seconds

_ARCHIVED_SECONDS = 2.0
_GROUPS_SECONDS = 2.0
_STATISTICS = ("size_bytes", "records_per_second", "leaderless", "under_replicated")


async def list_all(account: Account, arguments: Arguments) -> Json:
    """Return the topics. Their statistics are null for a user who may not describe the cluster."""
    snapshot = await account.monitor.snapshot() if await account.monitor.view() else None
    statistics = {row.topic: row for row in snapshot.view.topics} if snapshot else {}
    silent_nodes = snapshot.silent_nodes if snapshot else []
    records = Counter[str]()
    for one in snapshot.sample.partitions.values() if snapshot else ():
        records[one.latest.topic] += one.latest.high_watermark - first_readable(one.latest)
    unserved = _unserved_topics(snapshot.sample) if snapshot else None
    topics = await account.client.topics.list(timeout=TIMEOUT)
    queues = await queues_by_topic(account)
    exchanges = await _exchanges(account, (one.name for one in topics))
    kind = arguments.choice("kind", ("all", "logs", "queues"))
    rows = (
        {
            "topic": topic.name,
            "display_name": (queues.get(topic.name) or exchanges.get(topic.name, {})).get("name", topic.name),
            "partitions": len(topic.partitions),
            "replicas": replication_factor(topic),
            "configs": dict(topic.configs),
            "records": records.get(topic.name),
            "has_unserved_archive": None if unserved is None else topic.name in unserved,
            "serves_archive": ARCHIVE_ID in topic.configs,
            "queue": queues.get(topic.name),
            "exchange": exchanges.get(topic.name),
            **_statistics(statistics.get(topic.name), len(topic.partitions), bool(silent_nodes)),
        }
        for topic in topics
        if kind in ("all", "queues" if topic.name in queues or topic.name in exchanges else "logs")
    )
    return {
        "topics": arguments.page(rows, "topic", "display_name"),
        "unknown": account.monitor.answers.on_nodes(silent_nodes, "the replicas"),
        "age_seconds": snapshot.age_seconds if snapshot else 0,
    }


def _unserved_topics(sample: Sample) -> set[str]:
    """The topics with older records in an archive that the nodes do not serve."""
    archives = [group.archived for group in sample.groups.values() if group.archived]
    found = set()
    for log in (one.latest for one in sample.partitions.values()):
        place = TopicPartition(log.topic, log.partition)
        stored = [archive[place] for archive in archives if place in archive]
        if not log.HasField("archive_start_offset") and only_archived(stored, log.log_start_offset):
            found.add(log.topic)
    return found


def _statistics(row: TopicRow | None, partitions: int, nodes_down: bool) -> Json:
    found = {name: getattr(row, name, None) for name in _STATISTICS}
    if nodes_down:  # no node reports a partition whose replicas are all down
        found["leaderless"] = max(0, partitions - (row.partitions - row.leaderless if row else 0))
        if row is None or row.partitions < partitions:
            found |= dict.fromkeys(("records", "size_bytes"))
    return found


async def queues_by_topic(account: Account, topic: str | None = None) -> dict[str, Json]:
    """The queues that have a topic of their own, by that topic."""
    request = ap.ActivityRequest(queues=True, queue=topic, without_counts=True)
    latest = max(await ask_activity(account.cluster, request, TIMEOUT), key=lambda answer: answer.metadata_index)
    owners = (one.definition for one in latest.queues if one.topic and one.topic == one.definition.stored_as)
    return {one.stored_as: {"vhost": one.vhost, "name": one.name} for one in owners}


async def _exchanges(account: Account, topics: Iterable[str]) -> dict[str, Json]:
    delayed = await delayed_exchanges(account.client.amqp, topics)
    return {name: {"vhost": one.vhost, "name": one.name} for name, one in delayed.items()}


async def archived(account: Account, name: str) -> Json:
    """Return the offsets that only an archive has. They are null while that cannot be learned at once."""
    with suppress(Retriable):
        if all((await account.cluster.topic(name, TIMEOUT)).leaders):
            return archived_json(await account.client.topics.archived_offsets(name, timeout=_ARCHIVED_SECONDS))
    return archived_json(None)


def titled(handler: Callable[..., Awaitable[Json]]) -> Callable[..., Awaitable[Json]]:
    """Add to a topic's page the AMQP queue or delayed exchange that is stored under its name, and its archive."""

    async def page(account: Account, arguments: Arguments, name: str) -> Json:
        result = await handler(account, arguments, name)
        result |= await archived(account, name)
        result["serves_archive"] = ARCHIVE_ID in (await account.cluster.topic(name, TIMEOUT)).description.configs
        queue = None
        if name.startswith("amqp."):  # see stored_name
            with suppress(Retriable):
                queue = (await queues_by_topic(account, name)).get(name)
        return result | {"queue": queue, "exchange": (await _exchanges(account, [name])).get(name)}

    return page


async def summary(account: Account, _: Arguments, name: str) -> Json:
    """Return what any node knows of a topic, even while the cluster has no metadata leader."""
    return topic_json((await account.cluster.topic(name, TIMEOUT)).description)


async def consumers(account: Account, arguments: Arguments, name: str) -> Json:
    """Return the groups, queues and MQTT sessions that read a topic, and for whom it keeps overdue records."""
    client = account.client
    rows = []
    is_sampled = True
    await account.cluster.topic(name, TIMEOUT)  # raises UnknownTopic
    try:
        snapshot = await account.monitor.snapshot()
        known = snapshot.sample.examination.coordinated.groups
        names = [
            group
            for group, told in known.items()
            if name in told.topics
            or any(one.partition.topic == name for one in told.offsets)
            or any(name in one.topics for one in told.members)
        ]
        unknown = account.monitor.unknown_lags(snapshot, names) + account.monitor.unknown_groups(snapshot)
    except NotAuthorized:
        is_sampled = False
        groups, unknown = await account.monitor.list_groups()
        names = [one.group for one in groups]
    for group, found in await standings_of(account, sorted(names)):
        members = sum(name in one.topics for one in found.members)
        if members or any(one["topic"] == name for one in found.offsets):
            row = {"kind": "group", "name": group, "vhost": None, "members": members, "lag": found.lag(name)}
            rows.append(row | {"archiver": is_archive_group(group)})
            if row["lag"] is None and not is_sampled:
                unknown += found.unknown
    rows += await _queue_readers(account, name)
    if name == MQTT_MESSAGES:
        sessions, unseen = await mqtt.readers(account)
        rows += sessions
        unknown += unseen
    held = await client.topics.holders(name, timeout=TIMEOUT)
    numbers = first_few([str(one) for one in held.unknown_partitions])
    what = f"who holds overdue records in partition {numbers}"
    unknown += account.monitor.answers.unknown("holders", held.unknown_partitions, what, "no leader can tell")
    return {"consumers": arguments.page(rows, "name"), **holders_json(held), "unknown": unknown}


async def _queue_readers(account: Account, topic: str) -> list[Json]:
    """A queue through which a group reads is listed as that group."""
    queues = [one for one in await account.client.activity.queues(timeout=TIMEOUT) if one.topic == topic]
    definitions = {}
    with suppress(Retriable):  # a listing must work without a metadata leader
        found = await queues_of_topic(account.cluster, topic, Deadline(_GROUPS_SECONDS)) if queues else []
        definitions = {one.name: one for one in found if one.group}
    rows = []
    for one in queues:
        row = {
            "kind": "queue",
            "name": one.name,
            "queue": one.name,
            "vhost": one.vhost,
            "members": one.consumers if one.complete else None,
            "lag": one.ready if one.complete and not is_stream(one) else None,
            "archiver": False,
        }
        if (definition := definitions.get(one.stored_as or "")) is not None:
            row |= {"kind": group_kind(definition), "name": definition.group}
        rows.append(row)
    return rows


async def create(account: Account, arguments: Arguments) -> Json:
    """Create a topic. Unlike `retention.ms`, the name `retention` gives no unit, so its value must."""
    configs = given_configs(arguments)
    if arguments.has("retention"):
        if "retention.ms" in configs:
            raise invalid("give either retention or retention.ms")
        retention = str(arguments.given["retention"]).strip()
        if retention != "-1":
            period_seconds("retention", retention)
        configs["retention.ms"] = retention
    result = await create_topic(
        account.client,
        guard_of(arguments),
        arguments.text("name").strip(),
        partitions=arguments.number("partitions", 1),
        replicas=arguments.number("replicas", 1),
        configs=configs,
    )
    return topic_json(result.value.topic) | warnings_json(result)


async def delete(account: Account, arguments: Arguments, name: str) -> Json:
    """Delete a topic."""
    guard = guard_of(arguments)
    result = await delete_topic(account.client, guard, name)
    return {"topic": name, "deleted": not guard.dry_run} | preview_json(guard, result) | warnings_json(result)
