"""How a plan is corrected by the cluster's members."""

import random

import pytest

from quorumlog.node.setup.members import Membership, correct, membership_in
from quorumlog.node.setup.plan import Host, Plan
from quorumlog.proto import client_pb2 as pb

pytestmark = pytest.mark.processes


def cluster(addresses, removed=(), *, is_from_leader=True):
    """What a cluster says of itself. `addresses` are those of its members, by node id."""
    members = {node_id: pb.NodeInfo(node_id=node_id, address=address) for node_id, address in addresses.items()}
    return Membership(
        cluster_id="c1",
        members=members,
        removed=set(removed),
        is_from_leader=is_from_leader,
        answering_at=dict(addresses),
    )


def plan_of(joined, **nodes):
    """A plan with a host for each keyword, with those node ids. `joined` are the ids known to have been members."""
    hosts = [Host(name, nodes=ids) for name, ids in nodes.items()]
    return Plan(hosts, last_node_id=max(map(max, nodes.values())), joined=joined)


def test_a_node_keeps_its_ports_when_its_neighbour_is_removed():
    plan = plan_of(joined=[1, 2], a=[1, 2])
    correct(plan, cluster({2: "a:7071"}, removed=[1]))
    assert plan.addresses("client") == {2: "a:7071"}
    plan.add(Host("a"), nodes=2)
    assert plan.addresses("client") == {2: "a:7071", 3: "a:7070"}


def test_without_a_leader_no_member_is_dropped_and_no_former_one_returns():
    plan = plan_of(joined=[1, 2, 3], b=[2], c=[3])
    # Node 2 answers with an old view, which still has node 1 and lacks node 3.
    answer = pb.StatusResponse(node_id=2, nodes=cluster({1: "a:7070", 2: "b:7070"}).members.values())
    assert not correct(plan, membership_in({"b:7070": answer})).is_final
    assert list(plan.addresses("client")) == [2, 3]


def test_a_member_with_other_ports_keeps_its_id_and_is_named():
    plan = plan_of(joined=[1], a=[1])
    notes = correct(plan, cluster({1: "a:7070", 7: "z:9000"})).notes
    assert (list(plan.addresses("client")), plan.last_node_id) == ([1], 7)
    assert any("z:9000" in note for note in notes)


@pytest.mark.parametrize("seed", range(30))
def test_any_old_copy_is_brought_to_the_members_and_gives_no_id_twice(seed):
    rng = random.Random(seed)
    real = plan_of(joined=[1], a=[1])
    copies = []
    removed = set()
    # Hosts come, grow and go. The plan is copied after each change, and again once its nodes have joined.
    for _ in range(8):
        host = Host(rng.choice("abcde"))
        known = real.find(host.name)
        if known and len(real.hosts) > 1 and rng.random() < 0.5:
            removed.update(known.node_ids)
            real.hosts.remove(known)
        else:
            real.add(host, nodes=len(known.node_ids) + 1 if known else 1)
        copies.append(real.encode())
        real.joined = sorted({*real.joined, *real.addresses("client")})
        copies.append(real.encode())
    members = real.addresses("client")

    for copy in copies:
        plan = Plan.decode(copy.decode())
        plan.add(Host(rng.choice("abcdef")), nodes=None)  # while the cluster did not answer
        correct(plan, cluster(members, removed))
        plan.add(Host("new"), nodes=None)
        ids = [node_id for host in plan.hosts for node_id in host.node_ids]
        assert len(ids) == len(set(ids))
        assert plan.addresses("client").items() >= members.items()
        assert all(node_id > real.last_node_id for node_id in set(ids) - set(members))
