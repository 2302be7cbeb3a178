"""The search for dead-letter routes runs on a node's event loop, so it must stay linear."""

from unittest.mock import Mock

import pytest

from quorumlog.node.api import revocations
from quorumlog.node.metadata.amqp_topology import Topology
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.security.policy import Policy
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.acls import Acl
from quorumlog.proto.amqp_fields import encode_table
from quorumlog.proto.internal_pb2 import ChangeAmqp


def sharing_an_exchange(count):
    catalogue, put = Catalogue(), pb.AmqpTopology()
    arguments = encode_table({"x-dead-letter-exchange": "amq.direct"})
    for n in range(count):
        put.queues.add(vhost="/", name=f"work-{n}", queue_id=2 * n + 1, arguments=arguments)
        put.queues.add(vhost="/", name=f"dead-{n}", queue_id=2 * n + 2)
        put.bindings.add(vhost="/", source="amq.direct", destination=f"dead-{n}")
    catalogue.amqp = Topology(ChangeAmqp(put=put))
    return catalogue


@pytest.mark.parametrize(("readable", "warnings"), [("dead-7", 100), ("other", 0)])
def test_a_shared_exchange_is_searched_once(readable, warnings, monkeypatch):
    lost, kept = Acl("ann", "read", "topic", "work-", prefixed=True), Acl("ann", "read", "topic", readable)
    after = Mock(wraps=Policy([kept]))
    monkeypatch.setattr(revocations, "find_definition", find := Mock(wraps=revocations.find_definition))
    found = set(revocations._dead_letters(sharing_an_exchange(100), Policy([lost, kept]), after, [lost]))
    assert len(found) == warnings
    assert find.call_count + after.allows.call_count < 1000
