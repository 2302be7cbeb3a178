"""Lists, creates, configures and deletes topics."""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import replace

from quorumlog.aio.activity.admin import ask_activity
from quorumlog.aio.queueing.names import delayed_exchanges, is_stream
from quorumlog.descriptions import ConfigEntry
from quorumlog.errors import NotAuthorized, Retriable, UnknownGroup
from quorumlog.node.metadata.configs import CONFIGS
from quorumlog.node.web.accounts import TIMEOUT, Account
from quorumlog.node.web.arguments import Arguments, Json
from quorumlog.node.web.errors import invalid
from quorumlog.proto import activity_pb2 as ap
from quorumlog.tools.diagnosis.view import TopicRow
from quorumlog.tools.forms.descriptions import holders_json, topic_json

_STATISTICS = ("size_bytes", "records_per_second", "leaderless", "under_replicated")


async def list_all(account: Account, arguments: Arguments) -> Json:
    """Return the topics. Their statistics are null for a user who may not describe the cluster."""
    view = await account.monitor.view()
    statistics = {row.topic: row for row in view.topics} if view else {}
    nodes_down = view is not None and any(node.replicas is None for node in view.nodes)
    records = Counter[str]()
    for one in (await account.monitor.snapshot()).sample.partitions.values() if view else ():
        records[one.latest.topic] += one.latest.high_watermark - one.latest.log_start_offset
    topics = await account.client.topics.list(timeout=TIMEOUT)
    queues = await _queues(account)
    exchanges = await _exchanges(account, (one.name for one in topics))
    kind = arguments.choice("kind", ("all", "logs", "queues"))
    rows = (
        {
            "topic": topic.name,
            "display_name": (queues.get(topic.name) or exchanges.get(topic.name, {})).get("name", topic.name),
            "partitions": len(topic.partitions),
            "replicas": max((len(one.replicas) for one in topic.partitions), default=0),
            "configs": dict(topic.configs),
            "records": records.get(topic.name),
            "queue": queues.get(topic.name),
            "exchange": exchanges.get(topic.name),
            **_statistics(statistics.get(topic.name), len(topic.partitions), nodes_down),
        }
        for topic in topics
        if kind in ("all", "queues" if topic.name in queues or topic.name in exchanges else "logs")
    )
    return {"topics": arguments.page(rows, "topic", "display_name")}


def _statistics(row: TopicRow | None, partitions: int, nodes_down: bool) -> Json:
    found = {name: getattr(row, name, None) for name in _STATISTICS}
    if nodes_down:  # no node reports a partition whose replicas are all down
        found["leaderless"] = max(0, partitions - (row.partitions - row.leaderless if row else 0))
    return found


async def _queues(account: Account, topic: str | None = None) -> dict[str, Json]:
    """The queues that have a topic of their own, by that topic."""
    request = ap.ActivityRequest(queues=True, queue=topic, without_counts=True)
    latest = max(await ask_activity(account.cluster, request, TIMEOUT), key=lambda answer: answer.metadata_index)
    owners = (one.definition for one in latest.queues if one.topic and one.topic == one.definition.stored_as)
    return {one.stored_as: {"vhost": one.vhost, "name": one.name} for one in owners}


async def _exchanges(account: Account, topics: Iterable[str]) -> dict[str, Json]:
    delayed = await delayed_exchanges(account.client.amqp, topics)
    return {name: {"vhost": one.vhost, "name": one.name} for name, one in delayed.items()}


def titled(handler: Callable[..., Awaitable[Json]]) -> Callable[..., Awaitable[Json]]:
    """Add to a topic's page the AMQP queue or delayed exchange that is stored under its name."""

    async def page(account: Account, arguments: Arguments, name: str) -> Json:
        result = await handler(account, arguments, name)
        queue = None
        if name.startswith("amqp."):  # see stored_name
            with suppress(Retriable):
                queue = (await _queues(account, name)).get(name)
        return result | {"queue": queue, "exchange": (await _exchanges(account, [name])).get(name)}

    return page


async def describe(account: Account, _: Arguments, name: str) -> Json:
    """Return a topic with all its settings."""
    topic = await account.client.topics.describe(name, timeout=TIMEOUT)
    entries = {entry.name: entry for entry in topic.config_entries}
    policy = CONFIGS["cleanup.policy"]  # nodes list it only once it is set
    entries.setdefault(policy.name, ConfigEntry(policy.name, policy.default, True, policy.help))
    return topic_json(replace(topic, config_entries=tuple(entries[key] for key in sorted(entries))))


async def summary(account: Account, _: Arguments, name: str) -> Json:
    """Return what any node knows of a topic, even while the cluster has no metadata leader."""
    return topic_json((await account.cluster.topic(name, TIMEOUT)).description)


async def consumers(account: Account, arguments: Arguments, name: str) -> Json:
    """Return the groups and queues that read a topic, and those for which it keeps overdue records."""
    client = account.client
    rows = []
    await account.cluster.topic(name, TIMEOUT)  # raises UnknownTopic
    try:
        known = (await account.monitor.snapshot()).sample.examination.coordinated.groups
        names = [
            group
            for group, told in known.items()
            if any(one.partition.topic == name for one in told.offsets)
            or any(name in one.topics for one in told.members)
        ]
    except NotAuthorized:
        names = [one.group for one in await client.groups.list(timeout=TIMEOUT)]
    for group in sorted(names):
        with suppress(UnknownGroup, NotAuthorized):
            found = await client.groups.describe(group, timeout=TIMEOUT)
            lags = [one.lag for one in found.offsets if one.topic == name]
            if (members := sum(name in one.topics for one in found.members)) or lags:
                rows.append({"kind": "group", "name": group, "vhost": None, "members": members, "lag": sum(lags)})
    rows += [
        {
            "kind": "queue",
            "name": one.name,
            "vhost": one.vhost,
            "members": one.consumers,
            "lag": None if is_stream(one) else one.ready,
        }
        for one in await client.activity.queues(timeout=TIMEOUT)
        if one.topic == name
    ]
    held = await client.topics.holders(name, timeout=TIMEOUT)
    return {"consumers": arguments.page(rows, "name"), **holders_json(held)}


async def create(account: Account, arguments: Arguments) -> Json:
    """Create a topic."""
    topic = await account.client.topics.create(
        arguments.text("name").strip(),
        partitions=arguments.number("partitions", 1),
        replicas=arguments.number("replicas", 1),
        configs=_configs(arguments),
        timeout=TIMEOUT,
    )
    return topic_json(topic)


async def alter(account: Account, arguments: Arguments, name: str) -> Json:
    """Change settings, where null restores the default, or raise the number of partitions."""
    topics = account.client.topics
    total = arguments.number("partitions", 1)
    if (total is None) == (not arguments.mapping("configs")):
        raise invalid("give either configs or partitions")
    if total is not None:
        return topic_json(await topics.add_partitions(name, total=total, timeout=TIMEOUT))
    configs = _configs(arguments)
    if arguments.mapping("configs").get("cleanup.policy") == "":
        # An empty field means the default, but saving an empty policy unchanged must not turn retention on.
        present = (await topics.describe(name, timeout=TIMEOUT)).configs
        if present.get("cleanup.policy") == "":
            configs["cleanup.policy"] = ""
    reset = sorted(arguments.mapping("configs").keys() - configs.keys())
    return topic_json(await topics.alter(name, set=configs, reset=reset, timeout=TIMEOUT))


async def delete(account: Account, _: Arguments, name: str) -> Json:
    """Delete a topic."""
    await account.client.topics.delete(name, timeout=TIMEOUT)
    return {"topic": name, "deleted": True}


def _configs(arguments: Arguments) -> dict[str, str]:
    return {name: str(value).strip() for name, value in arguments.mapping("configs").items() if value not in (None, "")}
