"""Policies. The leader of `__cluster` works out their effect and logs it, so that `apply` matches no pattern."""

from collections.abc import Iterable, Sequence
from copy import copy
from functools import lru_cache
from typing import Any, Final

from quorumlog.common.amqp.arguments import (
    ALTERNATE,
    APPLY_TO,
    DELAYED_PREFIX,
    FAIR_KEYS,
    IGNORED_KEYS,
    PATTERN_CHARACTERS_MAX,
    QUEUE_KEYS,
    STORED_BYTES_MAX,
    STREAM_KEYS,
    check_policy_definition,
    is_policy_for,
)
from quorumlog.common.amqp.declared import queue_arguments, queue_type, without_policy
from quorumlog.common.amqp.patterns import SYNTAX_HINT
from quorumlog.node.amqp import streams
from quorumlog.node.amqp.arguments import in_effect, policy_of
from quorumlog.node.amqp.errors import ReplyCode, from_error, refused, refusing_invalid
from quorumlog.node.metadata.amqp_topology import TOPICS_EXCHANGE
from quorumlog.node.metadata.changes import stale_edit
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.metadata.key_placement import is_guarded, place_altered_queue
from quorumlog.node.metadata.queues import refuse_fairness, refuse_partitions
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.util.ignored import log_ignored
from quorumlog.node.util.patterns import matcher
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import decode_table
from quorumlog.proto.internal_pb2 import ChangeAmqp

POLICIES_MAX: Final = 256
"""The most policies in one virtual host. A declaration may be matched against them all."""
CHANGE_BYTES_MAX: Final = 12 << 20
_ALTERED: Final = (
    *("max_attempts", "ttl_ms", "max_length", "max_bytes", "drop_head"),
    *("rate", "max_running", "fair_by_key", "max_running_per_key"),
)


def check_policy(policy: pb.AmqpPolicy) -> None:
    """Raise AmqpError unless it is valid."""
    if not (0 < len(policy.name.encode()) <= 255 and policy.name.isprintable()):
        raise refused("the name of a policy needs 1 to 255 bytes of printable text")
    if policy.apply_to not in APPLY_TO:
        raise refused(f"a policy cannot apply to {policy.apply_to!r:.60}: use {', '.join(APPLY_TO)}")
    if len(policy.pattern) > PATTERN_CHARACTERS_MAX or len(policy.definition) > STORED_BYTES_MAX:
        raise refused(
            f"a pattern has at most {PATTERN_CHARACTERS_MAX} characters, and a definition {STORED_BYTES_MAX} bytes"
        )
    try:
        matcher(policy.pattern)
    except ValueError as invalid:
        raise refused(f"invalid pattern: {invalid}; {SYNTAX_HINT}") from None
    with refusing_invalid():
        check_policy_definition(definition := decode_table(policy.definition))
    for key in sorted(definition.keys() & IGNORED_KEYS):
        log_ignored("policy key", key)


@lru_cache(maxsize=4 * POLICIES_MAX)
def _is_for(kind: str, apply_to: str, definition: bytes) -> bool:
    return is_policy_for(kind, apply_to, decode_table(definition))


def _best(policies: Iterable[pb.AmqpPolicy], name: str, kind: str) -> pb.AmqpPolicy:
    """The match with the highest priority, then the first by name; an empty policy if there is none."""
    fitting = [one for one in policies if _is_for(kind, one.apply_to, one.definition)]
    fitting.sort(key=lambda one: (-one.priority, one.name))
    return next((one for one in fitting if matcher(one.pattern)(name)), pb.AmqpPolicy())


def queue_under(policies: Iterable[pb.AmqpPolicy], queue: pb.AmqpQueue) -> pb.AmqpQueue:
    """The queue with the best of these policies in effect. Conflicts with arguments end as in RabbitMQ."""
    kind = queue_type(queue)
    policy = _best(policies, queue.name, "streams" if queue.stream else f"{kind}_queues")
    if not (policy.name or queue.policy) or queue.ignores_policies or queue.name.startswith(DELAYED_PREFIX):
        return queue
    arguments: dict[str, Any] = queue_arguments(queue) | {"x-queue-type": kind}
    for key, value in (definition := decode_table(policy.definition)).items():
        if queue.stream and key in STREAM_KEYS and key != "consumer-timeout":
            arguments[f"x-{key}"] = value  # its retention follows the policy, even to a higher limit
        elif key in QUEUE_KEYS and (key != "delivery-limit" or kind == "quorum"):
            declared = arguments.setdefault(f"x-{key}", value)
            if isinstance(value, int):  # a negative delivery limit means none
                arguments[f"x-{key}"] = min(declared, value) if min(declared, value) >= 0 else max(declared, value)
            elif (key, kind) == ("overflow", "quorum"):
                arguments["x-overflow"] = value
    if queue.node_id:  # a transient queue takes replies and events, whose consumers seldom acknowledge
        definition = {key: value for key, value in definition.items() if key not in FAIR_KEYS}
    changed = copy(queue)
    if not queue.HasField("declared_arguments"):
        changed.declared_arguments = queue.arguments
        changed.partly_stored = True
    changed.policy = policy.name
    changed.arguments = in_effect(arguments, definition)
    return changed


def exchange_under(policies: Iterable[pb.AmqpPolicy], exchange: pb.AmqpExchange) -> pb.AmqpExchange:
    """The exchange with the best-matching policy applied."""
    if exchange.name in ("", TOPICS_EXCHANGE):
        return exchange
    policy = _best(policies, exchange.name, "exchanges")
    changed = without_policy(exchange)
    changed.policy = policy.name
    if not changed.HasField("alternate") and (alternate := decode_table(policy.definition).get(ALTERNATE)) is not None:
        changed.alternate = str(alternate)
        changed.alternate_from_policy = True
    return changed


def _check_storable(catalogue: CatalogueState, policy: pb.AmqpPolicy) -> None:
    check_policy(policy)
    error = catalogue.require(FeatureLevel.FAIR_QUEUES, "a policy with fair-by")  # until 0.10
    if error is not None and "fair-by" in decode_table(policy.definition):
        raise from_error(error, ReplyCode.PRECONDITION_FAILED)


def set_policy(catalogue: CatalogueState, policy: pb.AmqpPolicy, change: ChangeAmqp) -> None:
    """Add or replace a policy. Raises AmqpError."""
    set_policies(catalogue, policy.vhost, [policy], change)


def set_policies(catalogue: CatalogueState, vhost: str, policies: Sequence[pb.AmqpPolicy], change: ChangeAmqp) -> None:
    """Add or replace policies of one virtual host in one step. Raises AmqpError."""
    for policy in policies:
        _check_storable(catalogue, policy)
    before = catalogue.amqp.policies_of(vhost)
    changed = {policy.name: policy for policy in policies if before.get(policy.name) != policy}
    if len(after := {**before, **changed}) > POLICIES_MAX:
        raise refused(f"vhost {vhost!r} already has {POLICIES_MAX} policies: delete or merge some")
    if changed:
        change.put.policies.extend(changed.values())
        _reapply(catalogue, vhost, set(changed), after, change)


def replace_policy(catalogue: CatalogueState, old: pb.AmqpPolicy, new: pb.AmqpPolicy, change: ChangeAmqp) -> None:
    """Edit or rename a policy in one step, unless it differs from `old`. Raises AmqpError."""
    before = catalogue.amqp.policies_of(new.vhost)
    is_renamed = old.name != new.name
    if before.get(new.name) == new and not (is_renamed and old.name in before):
        return  # a repeated request
    if old.name not in before or _content(before[old.name]) != _content(old):
        raise from_error(stale_edit(f"policy {old.name!r}"), ReplyCode.PRECONDITION_FAILED)
    if not is_renamed:
        set_policy(catalogue, new, change)
        return
    if new.name in before:
        raise refused(f"there is a policy {new.name!r} already: delete it, or choose another name")
    _check_storable(catalogue, new)
    after = {**before, new.name: new}
    change.remove.policies.append(after.pop(old.name))
    change.put.policies.append(new)
    _reapply(catalogue, new.vhost, {old.name, new.name}, after, change)


def _content(policy: pb.AmqpPolicy) -> tuple[object, ...]:
    return policy.pattern, policy.apply_to, policy.priority, decode_table(policy.definition)


def delete_policy(catalogue: CatalogueState, policy: pb.AmqpPolicy, change: ChangeAmqp) -> None:
    """Delete a policy, if it exists. Raises AmqpError."""
    after = dict(catalogue.amqp.policies_of(policy.vhost))
    if after.pop(policy.name, None) is not None:
        change.remove.policies.append(policy)
        _reapply(catalogue, policy.vhost, {policy.name}, after, change)


def _reapply(
    catalogue: CatalogueState, vhost: str, changed: set[str], after: dict[str, pb.AmqpPolicy], change: ChangeAmqp
) -> None:
    def candidates(current: str) -> Iterable[pb.AmqpPolicy]:
        """The policies to match again. Unless `current` has changed, only a changed policy can beat it."""
        return after.values() if current in changed else [after[one] for one in (current, *changed) if one in after]

    for exchange, _ in catalogue.amqp.exchanges.values():
        if exchange.vhost == vhost and (result := exchange_under(candidates(exchange.policy), exchange)) != exchange:
            change.put.exchanges.append(result)
    for queue in catalogue.amqp.queues.values():
        if queue.vhost == vhost and (new := queue_under(candidates(queue.policy), queue)) != queue:
            put_queue(catalogue, queue, new, change)
    if change.ByteSize() > CHANGE_BYTES_MAX:
        raise refused("that changes too many queues at once: first give some of them a policy of a higher priority")


def put_queue(catalogue: CatalogueState, old: pb.AmqpQueue, new: pb.AmqpQueue, change: ChangeAmqp) -> None:
    """Store a definition, and pass what a policy has changed on to the queue that holds its messages."""
    change.put.queues.append(new)
    if old.stream:
        streams.follow_policy(catalogue, old, new, change)
    elif old.stored_as and new != old:
        change.queues.catalogue_version = catalogue.catalogue_version
        change.queues.put.append(catalogue.queues[old.stored_as])
        stored = change.queues.put[-1]
        _alter(stored.policy, policy_of(old), policy_of(new))
        partitions = len(catalogue.topics[old.stored_as].partitions)
        if error := refuse_partitions(stored, partitions) or refuse_fairness(catalogue, stored):
            raise from_error(error, ReplyCode.PRECONDITION_FAILED)
        if partitions > 1 and is_guarded(stored) and not is_guarded(catalogue.queues[old.stored_as]):
            raise refused(
                f"queue {old.name!r} has {partitions} partitions, so its backlog must be checked for a limit on each "
                f"key: first run `quorumlog queue alter NAME --fair-by key --max-running-per-key N`"
            )
        place_altered_queue(catalogue, change.queues, stored)


def _alter(stored: pb.QueuePolicy, before: pb.QueuePolicy, after: pb.QueuePolicy) -> None:
    """Change only what differs, so that other settings of `quorumlog queue alter` stay."""
    old, new = ({field.name: value for field, value in one.ListFields()} for one in (before, after))
    for name in _ALTERED:
        if old.get(name) != new.get(name):
            stored.ClearField(name)
            if name in new:
                setattr(stored, name, new[name])
