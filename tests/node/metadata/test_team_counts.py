"""The cached counts of teams agree with the metadata."""

import random

from quorumlog.common.acls import Acl, acl_to_wire
from quorumlog.node.metadata.quotas import Team
from quorumlog.node.metadata.teams import team_counts
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ChangeAmqp, ChangeSecurity
from tests.node.metadata.founded import Cluster, good


def test_server_named_queues_count_towards_their_makers_current_teams():
    cluster, rng, prefixes = Cluster(nodes=3), random.Random(1), ("billing.", "shop.")
    catalogue, granted = cluster.catalogue, set()
    teams = [pb.TeamLimits(scope="prefix", name=prefix, limits={"queues": 100}) for prefix in prefixes]
    good(cluster.apply(alter_quotas=pb.QuotaSettings(teams=teams)))
    for count in range(1, 21):
        queue = pb.AmqpQueue(vhost="/", name=f"amq.gen-{count}", queue_id=count, node_id=1, maker="ann")
        good(cluster.apply(change_amqp=ChangeAmqp(version=catalogue.amqp.version, put={"queues": [queue]})))
        granted ^= {prefix := rng.choice(prefixes)}
        acls = [acl_to_wire(Acl("ann", "create", "topic", prefix, prefixed=True))]
        change = {"put": {"acls": acls}} if prefix in granted else {"remove_acls": acls}
        good(cluster.apply(change_security=ChangeSecurity(version=catalogue.security.version + 1, **change)))
        for prefix in prefixes:
            assert team_counts(catalogue)[Team("prefix", prefix)]["queues"] == (count if prefix in granted else 0)
