"""Applies ACLs to topics, queues and routes.

A route is a stored rule that forwards messages, such as a binding or a dead-letter target. Its maker is the user who
set it up. The owners of a queue or exchange are the users, other than administrators, who may both read and create it.
"""

import shlex
from collections.abc import Container, Sequence
from typing import NamedTuple

from quorumlog.common.acls import (
    WILDCARD,
    Acl,
    AmqpResource,
    acl_to_wire,
    amqp_resource,
    denied,
    split_amqp_resource,
)
from quorumlog.node.metadata.amqp_topology import DEFAULT_VHOST
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.security.grants import USE, acl_operation, needed_match
from quorumlog.node.security.principals import deleted_user
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.names import DEAD_SUFFIX
from quorumlog.proto.queue_headers import DEAD_QUEUE


class Need(NamedTuple):
    """An ACL operation on one resource."""

    operation: str
    resource_type: str
    name: str
    amqp: bool = False
    """Whether `name` is an AMQP queue: an existing one, or one that would be created under this name."""


def topic_need(catalogue: CatalogueState, operation: str, name: str) -> Need:
    """Return the permission needed on a topic. A topic that stores an AMQP queue uses that queue's permissions.

    An implicit dead-letter queue uses those of its source: nobody has chosen its name, or granted anything on it.
    """
    if name in catalogue.letter_sources:
        source = catalogue.letter_sources[name]
        resource = amqp_resource(source.vhost, source.name) if source.vhost else source.name
        return Need(operation, "topic", resource, amqp=bool(source.vhost))
    if (queue := catalogue.amqp.replicated.get(name)) is not None:
        return Need(operation, "topic", amqp_resource(queue.vhost, queue.name), amqp=True)
    amqp = isinstance(name, AmqpResource) and name not in catalogue.topics and name not in catalogue.queues
    return Need(operation, "topic", name, amqp)


def queue_names(catalogue: CatalogueState, name: str) -> tuple[str, ...]:
    """Return the names that a user needs permission on to use a queue: the queue's, and its topic's if different."""
    if name in catalogue.letter_sources and not catalogue.letter_sources[name].vhost:
        return catalogue.letter_sources[name].queue, name  # a group's letters are not for every reader of its topic
    queue = catalogue.queues.get(name)
    return (name,) if queue is None or queue.topic == name else (name, queue.topic)


def permits(catalogue: CatalogueState, principal: str, *needs: Need) -> bool:
    """Whether the principal meets all `needs`, or permissions are off."""
    security = catalogue.security
    return not security.enabled or all(security.policy.allows(principal, *need) for need in needs)


def has_patterns(catalogue: CatalogueState, principal: str, vhost: str) -> bool:
    """Whether the principal has a RabbitMQ permission in a virtual host."""
    policy = catalogue.security.policy
    return bool(policy.rabbitmq.permissions(policy.names(principal), vhost))


def has_acls(catalogue: CatalogueState, principal: str, vhost: str) -> bool:
    """Whether ACLs give the principal a permission on any queue or exchange name of a virtual host."""
    allows_any = catalogue.security.policy.allows_any
    if vhost == DEFAULT_VHOST:
        return allows_any(principal, "", "/") or allows_any(principal, amqp_resource(vhost, "/"), None)
    return allows_any(principal, amqp_resource(vhost, ""), None)


def is_known(catalogue: CatalogueState, principal: str) -> bool:
    """Whether the principal is an existing user, or is named by an ACL or grant (as a certificate may be)."""
    security = catalogue.security
    return principal in security.users or principal in security.token_users or security.policy.mentions(principal)


def is_gone(catalogue: CatalogueState, maker: str) -> bool:
    """Whether a route's maker was deleted. So is a certificate that nothing names any more."""
    return bool(maker) and (bool(deleted_user(maker)) or not is_known(catalogue, maker))


def route_is_permitted(catalogue: CatalogueState, maker: str, needs: Sequence[Need], ends: Sequence[Need]) -> bool:
    """Whether a stored route may carry messages. `ends` name the queues or exchanges that it belongs to.

    A route uses its maker's current permissions. Replacing a user must not lose messages, so if the maker is unknown or
    has lost all access to `ends`, the permissions of the owners of `ends` apply instead. A deleted maker's successor
    may lack create, so an end without owners then has its readers. With nobody, only a route without a maker goes on.
    """
    if permits(catalogue, maker, *needs):
        return True
    policy = catalogue.security.policy
    if is_known(catalogue, maker) and any(
        policy.allows(maker, USE, end.resource_type, end.name, end.amqp) for end in ends
    ):
        return False
    heirs: list[str] = []
    for end in ends:
        resource = end.resource_type, end.name, end.amqp
        heirs += policy.owners(*resource) or (policy.readers(*resource) if is_gone(catalogue, maker) else ())
    return any(permits(catalogue, heir, *needs) for heir in heirs) if heirs else not maker


def dead_letter_refusal(catalogue: CatalogueState, queue: pb.Queue) -> pb.Error | None:
    """Return why a queue may not forward its dead letters now, or None.

    A user who has lost read permission on the topic must not keep receiving its records as dead letters.
    """
    if not catalogue.security.enabled or queue.by_administrator or queue.implicit_dead_letters:
        return None
    if not (queue.maker or queue.policy.follows_retention):  # no maker was recorded, as for all queues of release 0.2
        return None
    error = (_makers_refusal(catalogue, queue) if queue.maker else None) or _former_readers_refusal(catalogue, queue)
    if error is not None:
        command = f"quorumlog queue alter {queue.name} --dead-letters {queue.policy.dead_letters}"
        error.hint += f"; or, to permit the route as it is: {command}"
    return error


def _makers_refusal(catalogue: CatalogueState, queue: pb.Queue) -> pb.Error | None:
    source = topic_need(catalogue, "read", queue.name)
    dead = queue.policy.dead_letters
    targets = [topic_need(catalogue, "write", name) for name in queue_names(catalogue, dead)]
    needs = list[Need]()
    ends = [source]
    # A `follows_retention` queue yields to a retention that the topic's owner sets, so any reader may attach one.
    # Its dead letters must therefore stop when the user who set their target may no longer read the topic.
    if queue.policy.follows_retention:
        needs = [topic_need(catalogue, "read", queue.topic)]
        ends = [source, *targets]
    if dead != queue.name + DEAD_SUFFIX and not queue.maker_only_creates:
        needs += targets if queue.group else [source, *targets]
    else:
        # The default dead-letter queue, NAME.dead, needs no permission itself. But it may be attached to another team's
        # topic, so require write permission on that topic.
        needs += targets[1:]
    return None if route_is_permitted(catalogue, queue.maker, needs, ends) else refusal(catalogue, queue.maker, needs)


def _former_readers_refusal(catalogue: CatalogueState, queue: pb.Queue) -> pb.Error | None:
    """Refuse if dead letters would reach a user who has lost read permission on the topic.

    A user may normally read a queue's dead letters without permission to read its topic. But once the route's maker may
    not read the topic, forwarding stops in either of these cases:

    - The maker may still read the dead letters.
    - No reader of the queue may read the topic either, but one of them may read the dead letters.

    If no maker was recorded, the second case checks only the queue's owners for access to the dead letters.
    """
    policy = catalogue.security.policy
    maker = queue.maker
    read = topic_need(catalogue, "read", queue.topic)
    letters = topic_need(catalogue, "read", queue_names(catalogue, queue.policy.dead_letters)[-1])
    if permits(catalogue, maker, read):
        return None
    if is_known(catalogue, maker) and permits(catalogue, maker, letters):
        return refusal(catalogue, maker, [read])
    if permits(catalogue, WILDCARD, read, topic_need(catalogue, "read", queue.name)):
        return None  # everyone may read, so skip the search of all users
    readers = policy.readers("topic", queue.name, False)
    workers = readers + policy.readers("group", queue.group, False) if queue.group else readers
    if any(policy.allows(user, *read) for user in workers):
        return None
    team = readers if maker else policy.owners("topic", queue.name, False)
    return next((refusal(catalogue, user, [read]) for user in team if policy.allows(user, *letters)), None)


def _dead_letter_topic(catalogue: CatalogueState, name: str) -> bytes | None:
    """The id of the topic that stores a queue's dead letters."""
    queue = catalogue.queues.get(name)
    dead = None if queue is None else catalogue.queues.get(queue.policy.dead_letters)
    return None if dead is None else dead.topic_id


def redriven_to(catalogue: CatalogueState, header: pb.Header, topic_ids: Container[bytes | None]) -> str:
    """Return the queue to which a redrive would move a record with this header, or "" if there is none.

    The header must name a queue whose dead letters are stored in one of the topics in `topic_ids`.
    """
    if header.name != DEAD_QUEUE:
        return ""
    name = header.value.decode(errors="replace")
    return name if _dead_letter_topic(catalogue, name) in topic_ids else ""


def refusal(catalogue: CatalogueState, principal: str, needs: Sequence[Need]) -> pb.Error:
    """The error for a principal that lacks some of `needs`. Its hint says how to grant the missing ones."""
    if user := deleted_user(principal):
        return _deleted(user, needs)
    policy = catalogue.security.policy
    missing = [need for need in dict.fromkeys(needs) if not policy.allows(principal, *need)] or needs
    denies = sorted({acl for need in missing for acl in policy.denies(principal, *need)})
    operation, kind, name, _ = missing[0]
    denial = pb.Denial(principal=principal, operation=acl_operation(operation), resource=name)
    denial.remove.extend(map(acl_to_wire, denies))
    for need in missing:
        implied = need.operation == "describe" and any(one != need and one[1:3] == need[1:3] for one in missing)
        if not (implied or policy.grants(principal, *need)):
            denial.add.append(acl_to_wire(_acl_for(principal, need)))
    error = denied(kind, denial)
    if not denies and (hint := _pattern_hint(catalogue, principal, missing[0])):
        error.hint = hint
        error.denial.ClearField("add")
    return error


def _deleted(user: str, needs: Sequence[Need]) -> pb.Error:
    """Nothing can be granted to a deleted user, so the hint says what another one needs to inherit its route."""
    listed = ", ".join(f"{acl_operation(one.operation)} on {one.name!r}" for one in dict.fromkeys(needs))
    hint = f"give a user who is no administrator {listed}, and both create and read on the route's queue or exchange"
    return make_error(pb.NOT_AUTHORIZED, f"user {user!r} was deleted", hint=hint)


def _pattern_hint(catalogue: CatalogueState, principal: str, need: Need) -> str:
    """Return a hint that says which of the principal's RabbitMQ permission patterns to widen to meet `need`.

    Returns "" if the principal has no such pattern, or if widening it would not help.
    """
    vhost, name = split_amqp_resource(need.name)
    needed = needed_match(need.operation, need.resource_type, name)
    if not (needed and (need.amqp or need.resource_type == "exchange") and has_patterns(catalogue, principal, vhost)):
        return ""
    policy = catalogue.security.policy
    (right, matched) = needed
    if policy.rabbitmq.allow(policy.names(principal), need.operation, need.resource_type, need.name):
        # The pattern already matches, so widening it would not help: an ACL denies the default exchange.
        return ""
    return f"its {right} pattern must match {matched!r}: see quorumlog user permissions {shlex.quote(principal)}"


def _acl_for(principal: str, need: Need) -> Acl:
    """Return an ACL that grants `need`. A name with a wildcard or an unprintable character is cut to a prefix."""
    end = next((at for at, one in enumerate(need.name) if one == WILDCARD or not one.isprintable()), None)
    name = need.name[:end].rstrip()
    return Acl(
        principal, acl_operation(need.operation), need.resource_type, name or WILDCARD, name not in ("", need.name)
    )
