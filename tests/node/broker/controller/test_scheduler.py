"""The leader of `__cluster` at work, alone with members that never answer: what it wishes, and how much of it."""

import pytest

from quorumlog.node.broker.core.peers.liveness import GONE_SECONDS
from quorumlog.node.metadata.placing import reassigning
from quorumlog.node.metadata.topics import GROUPS_TOPIC, Partition
from quorumlog.proto import internal_pb2
from tests.node.broker.lone_broker import LoneBroker
from tests.node.metadata.founded import descriptor, good, settled

GROUPS_MAX = 8


class Lonely(LoneBroker):
    """A broker whose other members are mute. `heard` are those that say at least that they are there, `full` those that
    say that their disk is full.
    """

    def __init__(self) -> None:
        super().__init__()
        self.heard: set[int] = set()
        self.full: set[int] = set()

    @property
    def groups(self) -> list[Partition]:
        return list(self.broker.catalogue.topics[GROUPS_TOPIC].partitions)

    @property
    def voters(self) -> list[int]:
        return list(self.broker.catalogue.voters)

    def apply(self, **command: object) -> None:
        outcomes: list[object] = []
        self.broker.cluster.propose(internal_pb2.ClusterCommand(**command), outcomes.append)  # type: ignore[arg-type]
        self.until(lambda: bool(outcomes))
        good(outcomes[0])

    def admit(self, *node_ids: int) -> None:
        """Take nodes in that are heard of from now on."""
        for node_id in node_ids:
            self.apply(admit_node=internal_pb2.AdmitNode(node=descriptor(node_id)))
            self.broker.on_connected(node_id, node_id)
            self.heard.add(node_id)

    def live(self, seconds: float) -> None:
        """Let time pass in which those that are heard of go on saying so."""
        for _ in range(round(seconds * 2)):
            for node_id in self.heard:
                self.broker.liveness.on_heard(node_id, node_id, self.clock.now(), disk_full=node_id in self.full)
            self.pass_time(0.5)

    def report(self) -> None:
        """Say in the place of those that are mute that their groups have moved."""
        for one in self.groups:
            self.apply(report_placement=settled(one.group_id, one.placement_version))

    def heal(self) -> None:
        """Let all groups get to where they shall be."""
        while any(reassigning.moving(self.broker.catalogue)):
            self.report()
            self.live(1.0)

    def settled(self) -> None:
        self.until(lambda: all(one.settled for one in self.groups))


def on(partitions: list[Partition], node_id: int) -> int:
    return sum(node_id in one.replicas for one in partitions)


def test_a_new_node_gets_replicas_of_internal_topics_a_few_groups_at_a_time() -> None:
    lonely = Lonely()
    lonely.settled()
    lonely.admit(2)
    lonely.live(5.0)
    assert on(lonely.groups, 2) == GROUPS_MAX, "the others wait until these have settled"
    assert all(one.replicas_wanted == 2 for one in lonely.groups if 2 in one.replicas)


def test_a_node_that_is_not_heard_of_gets_nothing() -> None:
    lonely = Lonely()
    lonely.settled()
    lonely.pass_time(GONE_SECONDS + 1)
    lonely.apply(admit_node=internal_pb2.AdmitNode(node=descriptor(2)))
    lonely.live(5.0)
    assert on(lonely.groups, 2) == 0


def test_a_node_with_a_full_disk_gets_replicas_once_it_has_room() -> None:
    lonely = Lonely()
    lonely.settled()
    lonely.full.add(2)
    lonely.admit(2)
    lonely.live(5.0)
    assert on(lonely.groups, 2) == 0
    lonely.full.clear()
    lonely.live(5.0)
    assert on(lonely.groups, 2) == GROUPS_MAX


def test_groups_that_cannot_get_on_do_not_hold_up_the_others() -> None:
    lonely = Lonely()
    lonely.settled()
    lonely.admit(2)
    lonely.live(5.0)
    lonely.heard.clear()
    lonely.live(GONE_SECONDS + 5)
    lonely.admit(3)
    lonely.live(5.0)
    assert (on(lonely.groups, 2), on(lonely.groups, 3)) == (GROUPS_MAX, GROUPS_MAX)


def test_other_voters_are_wished_once_there_are_enough_and_not_again_before_they_vote() -> None:
    lonely = Lonely()
    lonely.settled()
    lonely.admit(2)
    lonely.live(3.0)
    assert lonely.voters == [1]
    lonely.admit(3)
    lonely.live(3.0)
    assert lonely.voters == [1, 2, 3]
    lonely.admit(4, 5)
    lonely.live(5.0)
    assert lonely.voters == [1, 2, 3], "the first three do not vote yet"


@pytest.mark.slow
def test_a_full_disk_changes_nothing_about_who_votes_and_who_has_what() -> None:
    lonely = Lonely()
    lonely.settled()
    lonely.admit(2, 3, 4)
    lonely.live(5.0)
    lonely.heal()
    voters, groups = lonely.voters, lonely.groups
    lonely.full.update(voters)
    lonely.live(GONE_SECONDS + 5)
    assert (lonely.voters, lonely.groups) == (voters, groups)


def test_what_is_as_it_should_be_is_left_alone() -> None:
    lonely = Lonely()
    lonely.create("orders", partitions=3)
    lonely.settled()
    lonely.live(2.0)
    assert lonely.broker.cluster.replica is not None
    before = lonely.broker.cluster.replica.raft.last_index
    lonely.live(10.0)
    assert lonely.broker.cluster.replica.raft.last_index == before


def test_a_drained_node_is_emptied_a_few_groups_at_a_time() -> None:
    lonely = Lonely()
    lonely.settled()
    lonely.admit(2)
    drain, _ = good(reassigning.drain(lonely.broker.catalogue, 1))
    lonely.apply(drain_node=drain)
    lonely.live(5.0)
    assert [one.replicas for one in lonely.groups].count((2,)) == GROUPS_MAX
    assert on(lonely.groups, 1) == len(lonely.groups) - GROUPS_MAX


@pytest.mark.slow
def test_a_node_that_is_down_is_emptied_a_few_groups_at_a_time_as_well() -> None:
    lonely = Lonely()
    lonely.settled()
    lonely.admit(2, 3)
    while on(lonely.groups, 2) < len(lonely.groups):
        lonely.live(1.0)
        lonely.report()
    lonely.heard.remove(2)
    lonely.live(GONE_SECONDS + 1)
    lonely.admit(4)
    drain, _ = good(reassigning.drain(lonely.broker.catalogue, 2))
    lonely.apply(drain_node=drain)
    lonely.live(5.0)
    assert on(lonely.groups, 4) == GROUPS_MAX, "two of three are there to move them"


def test_groups_that_wait_for_room_on_a_disk_do_not_hold_up_the_others() -> None:
    lonely = Lonely()
    lonely.settled()
    lonely.admit(2)
    lonely.live(5.0)
    lonely.full.add(2)
    lonely.live(1.0)
    lonely.admit(3)
    lonely.live(5.0)
    assert (on(lonely.groups, 2), on(lonely.groups, 3)) == (GROUPS_MAX, GROUPS_MAX)


@pytest.mark.sweep(quick=1)
@pytest.mark.slow
@pytest.mark.parametrize("down", [False, True])
def test_groups_move_a_few_at_a_time_also_while_a_node_that_they_stay_on_is_down_or_full(down: bool) -> None:
    lonely = Lonely()
    lonely.settled()
    lonely.admit(2, 3)
    lonely.heal()
    if down:
        lonely.heard.remove(3)
    else:
        lonely.full.add(3)
    lonely.live(GONE_SECONDS + 1)
    lonely.admit(4)
    drain, _ = good(reassigning.drain(lonely.broker.catalogue, 2))
    lonely.apply(drain_node=drain)
    lonely.live(5.0)
    assert on(lonely.groups, 4) == GROUPS_MAX, "two of three are there to move them"
