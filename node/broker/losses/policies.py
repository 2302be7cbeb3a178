"""What a change of policies does. Only one applies to a queue, so any change may take settings away or bring others."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import Final

from quorumlog.common.units import in_words
from quorumlog.node.amqp.arguments import policy_of
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.losses import routes, settings
from quorumlog.node.broker.losses.counting import Counting, dead_letter_target, expires_ms
from quorumlog.node.broker.losses.jobs import lowers_limits, lowers_size, lowers_ttl
from quorumlog.node.broker.losses.partitions import lowers_retention
from quorumlog.node.broker.losses.routes import Edit, EditedVhost
from quorumlog.node.broker.losses.rows import Loss, counted_together
from quorumlog.node.metadata.configs import stream_configs
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import decode_table
from quorumlog.proto.internal_pb2 import ChangeAmqp

_SIZE_KEYS: Final = frozenset({"max-length", "max-length-bytes", "overflow"})
_RETENTION_KEYS: Final = frozenset({"max-age", "max-length-bytes"})


class PolicyLosses:
    """Compares the queues and exchanges that a decision would store with those that exist."""

    def __init__(self, context: BrokerContext, counting: Counting) -> None:
        self._catalogue = context.catalogue
        self._tasks = context.tasks
        self._counting = counting

    async def of(self, vhost: str, change: ChangeAmqp, *, is_edit: bool) -> list[Loss]:
        """`is_edit` says that the user has chosen the policy that a new one replaces."""
        catalogue = self._catalogue
        counting = self._counting
        edit = Edit(vhost=vhost, put=change.put)
        edited = EditedVhost(catalogue, edit)
        rows = [*settings.under_policies(catalogue, change), *edited.losses()]
        if not is_edit:
            rows += self._lost_policies(vhost, change, {row.name for row in rows if row.owner == Loss.POLICY})
        given_keys = {policy.name: decode_table(policy.definition).keys() for policy in change.put.policies}
        altered = {queue.name: queue for queue in change.queues.put}
        topics = change.queues.altered_topics
        counts = [counting.under_configs(catalogue.topics[topic.name], topic.configs) for topic in topics]
        expiring = []
        for new in change.put.queues:
            old = catalogue.amqp.queues[vhost, new.name]
            stored = altered.get(new.stored_as)
            target = dead_letter_target(stored, new, edited)
            if target is None:
                rows += _new_drops(old, new, given_keys.get(new.policy, ()))
            if may_expire := expires_ms(new) < expires_ms(old):
                expiring.append(new)
                target = None  # its messages are counted as going with it
            if stored is not None:
                counts.append(counting.under_limits(stored, target, may_expire=may_expire))
            elif not new.stored_as and (may_expire or lowers_limits(policy_of(old), policy_of(new))):
                counts.append(counting.transient_under_limits(new, target))
        if expiring:
            counts.append(self._on_expiry(edit, expiring, known=rows))
        return rows + await counted_together(self._tasks, counts)

    def _lost_policies(self, vhost: str, change: ChangeAmqp, changed: Collection[str]) -> Iterator[Loss]:
        """Those of the `changed` policies that exist: they are deleted or replaced."""
        removed = {policy.name for policy in change.remove.policies}
        for name in self._catalogue.amqp.policies_of(vhost).keys() & changed:
            reason = "" if name in removed else " as it is now: the new one has the same name, and replaces it"
            yield Loss(kind=Loss.DEFINITION, owner=Loss.POLICY, name=name, count=1, is_named=True, reason=reason)

    async def _on_expiry(self, edit: Edit, expiring: Sequence[pb.AmqpQueue], known: list[Loss]) -> list[Loss]:
        """The queues that would be deleted sooner when unused, and what goes with them beyond the `known` losses."""
        lost_anyway = {(row.kind, row.owner, row.name) for row in known}
        lasting = [queue.name for queue in expiring if queue.stored_as]  # what a transient one takes along goes anyway
        later = await self._counting.with_edit(replace(edit, removed_queues=lasting))
        rows = [row for row in later if (row.kind, row.owner, row.name) not in lost_anyway]
        for row in rows:
            row.is_named = False
            row.reason += ", when a queue expires"
        for queue in expiring:
            row = routes.of_amqp_queue(queue, Loss.DEFINITION)
            row.reason = f" with all its messages, once it has been unused for {in_words(expires_ms(queue) / 1000)}"
            rows.append(row)
        return rows


def _new_drops(old: pb.AmqpQueue, new: pb.AmqpQueue, given_keys: Collection[str]) -> Iterator[Loss]:
    """The limits that begin to drop a queue's messages although the user has not set them.

    They come from a policy that was hidden, or from the queue's own arguments.
    """
    limits = []
    if new.stream:
        if lowers_retention(stream_configs(old), stream_configs(new)) and _RETENTION_KEYS.isdisjoint(given_keys):
            limits.append("retention")
    else:
        if lowers_ttl(policy_of(old), policy_of(new)) and "message-ttl" not in given_keys:
            limits.append("time to live")
        if lowers_size(policy_of(old), policy_of(new)) and _SIZE_KEYS.isdisjoint(given_keys):
            limits.append("length limit")
    for limit in limits:
        row = routes.of_amqp_queue(new, Loss.GUARDED, 0)
        row.reason = f"from then on a {limit} drops messages that it keeps or refuses now"
        yield row
