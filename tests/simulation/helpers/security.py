"""Changes permissions, and logs in by token."""

from quorumlog.node.api.context import RequestContext
from quorumlog.node.security.principals import SigningKey, Token, TokenLogin
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ChangeSecurity, ClusterCommand
from tests.simulation.helpers.scheduling import call
from tests.simulation.scenes import answer

KEY = SigningKey(None, (), None)


def change_security(world, put=(), **removed):
    node = next(one for one in world.nodes.values() if one.broker.cluster.takes_requests)
    version = node.broker.catalogue.security.version + 1
    change = ChangeSecurity(version=version, put=pb.SecuritySettings(enabled=True, **dict(put)), **removed)
    answer(world, call(node, node.broker.cluster.propose, ClusterCommand(change_security=change)))
    world.run(1)


def log_in(node, groups, seconds, user="oidc:a", owns=False):
    clock, users = node.broker.clock, node.api.tokens.users
    now = clock.wall_ms() / 1000
    users.on_login(token := Token(user, frozenset(groups), now, now + seconds, now + seconds, KEY), clock.wall_ms())
    if owns:
        users.record(RequestContext("amqp", token=TokenLogin(token, clock, lambda _: False)), lambda _: None)


def recorded(world, seconds=2):
    for _ in range(seconds):
        for node in world.nodes.values():
            node.api.tokens.tick()
        world.run(1)
    (groups,) = {"".join(node.broker.catalogue.security.token_users["oidc:a"].groups) for node in world.nodes.values()}
    return groups
