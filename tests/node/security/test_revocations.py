"""The search for dead-letter routes. It runs on a node's event loop, so it must stay linear."""

from unittest.mock import Mock

import pytest

from quorumlog.common.acls import Acl
from quorumlog.node.api import revocations
from quorumlog.node.metadata.amqp_topology import Topology
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.security.policy import Policy
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import encode_table
from quorumlog.proto.internal_pb2 import ChangeAmqp, ChangeSecurity

pytestmark = pytest.mark.processes


def sharing_an_exchange(count, exchange):
    catalogue, put = Catalogue(), pb.AmqpTopology()
    arguments = encode_table({"x-dead-letter-exchange": exchange})
    for n in range(count):
        put.queues.add(vhost="/", name=f"work-{n}", queue_id=2 * n + 1, arguments=arguments)
        put.queues.add(vhost="/", name=f"dead-{n}", queue_id=2 * n + 2)
        put.bindings.add(vhost="/", source="amq.direct", destination=f"dead-{n}")
    catalogue.amqp = Topology(ChangeAmqp(put=put))
    return catalogue


@pytest.mark.parametrize(("readable", "warnings"), [("dead-7", 100), ("other", 0)])
@pytest.mark.parametrize("exchange", ["amq.direct", ""])
def test_a_shared_exchange_is_searched_once(exchange, readable, warnings, monkeypatch):
    lost, kept = Acl("ann", "read", "topic", "work-", prefixed=True), Acl("ann", "read", "topic", readable)
    after = Mock(wraps=Policy([kept]))
    monkeypatch.setattr(revocations, "find_definition", find := Mock(wraps=revocations.find_definition))
    found = set(revocations._dead_letters(sharing_an_exchange(100, exchange), Policy([lost, kept]), after, [lost]))
    assert len(found) == warnings
    assert find.call_count + after.allows.call_count < 1000


@pytest.mark.parametrize("exchange", ["amq.direct", ""])
@pytest.mark.parametrize(("read", "warnings"), [("dead-1", 1), ("other", 0), (".*", 0)])
def test_narrowing_a_read_pattern_is_a_revocation(exchange, read, warnings):
    def reading(pattern):
        permission = {"user": "ann", "vhost": "/", "read": pattern}
        return ChangeSecurity(version=1, put={"grants": {"permissions": [permission]}})

    catalogue = sharing_an_exchange(3, exchange)
    before = catalogue.security.policy_after(reading("work-0|dead-1"))
    found = revocations.first_warnings(revocations.revocation_warnings(catalogue, before, reading(read)))
    assert ["'work-0'" in one and "'dead-1'" in one for one in found] == [True] * warnings


def test_retry_queues_that_lead_back_to_all_others_are_searched_once():
    catalogue, put, back = Catalogue(), pb.AmqpTopology(), {"x-dead-letter-exchange": ""}
    for n in range(100):
        to_retry = back | {"x-dead-letter-routing-key": f"retry-{n}"}
        put.queues.add(vhost="/", name=f"work-{n}", queue_id=2 * n + 1, arguments=encode_table(to_retry))
        put.queues.add(vhost="/", name=f"retry-{n}", queue_id=2 * n + 2, arguments=encode_table(back))
    catalogue.amqp = Topology(ChangeAmqp(put=put))
    lost, after = Acl("ann", "read", "topic", "*"), Mock(wraps=Policy())
    assert not list(revocations._dead_letters(catalogue, Policy([lost]), after, [lost]))
    assert after.allows.call_count < 1000


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kept", "deny", "warns"),
    [
        (Acl("*", "read", "mqtt-topic", "devices/{user}/#"), False, True),
        (Acl("*", "read", "mqtt-topic", "devices/{user}/#"), True, False),
        (Acl("ann", "read", "mqtt-topic", "devices/bob/#"), False, False),
        (Acl("ann", "read", "topic", "mqtt"), True, True),
    ],
)
def test_revoking_mqtt_topics_warns_of_the_ways_that_are_left(kept, deny, warns):
    catalogue, acl = Catalogue(), pb.Acl(**Acl("ann", "read", "mqtt-topic", "devices/ann/key", deny=deny)._asdict())
    change = ChangeSecurity(version=1, put={"acls": [kept._asdict(), *[acl] * deny]}, remove_acls=[] if deny else [acl])
    assert len(list(revocations.revocation_warnings(catalogue, Policy(), change))) == warns
