"""Changes permissions, and logs in by token."""

from quorumlog.node.api.context import RequestContext
from quorumlog.node.security.principals import SigningKey, Token, TokenLogin
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ChangeSecurity, ClusterCommand
from tests.simulation.helpers.scheduling import call
from tests.simulation.scenes import answer

KEY = SigningKey(key_id=None, algorithms=(), public_key=None)


def change_security(world, put=(), **removed):
    """Commit a change with security enabled. `put` has fields of SecuritySettings to add, and the other arguments are
    ChangeSecurity's removals.
    """
    node = next(one for one in world.nodes.values() if one.broker.cluster.takes_requests)
    version = node.broker.catalogue.security.version + 1
    change = ChangeSecurity(version=version, put=pb.SecuritySettings(enabled=True, **dict(put)), **removed)
    answer(world, call(node, node.broker.cluster.propose, ClusterCommand(change_security=change)))
    world.run(1)


def log_in_by_token(node, group_letters, *, valid_seconds, user="oidc:a", stores_route=False):
    """Tell a node of a login with a token that has a group for each letter.

    With `stores_route`, the user is about to store a route or schedule, so the cluster records the user's groups.
    """
    clock = node.broker.clock
    users = node.api.tokens.users
    now = clock.wall_ms() / 1000
    expiry = now + valid_seconds
    token = Token(user, frozenset(group_letters), issued_at=now, expires_at=expiry, accepted_until=expiry, key=KEY)
    users.on_login(token, clock.wall_ms())
    if stores_route:
        login = TokenLogin(token, clock, is_revoked=lambda _: False)
        users.record(RequestContext("amqp", token=login), done=lambda _: None)


def recorded_groups(world, seconds=2):
    """Run for a while, and return the group letters that the cluster has recorded for oidc:a. All nodes must agree."""
    for _ in range(seconds):
        for node in world.nodes.values():
            node.api.tokens.tick()
        world.run(1)
    on_nodes = {"".join(node.broker.catalogue.security.token_users["oidc:a"].groups) for node in world.nodes.values()}
    assert len(on_nodes) == 1, on_nodes
    return on_nodes.pop()
