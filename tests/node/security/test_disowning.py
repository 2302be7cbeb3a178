"""A deleted user's routes and timers stop, and a later user of that name does not get them."""

import random

import pytest

from quorumlog.common.amqp.bindings import Binding
from quorumlog.node.amqp.route_permissions import RoutePermissions
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.scheduling.owners import is_suspended, owner_of, owner_of_record, set_owner
from quorumlog.node.security.decisions import decide
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import encode_table
from quorumlog.proto.internal_pb2 import ChangeAmqp, ClusterCommand, Founding, GroupConfigs, StoreTimers
from tests.node.security.site import CREDENTIALS

USERS = "ann", "bob"


def alter(catalogue, now_ms, **fields):
    change = decide(catalogue.security, pb.AlterSecurityRequest(**fields), certificates=True)
    change.disowned.extend(pb.DeletedUser(name=name, deleted_ms=now_ms) for name in change.remove_users)
    assert not isinstance(catalogue.apply(now_ms, ClusterCommand(change_security=change)), pb.Error)


def acl(principal, operation, kind):
    return pb.Acl(principal=principal, operation=operation, resource_type=kind, name="*")


def set_up_routes(catalogue, name, maker):
    """One of each kind, and a group's configs."""
    arguments = encode_table({"x-dead-letter-exchange": "amq.fanout"})
    made = pb.AmqpTopology(
        exchanges=[pb.AmqpExchange(vhost="/", name=name, type="fanout", alternate="amq.fanout", maker=maker)],
        queues=[pb.AmqpQueue(vhost="/", name=name, arguments=arguments, maker=maker)],
        bindings=[pb.AmqpBinding(vhost="/", source="amq.topic", destination=name, maker=maker)],
        policies=[pb.AmqpPolicy(vhost="/", name=name, maker=maker)],
    )
    catalogue.amqp.apply(ChangeAmqp(put=made))
    catalogue.set_queue(pb.Queue(name=name, topic=name, policy=pb.QueuePolicy(dead_letters="other"), maker=maker))
    catalogue.group_configs[name] = GroupConfigs(group=name, values={"a": "b"}, maker=maker)


def timers_of(catalogue, owner):
    stores = StoreTimers(schedules={1: pb.Schedule()}), StoreTimers(halves={1: {}}), StoreTimers(records=[b""])
    for store in stores:
        set_owner(catalogue, store, owner)
    return stores[0].schedules[1], stores[1].halves[1], stores[2].records[0]


@pytest.mark.parametrize("seed", range(3))
def test_only_what_the_present_user_of_a_name_has_made_runs(seed):
    rng = random.Random(seed)
    catalogue = Catalogue()
    catalogue.founding = Founding(cluster_id=b"c")
    alter(catalogue, 1, enabled=True, add_acls=[acl("root", "all", "cluster")])
    makers, timers, orphans = {}, {}, set()
    for now_ms in range(2, 80):
        user, name = rng.choice(USERS), rng.choice("abcd")
        if user not in catalogue.security.users:
            # No route passes to an administrator, so only the name could give it one.
            acls = [acl(user, "all", kind) for kind in ("cluster", "topic", "exchange")]
            alter(catalogue, now_ms, create_users=[pb.User(name=user, credentials=CREDENTIALS)], add_acls=acls)
        elif rng.random() < 0.3:
            alter(catalogue, now_ms, delete_users=[user])
            orphans |= {one for one, maker in makers.items() if maker == user}
        else:
            set_up_routes(catalogue, name, user)
            makers[name] = user
            timers[name] = timers_of(catalogue, user)
            orphans.discard(name)
        if rng.random() < 0.3:
            catalogue.security.restore(catalogue.security.stored())

        permissions = RoutePermissions(catalogue)
        assert len(permissions.suspended()) == 4 * len(orphans)
        for name, (schedule, half, record) in timers.items():
            binding = Binding.of(pb.AmqpBinding(vhost="/", source="amq.topic", destination=name))
            assert permissions.binding_is_active(binding) == (name not in orphans)
            assert is_suspended(catalogue, "t", schedule) == (name in orphans)
            owners = {owner_of(catalogue, half), owner_of_record(catalogue, record)}
            owners |= {catalogue.group_configs[name].maker, catalogue.amqp.policies_of("/")[name].maker}
            assert owners == {"deleted:" * (name in orphans) + makers[name]}
