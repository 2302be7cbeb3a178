"""A simulated cluster with two users, one of whom can be denied everything."""

from quorumlog.chaos.sim.cluster.node import ADMIN, CALLER
from quorumlog.common.acls import Acl, acl_to_wire
from quorumlog.node.api.context import RequestContext
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ChangeSecurity, ClusterCommand
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.helpers.security import change_security
from tests.simulation.scenes import FAST, answer, founded, leader, others

ANN = RequestContext("grpc", "ann")
ROLES = [acl_to_wire(acl) for user in (ADMIN, "ann", "bob") for acl in Acl.for_role(user, "admin", name="*")]
"""Makes all three users admins."""
DENY = [acl_to_wire(acl._replace(deny=True)) for acl in Acl.for_role("ann", "admin", name="*")]
"""Denies ann everything."""


class Scene:
    """The queue `t` has one replica, on `home`. `controller` leads `__cluster`, and `third` does neither."""

    def __init__(self, pace=FAST):
        world = founded(pace=pace)
        self.world = world
        change_security(world, {"acls": ROLES})
        self.controller = next(one for one in world.nodes.values() if one.broker.cluster.takes_requests)
        self.home, self.third = others(world, self.controller)
        assert self.amqp("bob").declare().name == "Queue.DeclareOk"
        world.run(3)
        move = pb.ReassignRequest(placements=[{"topic": "t", "replicas": [self.home.node_id]}])
        assert not answer(world, self.call(self.controller.api.reassign, move, CALLER)).error.code
        world.run(5)
        assert leader(world) is self.home

    def call(self, method, request, caller=ANN):
        """Start a request. Its response will be appended to the list returned."""
        results = []
        method(caller, request, results.append)
        for node in self.world.nodes.values():
            node.pump()
        return results

    def amqp(self, user, node=None):
        """An open AMQP connection of this user, by default to `third`."""
        client = AmqpClient(self.world, node or self.third)
        client.principal = user
        return client.open()

    def begin_denial(self):
        self.begin_change(acls=DENY)

    def begin_change(self, **put):
        """Start to add these fields of SecuritySettings, without waiting for the commit."""
        broker = self.controller.broker
        change = ChangeSecurity(version=broker.catalogue.security.version + 1, put={"enabled": True, **put})
        broker.context.changes.start(lambda: ClusterCommand(change_security=change), lambda _: None)
        self.controller.pump()

    def deny(self):
        """Deny ann everything, and wait until `third` knows."""
        self.begin_denial()
        self.world.run_until(lambda: not self.third.api.access.allows(ANN, "fetch", "t"), 5, "no denial")

    def messages(self):
        """Run for a while, and return the number of messages that wait in `t`."""
        self.world.run(3)
        return self.amqp("bob").declare(passive=True).message_count
