"""A follower may apply an entry before its leader does, and before it has the end of a joint configuration."""

from types import SimpleNamespace as Stub

import pytest

from quorumlog.chaos.sim.checks.invariants import Invariants
from quorumlog.chaos.sim.cluster.failures import Violation
from quorumlog.raft import Configuration, EntryKind

pytestmark = pytest.mark.slow

JOINT = Configuration(voters=(1, 2, 3), outgoing=(1, 2))
FINAL = Configuration(voters=(1, 2, 3))


def replica(configuration, commit_index):
    raft = Stub(term=1, commit_index=commit_index, configuration=configuration, configuration_at=lambda _: JOINT)
    return Stub(group_id=4, raft=raft, machine=None, partition=None)


def apply_on_follower(holders, *leader_configurations):
    """The leader commits one entry under each configuration. Then node 3 applies the first, which `holders` have."""
    nodes = {one: Stub(node_id=one, shadows=lambda: [Stub(ever_held=lambda *_: True)]) for one in holders}
    checks = Invariants(Stub(seed=1, watchers=[], nodes=nodes))
    for index, configuration in enumerate(leader_configurations, 1):
        checks._mandates.on_committed(replica(configuration, index))
    checks.on_applied(3, replica(JOINT, 1), Stub(index=1, term=1, kind=EntryKind.RECORDS), None)
    return checks.upto[4]


def test_a_majority_of_the_leaders_configuration_is_enough():
    assert apply_on_follower({2, 3}, FINAL) == 1


@pytest.mark.parametrize(
    ("holders", "configurations"),
    [({3}, [FINAL]), ({2, 3}, [JOINT]), ({2, 3}, [JOINT, FINAL]), ({2, 3}, [])],
    ids=["a minority", "still joint", "joint until after the commit", "no leader has committed it"],
)
def test_an_unsafe_commit_is_found(holders, configurations):
    with pytest.raises(Violation, match="durable on"):
        apply_on_follower(holders, *configurations)
