"""The settings in effect of a topic, queue, exchange or policy before and after a call, as rows of the kind CHANGE."""

from collections.abc import Collection, Iterator, Mapping
from fractions import Fraction

from quorumlog.common.amqp.arguments import ALTERNATE
from quorumlog.common.text import printable
from quorumlog.common.units import in_words
from quorumlog.node.amqp.arguments import policy_of
from quorumlog.node.broker.losses.routes import of_amqp_queue, of_exchange
from quorumlog.node.broker.losses.rows import Loss, of_queue
from quorumlog.node.metadata.configs import CONFIGS, effective
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import decode_table
from quorumlog.proto.internal_pb2 import ChangeAmqp

type _Values = Mapping[str, object]
"""By setting. None means that it is not set."""


def of_topic(name: str, before: Mapping[str, str], after: Mapping[str, str]) -> list[Loss]:
    """Setting a config to its default value is a change too: only a default retention waits for readers."""
    names = {key for key in before.keys() | after.keys() if before.get(key) != after.get(key)}
    row = Loss(kind=Loss.CHANGE, name=name, is_named=True)
    for side, configs in (row.before, before), (row.after, after):
        side.values.update({key: configs[key] for key in names if key in configs})
        defaults = sorted(key for key in names if key not in configs and key in CONFIGS)
        side.values.update({key: CONFIGS[key].default for key in defaults})
        side.defaults.extend(defaults)
        if _deletion_rule(before) != _deletion_rule(after):
            side.values["cleanup in effect"] = _deletion_rule(configs)
    return [row] if names else []


def _deletion_rule(configs: Mapping[str, str]) -> str:
    """What the retention and the cleanup policy come to together."""
    config = effective(configs)
    rules = []
    if config.retention_ms is not None:
        readers = "once known readers have them" if config.keeps_unread else "even if unread"
        rules.append(f"after {in_words(Fraction(config.retention_ms, 1000))}, {readers}")
    if config.retention_bytes is not None:
        rules.append("beyond retention.bytes, even if unread")
    if config.compact:
        rules.append("when their key has a newer one")
    return f"records go {'; '.join(rules)}" if rules else "off"


def of_work_queue(before: pb.Queue, after: pb.Queue) -> list[Loss]:
    """The client compares these, because it has the names and units that users know."""
    row = of_queue(before, Loss.CHANGE, 0)
    row.is_named = True
    row.before.queue.CopyFrom(before.policy)
    row.after.queue.CopyFrom(after.policy)
    return [row] if before.policy != after.policy else []


def under_policies(catalogue: CatalogueState, change: ChangeAmqp) -> Iterator[Loss]:
    """The policies that a change sets or deletes, and the queues and exchanges that it reaches."""
    topology = catalogue.amqp
    removed = next((topology.policies_of(one.vhost)[one.name] for one in change.remove.policies), None)
    for policy in change.put.policies:
        replaced = topology.policies_of(policy.vhost).get(policy.name, removed)  # the removed one is being renamed
        row = Loss(kind=Loss.CHANGE, owner=Loss.POLICY, name=policy.name)
        old = {} if replaced is None else _policy_values(replaced) | {"name": replaced.name}
        new = _policy_values(policy) | {"name": None if replaced is None else policy.name}
        yield from _differing(row, old, new)
    if removed is not None and not change.put.policies:
        yield from _differing(Loss(kind=Loss.CHANGE, owner=Loss.POLICY, name=removed.name), _policy_values(removed), {})
    for exchange in change.put.exchanges:
        current = topology.exchanges[exchange.vhost, exchange.name].definition
        row = of_exchange(exchange.vhost, exchange.name, Loss.CHANGE, 0)
        yield from _differing(row, _exchange_values(current), _exchange_values(exchange))
    altered = {stored.name: stored for stored in change.queues.put}
    for queue in change.put.queues:
        old = _queue_values(topology.queues[queue.vhost, queue.name], catalogue.queues.get(queue.stored_as))
        new = _queue_values(queue, altered.get(queue.stored_as))
        yield from _differing(of_amqp_queue(queue, Loss.CHANGE, 0), old, new)


def _policy_values(policy: pb.AmqpPolicy) -> dict[str, object]:
    reach = {"pattern": policy.pattern, "apply_to": policy.apply_to, "priority": policy.priority}
    return {**reach, **decode_table(policy.definition)}


def _exchange_values(exchange: pb.AmqpExchange) -> _Values:
    alternate = exchange.alternate if exchange.HasField("alternate") else None
    return {"policy": exchange.policy or None, ALTERNATE: alternate}


def _queue_values(queue: pb.AmqpQueue, stored: pb.Queue | None) -> dict[str, object]:
    """Named like a policy's keys. The limits are those of the stored queue, which `queue alter` may have changed."""
    values: dict[str, object] = {
        name.removeprefix("x-"): value for name, value in decode_table(queue.arguments).items()
    }
    values["policy"] = queue.policy or None
    if queue.stream:
        return values
    limits = policy_of(queue) if stored is None else stored.policy
    refusal = "reject-publish-dlx" if values.get("overflow") == "reject-publish-dlx" else "reject-publish"
    return values | {
        "message-ttl": limits.ttl_ms if limits.HasField("ttl_ms") else None,
        "max-length": limits.max_length if limits.HasField("max_length") else None,
        "max-length-bytes": limits.max_bytes if limits.HasField("max_bytes") else None,
        "overflow": "drop-head" if limits.drop_head else refusal,
        "delivery-limit": limits.max_attempts - 1 if limits.max_attempts else None,
        "rate": limits.rate or None,
        "max-running": limits.max_running if limits.HasField("max_running") else None,
    }


def _differing(row: Loss, before: _Values, after: _Values) -> Collection[Loss]:
    """Fill in the settings that differ. Returns the row, unless there are none."""
    names = [name for name in before.keys() | after.keys() if before.get(name) != after.get(name)]
    row.is_named = True
    for side, values in (row.before, before), (row.after, after):
        side.values.update({name: printable(str(values[name])) for name in names if values.get(name) is not None})
    return [row] if names else []
