"""The routes that would break with a queue or an exchange. Reads only the cluster metadata.

A row names a queue or an exchange of AMQP as an ACL does, with its virtual host.
"""

from collections import Counter
from collections.abc import Iterator

from quorumlog.common.acls import amqp_resource
from quorumlog.common.amqp.arguments import DELAYED_PREFIX
from quorumlog.node.broker.losses.rows import Loss, of_queue
from quorumlog.node.metadata.amqp_topology import DEFAULT_VHOST, Topology
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import decode_table


def of_amqp_queue(queue: pb.AmqpQueue, kind: Loss.Kind.ValueType, count: int = 1) -> Loss:
    """What a queue that AMQP has declared would lose."""
    name = queue.stored_as or amqp_resource(queue.vhost, queue.name)
    return Loss(kind=kind, owner=Loss.QUEUE, name=name, count=count)


def of_exchange(vhost: str, name: str, kind: Loss.Kind.ValueType, count: int = 1) -> Loss:
    """What an exchange would lose."""
    return Loss(kind=kind, owner=Loss.EXCHANGE, name=amqp_resource(vhost, name), count=count)


def to_stored(catalogue: CatalogueState, stored_as: str) -> Iterator[Loss]:
    """The routes to the work queue or stream of this name."""
    for source in sorted(catalogue.dead_letter_sources.get(stored_as, ())):
        yield of_queue(catalogue.queues[source], Loss.DEAD_LETTER_ROUTE, 1)
    if (declared := catalogue.amqp.replicated.get(stored_as)) is None:
        if (DEFAULT_VHOST, stored_as) not in catalogue.amqp.queues:
            yield from to_queue(catalogue.amqp, DEFAULT_VHOST, stored_as)
    elif catalogue.amqp.is_delay_queue(stored_as):  # its exchange goes with it
        name = declared.name.removeprefix(DELAYED_PREFIX)
        yield of_exchange(declared.vhost, name, Loss.DEFINITION)
        yield from through_exchange(catalogue.amqp, declared.vhost, name)
    else:
        yield from to_queue(catalogue.amqp, declared.vhost, declared.name)


def to_queue(topology: Topology, vhost: str, name: str) -> Iterator[Loss]:
    """A queue's bindings, and the routes for dead letters and unroutable messages that end only there."""
    bindings = topology.bindings_to(vhost, name, is_exchange=False)
    counts = Counter(binding.source for binding in bindings)
    for source, count in counts.items():
        yield of_exchange(vhost, source, Loss.BINDINGS, count)
    emptied = {one for one, count in counts.items() if count == len(topology.exchanges[vhost, one].bindings.all)}
    yield from _alternates_to(topology, vhost, emptied)
    keys = {(binding.source, binding.routing_key) for binding in bindings} | {("", name.encode())}
    for queue, exchange, key in _dead_letter_routes(topology, vhost):
        if queue.name != name and (exchange in emptied or (exchange, key) in keys):
            yield of_amqp_queue(queue, Loss.DEAD_LETTER_ROUTE)


def through_exchange(topology: Topology, vhost: str, name: str) -> Iterator[Loss]:
    """An exchange's own bindings, and the routes of others that lead to it."""
    if (exchange := topology.exchanges.get((vhost, name))) is None:
        return
    yield of_exchange(vhost, name, Loss.BINDINGS, len(exchange.bindings.all))
    for binding in topology.bindings_to(vhost, name, is_exchange=True):
        if binding.source != name:
            yield of_exchange(vhost, binding.source, Loss.BINDINGS)
    yield from _alternates_to(topology, vhost, {name})
    for queue, target, _ in _dead_letter_routes(topology, vhost):
        if target == name:
            yield of_amqp_queue(queue, Loss.DEAD_LETTER_ROUTE)


def _alternates_to(topology: Topology, vhost: str, targets: set[str]) -> Iterator[Loss]:
    for (host, name), (exchange, _) in topology.exchanges.items() if targets else ():
        if host == vhost and exchange.HasField("alternate") and exchange.alternate in targets - {name}:
            yield of_exchange(vhost, name, Loss.ALTERNATE_ROUTE)


def _dead_letter_routes(topology: Topology, vhost: str) -> Iterator[tuple[pb.AmqpQueue, str, bytes | None]]:
    """Each queue that has a dead-letter exchange, with that and its fixed routing key."""
    for queue in topology.queues.values():
        if queue.vhost == vhost and b"x-dead-letter-exchange" in queue.arguments:
            arguments = decode_table(queue.arguments)
            key = arguments.get("x-dead-letter-routing-key")
            if (exchange := arguments.get("x-dead-letter-exchange")) is not None:
                yield queue, str(exchange), None if key is None else str(key).encode(errors="surrogateescape")
