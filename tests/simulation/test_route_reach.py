"""`doctor` names a route through which a user can reach a queue that the user may not write to."""

import pytest

from quorumlog.common.acls import Acl, acl_to_wire
from quorumlog.node.broker.amqp import route_review
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import encode_table
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.helpers.security import change_security
from tests.simulation.scenes import founded

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def test_the_first_report_on_many_teams_is_complete_or_says_that_it_is_not(monkeypatch):
    def codes():
        found = (one for broker in world.brokers().values() for one in broker.parts.reporting.status().findings)
        return {one.code for one in found if one.code.startswith("ROUTE")}

    world, teams = founded(), [Acl(f"t{n}", "write", "exchange", f"t{n}.", prefixed=True) for n in range(500)]
    change_security(world, {"acls": map(acl_to_wire, [*Acl.for_role("root", "admin", name="*"), *teams])})
    root = AmqpClient(world, world.nodes[1])
    root.principal = "root"
    root.open().declare("bank")
    root.call(Method.EXCHANGE_DECLARE, "t7.out", "fanout", False, True, False, False, False, b"")
    root.call(Method.QUEUE_BIND, "bank", "t7.out", b"", False, b"")
    assert codes() == {"ROUTE_WIDENS_ACCESS"}

    monkeypatch.setattr(route_review, "FIRST_STEPS", 1)
    root.call(Method.EXCHANGE_DELETE, "t7.out", False, False)
    assert "ROUTE_CHECK_RUNNING" in codes()
    world.run(1)
    assert codes() == set()


def test_routes_that_lend_their_makers_permissions(monkeypatch):
    def connect(user):
        client = AmqpClient(world, world.nodes[1])
        client.principal = user
        return client.open()

    def reported():
        for _ in range(2):  # the first call starts the search
            world.run(1)
            found = [one for broker in world.brokers().values() for one in broker.parts.reporting.status().findings]
        found = [one for one in found if one.code == "ROUTE_WIDENS_ACCESS"]
        assert all("'shop'" in one.message and "'bank'" in one.message for one in found)
        return {one.subject: one.severity for one in found}

    monkeypatch.setattr(route_review, "FIRST_STEPS", 1)
    world, team = founded(), [Acl("shop", "all", kind, "shop.", prefixed=True) for kind in ("topic", "exchange")]
    change_security(world, {"acls": map(acl_to_wire, [*Acl.for_role("root", "admin", name="*"), *team])})
    root, by_name = connect("root"), {"x-dead-letter-exchange": ""}
    root.declare("bank")
    root.declare("shop.dead")
    root.declare("shop.safe", arguments=by_name | {"x-dead-letter-routing-key": "shop.dead"})
    assert reported() == {}

    root.declare("shop.retry", arguments=by_name | {"x-message-ttl": 0})
    for name, arguments in ("shop.out", {}), ("shop.any", {"alternate-exchange": ""}):
        root.call(Method.EXCHANGE_DECLARE, name, "fanout", False, True, False, False, False, encode_table(arguments))
    root.call(Method.QUEUE_BIND, "bank", "shop.out", b"", False, b"")
    warnings = {"queue 'shop.retry'": pb.WARNING, "exchange 'shop.any'": pb.WARNING}
    assert reported() == warnings | {"exchange 'shop.out'": pb.INFO}
    connect("shop").publish(b"proof", key=b"bank", exchange=b"shop.any")
    world.run(1)
    assert root.declare("bank", passive=True).message_count == 1

    write = Acl("shop", "write", "topic", "bank")
    change_security(world, {"acls": [acl_to_wire(write)]})
    assert reported() == {}
    change_security(world, {"acls": [acl_to_wire(write._replace(deny=True))]})
    assert reported() == warnings | {"exchange 'shop.out'": pb.WARNING}
