"""The AMQP part of the cluster metadata: virtual hosts, exchanges, queue definitions and bindings.

The topology has its own version, so that short-lived queues and bindings do not invalidate pending topic changes.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from quorumlog.common.amqp.arguments import DELAYED, DELAYED_PREFIX
from quorumlog.common.amqp.bindings import Binding, BindingIndex
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import decode_table
from quorumlog.proto.internal_pb2 import ChangeAmqp

DEFAULT_VHOST: Final = "/"
SERVER_NAMED: Final = "amq.gen-"
TOPICS_EXCHANGE: Final = "ql.topics"
"""The exchange that publishes to the topic named by the routing key."""
PREDECLARED: Final = {
    "": "direct",
    "amq.direct": "direct",
    "amq.fanout": "fanout",
    "amq.topic": "topic",
    "amq.headers": "headers",
    "amq.match": "headers",
}
_ENTRY_BYTES: Final = 1024


class Exchange(NamedTuple):
    """An exchange, and the bindings of which it is the source."""

    definition: pb.AmqpExchange
    bindings: BindingIndex


class Removal(NamedTuple):
    """What goes when some bindings are removed."""

    bindings: set[Binding]
    exchanges: set[tuple[str, str]]
    """The auto-delete exchanges that lose their last binding, by (virtual host, name)."""


class Topology:
    """The cluster's AMQP definitions. Exchanges and queues are keyed by (virtual host, name)."""

    def __init__(self, stored: ChangeAmqp | None = None) -> None:
        self.version = 0
        self.vhosts: set[str] = set()
        self.quorum_vhosts: set[str] = set()
        """The virtual hosts whose default queue type is quorum."""
        self.vhost_metadata: dict[str, pb.AmqpVhostMetadata] = {}
        """The description and tags of each virtual host that has any."""
        self._policies: dict[str, dict[str, pb.AmqpPolicy]] = {}
        self.delay_queues: dict[tuple[str, str], pb.AmqpQueue] = {}
        """The queue that holds each delayed exchange's messages, by (virtual host, exchange name)."""
        self.exchanges: dict[tuple[str, str], Exchange] = {}
        self.queues: dict[tuple[str, str], pb.AmqpQueue] = {}
        self.replicated: dict[str, pb.AmqpQueue] = {}
        """The replicated queues, by their `stored_as` name."""
        self.streams: dict[str, pb.AmqpQueue] = {}
        """The AMQP streams, by topic name. A stream is stored as a plain topic, with no work queue on it."""
        self.self_deleting: dict[str, pb.AmqpQueue] = {}
        """The replicated queues that have auto-delete or may have `x-expires`."""
        self.transient: dict[int, pb.AmqpQueue] = {}
        """The transient queues, by id."""
        self._bound_to: dict[tuple[str, str, bool], dict[Binding, str]] = {}
        """Maps (virtual host, destination, is an exchange) to its bindings, each with the user who created it."""
        self.binding_count = 0
        self._bindings_bytes = 0
        topics = pb.AmqpExchange(vhost=DEFAULT_VHOST, name=TOPICS_EXCHANGE, type="direct", durable=True)
        self._put(pb.AmqpTopology(vhosts=[DEFAULT_VHOST], exchanges=[topics]))
        if stored is not None:
            self._put(stored.put)
            self.version = stored.version

    @property
    def size_bytes(self) -> int:
        """The estimated memory use of the topology."""
        policies = sum(map(len, self._policies.values()))
        return self._bindings_bytes + 2 * _ENTRY_BYTES * (len(self.exchanges) + len(self.queues) + policies)

    @property
    def declared_exchanges(self) -> int:
        """The number of exchanges without the predeclared ones and `TOPICS_EXCHANGE`."""
        return len(self.exchanges) - len(self.vhosts) * len(PREDECLARED) - 1

    def policies_of(self, vhost: str) -> Mapping[str, pb.AmqpPolicy]:
        """Return the policies of a virtual host, by name."""
        return self._policies.get(vhost, {})

    @property
    def most_policies(self) -> int:
        """The highest number of policies in one virtual host."""
        return max(map(len, self._policies.values()), default=0)

    def is_delay_queue(self, stored_as: str) -> bool:
        """Whether the queue with this `stored_as` name holds the messages of a delayed exchange."""
        return stored_as in self.replicated and self.replicated[stored_as].name.startswith(DELAYED_PREFIX)

    def is_unused_delay_queue(self, queue: pb.AmqpQueue) -> bool:
        """Whether this is a delay queue whose exchange is gone, as happens with auto-delete."""
        key = queue.vhost, queue.name.removeprefix(DELAYED_PREFIX)
        return self.delay_queues.get(key) == queue and not self._is_delayed(key)

    def _is_delayed(self, key: tuple[str, str]) -> bool:
        return key in self.exchanges and self.exchanges[key].definition.type == DELAYED

    def has(self, binding: Binding) -> bool:
        """Whether the binding exists."""
        return binding in self._bound_to.get(_destination(binding), ())

    def maker_of(self, binding: Binding) -> str:
        """The user recorded as the binding's creator, or "". The binding stops routing if that user loses access."""
        return self._bound_to.get(_destination(binding), {}).get(binding, "")

    def binding_makers(self) -> Iterator[tuple[Binding, str]]:
        """Each binding, with its `maker_of`."""
        return (one for some in self._bound_to.values() for one in some.items())

    def sources_of(self, vhost: str, queue: str) -> list[str]:
        """The exchanges that a queue is bound to."""
        return sorted({binding.source for binding in self._bound_to.get((vhost, queue, False), ())})

    def bindings_to(self, vhost: str, name: str, *, is_exchange: bool) -> list[Binding]:
        """The bindings whose destination is this queue or exchange."""
        return list(self._bound_to.get((vhost, name, is_exchange), ()))

    def bindings_of_exchange(self, vhost: str, name: str) -> list[Binding]:
        """The bindings from and to an exchange."""
        exchange = self.exchanges.get((vhost, name))
        return [*exchange.bindings.all, *self._bound_to.get((vhost, name, True), ())] if exchange else []

    def removal_of(self, bindings: Iterable[Binding]) -> Removal:
        """An auto-delete exchange goes with its last binding, and takes the bindings to it along. Changes nothing."""
        removal = Removal(set(), set())
        removed_from = Counter[tuple[str, str]]()
        pending = list(bindings)
        while pending:
            binding = pending.pop()
            if binding in removal.bindings or not self.has(binding):
                continue
            removal.bindings.add(binding)
            key = binding.vhost, binding.source
            removed_from[key] += 1
            source = self.exchanges.get(key)
            if source and source.definition.auto_delete and removed_from[key] == len(source.bindings.all):
                removal.exchanges.add(key)
                pending += self._bound_to.get((*key, True), ())
        return removal

    def apply(self, change: ChangeAmqp) -> None:
        """Apply a change. The caller has checked that it is based on the current `version`."""
        self.version += 1
        self._put(change.put)
        self._unbind(map(Binding.of, change.remove.bindings))
        for queue in change.remove.queues:
            self._remove_queue(queue.vhost, queue.name)
        for one in change.remove.exchanges:
            self._unbind(self._remove_exchange(one.vhost, one.name))
        self.vhosts.difference_update(change.remove.vhosts)
        self.quorum_vhosts.difference_update(change.remove.vhosts, change.remove.quorum_vhosts)
        for policy in change.remove.policies:
            self._policies.get(policy.vhost, {}).pop(policy.name, None)
        for vhost in change.remove.vhosts:
            self._policies.pop(vhost, None)
            self.vhost_metadata.pop(vhost, None)
        for metadata in change.remove.vhost_metadata:
            self.vhost_metadata.pop(metadata.vhost, None)

    def on_queue_deleted(self, stored_as: str) -> None:
        """Remove the AMQP definition and bindings of a replicated queue that was deleted through any protocol."""
        if (queue := self.replicated.get(stored_as)) is not None:
            self._remove_queue(queue.vhost, queue.name)
        elif (DEFAULT_VHOST, stored_as) not in self.queues:
            self._remove_queue(DEFAULT_VHOST, stored_as)
        # A topology that was never used stays at version 0. Old log entries replay by this rule, so it must not change.
        if self.version:
            self.version += 1

    def _put(self, added: pb.AmqpTopology) -> None:
        self.vhosts.update(added.vhosts)
        self.quorum_vhosts.update(added.quorum_vhosts)
        self.vhost_metadata.update((one.vhost, one) for one in added.vhost_metadata)
        for policy in added.policies:
            self._policies.setdefault(policy.vhost, {})[policy.name] = policy
        predeclared = [
            pb.AmqpExchange(vhost=vhost, name=name, type=kind, durable=True)
            for vhost in added.vhosts
            for name, kind in PREDECLARED.items()
        ]
        for one in (*predeclared, *added.exchanges):
            kind = str(decode_table(one.arguments)["x-delayed-type"]) if one.type == DELAYED else one.type
            known = self.exchanges.get((one.vhost, one.name))
            self.exchanges[one.vhost, one.name] = Exchange(one, known.bindings if known else BindingIndex(kind))
        for queue in added.queues:
            self._put_queue(queue)
        for stored in added.bindings:
            if self.has(binding := Binding.of(stored)):
                self._bound_to[_destination(binding)][binding] = stored.maker
            elif source := self.exchanges.get((binding.vhost, binding.source)):
                source.bindings.add(binding)
                self._bound_to.setdefault(_destination(binding), {})[binding] = stored.maker
                self.binding_count += 1
                self._bindings_bytes += _size_of(binding)

    def _put_queue(self, queue: pb.AmqpQueue) -> None:
        self.queues[queue.vhost, queue.name] = queue
        if not queue.stored_as:
            self.transient[queue.queue_id] = queue
            return
        self.replicated[queue.stored_as] = queue
        if queue.stream:
            self.streams[queue.stored_as] = queue
        if queue.auto_delete or b"x-expires" in queue.arguments:
            self.self_deleting[queue.stored_as] = queue
        else:
            self.self_deleting.pop(queue.stored_as, None)
        if queue.name.startswith(DELAYED_PREFIX):
            self.delay_queues[queue.vhost, queue.name.removeprefix(DELAYED_PREFIX)] = queue

    def _remove_queue(self, vhost: str, name: str) -> None:
        if (queue := self.queues.pop((vhost, name), None)) is not None:
            self.replicated.pop(queue.stored_as, None)
            self.streams.pop(queue.stored_as, None)
            self.self_deleting.pop(queue.stored_as, None)
            self.transient.pop(queue.queue_id, None)
            if name.startswith(DELAYED_PREFIX):
                del self.delay_queues[key := (vhost, name.removeprefix(DELAYED_PREFIX))]
                if self._is_delayed(key):  # a delayed exchange cannot work without its queue
                    self._unbind(self._remove_exchange(*key))
        self._unbind(self._bound_to.get((vhost, name, False), ()))

    def _remove_exchange(self, vhost: str, name: str) -> list[Binding]:
        """Remove an exchange, and return the bindings from and to it for the caller to remove."""
        bindings = self.bindings_of_exchange(vhost, name)
        self.exchanges.pop((vhost, name), None)
        return bindings

    def _unbind(self, bindings: Iterable[Binding]) -> None:
        removal = self.removal_of(bindings)
        for binding in removal.bindings:
            destination = _destination(binding)
            del self._bound_to[destination][binding]
            if not self._bound_to[destination]:
                del self._bound_to[destination]
            self.binding_count -= 1
            self._bindings_bytes -= _size_of(binding)
            if source := self.exchanges.get((binding.vhost, binding.source)):
                source.bindings.remove(binding)
        for key in removal.exchanges:
            del self.exchanges[key]

    def describe(self) -> pb.AmqpTopology:
        """Return the whole topology, in sorted order."""
        bindings = sorted(binding for some in self._bound_to.values() for binding in some)
        return pb.AmqpTopology(
            vhosts=sorted(self.vhosts),
            quorum_vhosts=sorted(self.quorum_vhosts),
            vhost_metadata=[self.vhost_metadata[name] for name in sorted(self.vhost_metadata)],
            policies=[some[name] for _, some in sorted(self._policies.items()) for name in sorted(some)],
            exchanges=[self.exchanges[key].definition for key in sorted(self.exchanges)],
            queues=[self.queues[key] for key in sorted(self.queues)],
            bindings=[pb.AmqpBinding(**binding._asdict(), maker=self.maker_of(binding)) for binding in bindings],
        )

    def stored(self) -> ChangeAmqp | None:
        """Return the topology for a snapshot; None if it was never changed."""
        return ChangeAmqp(version=self.version, put=self.describe()) if self.version else None


def _destination(binding: Binding) -> tuple[str, str, bool]:
    return binding.vhost, binding.destination, binding.to_exchange


def _size_of(binding: Binding) -> int:
    return _ENTRY_BYTES + 384 * binding.routing_key.count(b".") + 32 * len(binding.arguments)
