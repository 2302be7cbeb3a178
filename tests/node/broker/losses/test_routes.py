"""The preview of an edit of the AMQP topology says what applying it does."""

import random
from collections import Counter

from quorumlog.common.amqp.bindings import Binding
from quorumlog.node.amqp.message import from_record
from quorumlog.node.amqp.routing import Routes
from quorumlog.node.broker.losses.routes import Edit, EditedVhost
from quorumlog.node.broker.losses.rows import Loss
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import decode_table, encode_table
from quorumlog.proto.internal_pb2 import ChangeAmqp

EXCHANGES = ["e0", "e1", "e2", "e3", "e4"]
QUEUES = ["q0", "q1", "q2"]
KEYS = [b"a", b"b"]


def random_catalogue(rng):
    put = pb.AmqpTopology()
    for name in EXCHANGES:
        kind = rng.choice(["direct", "fanout", "topic"])
        alternate = rng.choice([None, None, *EXCHANGES])
        put.exchanges.add(vhost="/", name=name, type=kind, auto_delete=rng.random() < 0.6, alternate=alternate)
    for number, name in enumerate(QUEUES):
        route = {"x-dead-letter-exchange": rng.choice(EXCHANGES), "x-dead-letter-routing-key": rng.choice("ab")}
        put.queues.add(vhost="/", name=name, queue_id=number, node_id=1, arguments=encode_table(route))
    for _ in range(8):
        target = rng.choice(EXCHANGES + QUEUES)
        ends = {"source": rng.choice(EXCHANGES), "destination": target, "to_exchange": target in EXCHANGES}
        put.bindings.add(vhost="/", routing_key=rng.choice(KEYS), **ends)
    catalogue = CatalogueState()
    catalogue.amqp.apply(ChangeAmqp(put=put))
    return catalogue


def random_removal(rng, topology):
    """The same removal as a preview's edit, and as a command."""
    match rng.choice(["queue", "exchange", "binding"]):
        case "queue":
            name = rng.choice(QUEUES)
            return Edit(vhost="/", removed_queues=[name]), {"queues": [{"vhost": "/", "name": name}]}
        case "exchange":
            name = rng.choice(EXCHANGES)
            return Edit(vhost="/", removed_exchanges=[name]), {"exchanges": [{"vhost": "/", "name": name}]}
    binding = rng.choice(topology.describe().bindings)
    return Edit(vhost="/", removed_bindings=[Binding.of(binding)]), {"bindings": [binding]}


def bindings_by_source(topology):
    return Counter(binding.source for binding in topology.describe().bindings)


def with_routed_dead_letters(catalogue):
    """The queues whose dead letters the node's own routing gets to a queue."""
    found = set()
    for queue in catalogue.amqp.queues.values():
        exchange, key = decode_table(queue.arguments).values()
        if Routes(catalogue).route("/", exchange, from_record(pb.Record(), b""), [key.encode()]):
            found.add(queue.name)
    return found


def test_a_preview_lists_exactly_the_exchanges_bindings_and_dead_letter_routes_that_go():
    seen = Counter()
    for seed in range(200):
        rng = random.Random(seed)
        catalogue = random_catalogue(rng)
        topology = catalogue.amqp
        edit, removed = random_removal(rng, topology)
        rows = list(EditedVhost(catalogue, edit).losses())
        bindings = bindings_by_source(topology)
        routed = with_routed_dead_letters(catalogue)
        may_go = {name for name in bindings if topology.exchanges["/", name].definition.auto_delete}

        topology.apply(ChangeAmqp(remove=removed))

        left = bindings_by_source(topology)
        gone = {name for name in EXCHANGES if ("/", name) not in topology.exchanges}
        assert gone == (may_go - left.keys()).union(edit.removed_exchanges), seed
        assert all(one.destination not in gone for one in topology.describe().bindings), seed
        assert {row.name for row in rows if row.kind == Loss.DEFINITION} == gone - set(edit.removed_exchanges), seed
        assert (
            Counter(row.name for row in rows if row.kind == Loss.BINDINGS for _ in range(row.count)) == bindings - left
        )
        remaining = {queue.name: decode_table(queue.arguments) for queue in topology.queues.values()}
        broken = (routed - with_routed_dead_letters(catalogue)) & remaining.keys()
        broken |= {name for name, arguments in remaining.items() if arguments["x-dead-letter-exchange"] in gone}
        assert {row.name for row in rows if row.kind == Loss.DEAD_LETTER_ROUTE} == broken, seed
        seen.update(row.kind for row in rows)
    assert seen.keys() == {Loss.DEFINITION, Loss.BINDINGS, Loss.DEAD_LETTER_ROUTE, Loss.ALTERNATE_ROUTE}
