"""A node has lost who it is, and with that the last copy of a partition: an operator takes it out of `quarantine/`."""

import re

import pytest

from quorumlog.chaos.sim.cluster.admission import Admission
from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import Pace, World
from quorumlog.node.broker.repair import quarantine
from quorumlog.node.metadata import decisions
from quorumlog.node.metadata.placing import reassigning
from quorumlog.node.metadata.topics import GROUPS_TOPIC
from quorumlog.node.storage.datadir.watermark import WATERMARK_NAME
from quorumlog.node.storage.kv.interface import Family, RecoveryMode
from quorumlog.node.storage.kv.keys import MetaRow, group_of_key, log_key, meta_key
from quorumlog.node.storage.kv.memory import MemoryStorage
from quorumlog.node.storage.startup.verify import OWNER_KEY
from quorumlog.proto import client_pb2 as pb
from tests.simulation.helpers.disks import lose_identity
from tests.simulation.helpers.moving import decider, drain, group_of, hosts, reassign, settled, written
from tests.simulation.helpers.recovering import recover
from tests.simulation.scenes import CALM, FAST, answer, leader, leaders, others, replica_of, restart, values_on

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

FOLDER = "quarantine/0001-wiped"


@pytest.fixture(autouse=True)
def small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quarantine, "SLICE_SIZE_BYTES", 1)


def scene(
    replicas: int = 1, nodes: int = 3, configs: dict[str, str] | None = None, pace: Pace = CALM
) -> tuple[World, SimNode, list[bytes]]:
    """A topic `t` with acknowledged records, and a node that has them."""
    world = World(1, nodes=nodes, pace=pace, groups_partitions=1)
    Admission(world)
    world.found()
    create_topic(world, "t", 1, configs, replicas=replicas)
    values = written(world, 0, 40)
    settled(world)
    return world, leader(world), values


def retrieve(
    world: World, node: SimNode, topic: str = "t", *, accept_loss: bool = True, folder: str = ""
) -> pb.RecoverResponse:
    answers = recover(node, topic, accept_loss=accept_loss, from_quarantine=True, folder=folder)
    response: pb.RecoverResponse = answer(world, answers)
    return response


def set_aside(node: SimNode) -> MemoryStorage:
    return node.database.moved[FOLDER]


def rows_of(node: SimNode, group_id: int) -> list[bytes]:
    """Of the log and what belongs to it."""
    keys = [key for family in Family for key in node.storage.keys(family) if group_of_key(key) == group_id]
    return [key for key in keys if key != meta_key(group_id, MetaRow.HARD_STATE)]


def nothing_moves(world: World) -> bool:
    broker = decider(world).broker
    assert broker is not None
    return not any(reassigning.moving(broker.catalogue))


def test_it_is_told_first_what_there_is_and_where() -> None:
    world, node, values = scene()
    lose_identity(world, node)
    told = retrieve(world, node, accept_loss=False)
    assert (told.from_node_id, told.from_folder) == (node.node_id, FOLDER)
    assert told.last_index > len(values)
    world.run(3.0)
    assert not leaders(world), "nothing was done"
    assert not rows_of(node, group_of(world).group_id)


def test_the_only_replica_goes_on_with_all_its_records_and_is_where_it_shall_be() -> None:
    world, node, values = scene()
    lose_identity(world, node)
    assert not retrieve(world, node).HasField("error")
    values += written(world, len(values))
    world.run_until(lambda: nothing_moves(world), 10.0, "the replica is taken for lost")
    assert group_of(world).placed_on(node.node_id, node.incarnation)
    restart(world, node)
    assert values_on(world, leader(world)) == values


def test_what_was_acknowledged_since_outlives_a_start_before_the_metadata_group_has_heard_of_it() -> None:
    world, node, values = scene()
    lose_identity(world, node)
    for other in others(world, node):
        other.crash()
    assert not retrieve(world, node).HasField("error")
    values += written(world, len(values))
    restart(world, node)
    assert values_on(world, leader(world)) == values


def last_of_two(*, trimmed: bool) -> tuple[World, SimNode, int, list[bytes]]:
    """A node that has set its replica aside, the id of the one with the other replica, which is down, the records."""
    configs = {"retention.bytes": "1000", "max.message.bytes": "900"} if trimmed else None
    world, node, values = scene(replicas=2, nodes=5, configs=configs)
    assert node.broker is not None
    node.enter(node.broker.snapshot_all)
    values += written(world, len(values), 40)
    world.run(2.0)
    assert (replica_of(node).log.first_index() > 1) == trimmed
    (gone,) = set(hosts(world)) - {node.node_id}
    world.nodes[gone].crash()
    lose_identity(world, node)
    return world, node, gone, values


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("trimmed", [False, True])
def test_a_group_whose_other_replicas_are_gone_gets_all_its_replicas_again(trimmed: bool) -> None:
    world, node, gone, values = last_of_two(trimmed=trimmed)
    assert not retrieve(world, node).HasField("error")
    drain(world, gone)
    world.run_until(lambda: nothing_moves(world), 60.0, "it does not heal")
    world.run(1.0)
    assert len(hosts(world)) == 2
    for node_id in hosts(world):
        start = replica_of(world.nodes[node_id]).log_start_offset
        assert start < len(values) - 5 if trimmed else start == 0
        assert values_on(world, world.nodes[node_id], start=start) == values[start:]


def recovered_where_no_target_assignment_names_it() -> tuple[World, SimNode, int, list[bytes]]:
    """A node that leads from a copy of before the group moved to one that is down; a node without any; the records."""
    world, node, values = scene(replicas=3, nodes=5)
    gone, other = (one for one in world.nodes if one not in hosts(world))
    lose_identity(world, node)
    settled(world)
    reassign(world, [gone])
    settled(world)
    world.nodes[gone].crash()
    world.run(3.0)
    assert not retrieve(world, node).HasField("error")
    return world, node, other, values + written(world, len(values))


@pytest.mark.sweep(quick=0)
def test_a_copy_from_before_the_group_has_moved_on_is_kept_until_the_group_is_somewhere_else() -> None:
    world, node, other, values = recovered_where_no_target_assignment_names_it()
    restart(world, node)
    world.run(3.0)
    reassign(world, [other])
    settled(world)
    assert hosts(world) == [other]
    assert values_on(world, world.nodes[other]) == values


def test_a_node_with_such_a_copy_is_neither_empty_nor_removed_until_the_group_is_somewhere_else() -> None:
    world, node, other, values = recovered_where_no_target_assignment_names_it()
    drain(world, node.node_id)
    world.run(3.0)
    broker = decider(world).broker
    assert broker is not None
    refusal = decisions.remove_node(broker.catalogue, node.node_id)
    assert isinstance(refusal, pb.Error)
    assert "t partition 0" in refusal.message
    told = " ".join(one.message for one in broker.parts.findings.look())
    assert "drained, and empty" not in told
    assert "no other node has a replica" not in told
    reassign(world, [other])
    settled(world)
    assert values_on(world, world.nodes[other]) == values
    assert not any(topic.name == "t" for topic, _ in broker.catalogue.held_by(node.node_id))


@pytest.mark.sweep(quick=0)
def test_such_a_node_and_a_former_leader_that_it_does_not_reach_do_not_contradict_each_other_for_ever() -> None:
    world, node, other, _ = recovered_where_no_target_assignment_names_it()
    drain(world, node.node_id)
    (former,) = group_of(world).replicas
    world.run(5.0)
    world.cut |= {(node.node_id, former), (former, node.node_id)}
    world.nodes[former].start()
    world.run(5.0)
    version = group_of(world).placement_version
    world.run(5.0)
    assert len(leaders(world)) == 2
    assert group_of(world).placement_version == version
    world.cut.clear()
    reassign(world, [other])
    settled(world)


def test_a_database_that_there_was_no_room_to_salvage_takes_the_place_of_the_empty_replica() -> None:
    world, node, values = scene()
    node.stop()
    node.database.refusing, node.database.room_for_copy = frozenset(RecoveryMode), False
    node.start()
    world.run(3.0)
    assert replica_of(node).log.last_index() == 0
    assert retrieve(world, node).from_folder.endswith("-database")
    assert values_on(world, node) == values


def recovered_once() -> tuple[World, SimNode, list[bytes]]:
    """The only replica has more than the folder that it was taken from."""
    world, node, values = scene()
    lose_identity(world, node)
    retrieve(world, node)
    values += written(world, len(values))
    world.run(1.0)
    return world, node, values


def test_of_two_copies_the_operator_chooses() -> None:
    world, node, values = recovered_once()
    lose_identity(world, node)
    refused = retrieve(world, node).error
    assert re.search(f"{FOLDER} has it up to index \\d+; quarantine/0002-wiped has it up to index", refused.message)
    assert "with --quarantine FOLDER" in refused.hint
    assert (
        f"is not a quarantined database; available: {FOLDER}, " in retrieve(world, node, folder="../..").error.message
    )
    assert retrieve(world, node, folder="quarantine/0002-wiped").from_folder == "quarantine/0002-wiped"
    assert values_on(world, node) == values


def test_a_replica_in_repair_that_has_more_is_not_replaced() -> None:
    world, node, values = recovered_once()
    node.stop()
    node.files.remove(WATERMARK_NAME)
    node.start()
    world.run(3.0)
    assert f"is at least as up to date as the one in {FOLDER}" in retrieve(world, node).error.message
    assert replica_of(node).log_end_offset == len(values)


@pytest.mark.sweep(quick=0)
def test_a_replica_that_came_from_there_and_is_lost_comes_back_in_repair() -> None:
    world, node, _ = recovered_once()
    node.stop()
    node.database.refusing, node.database.room_for_copy = frozenset(RecoveryMode), False
    node.start()
    world.run(10.0)
    assert not replica_of(node).counting


@pytest.mark.sweep(quick=0)
def test_it_is_answered_although_the_group_moves_on_at_once() -> None:
    world, node, values = scene()
    lose_identity(world, node)
    reassign(world, [others(world, node)[0].node_id])
    world.faults.read_max = 2.0
    assert not answer(world, recover(node, "t", accept_loss=True, from_quarantine=True), 60.0).HasField("error")
    settled(world)
    assert values_on(world, others(world, node)[0]) == values


def test_a_disk_that_fills_up_meanwhile_ends_it() -> None:
    world, node, _ = scene()
    lose_identity(world, node)
    group_id = group_of(world).group_id
    answers = recover(node, "t", accept_loss=True, from_quarantine=True)
    world.run_until(lambda: len(rows_of(node, group_id)) > 1, 1.0, "nothing arrives")
    assert node.broker is not None
    node.broker.gate.disk_full = "full"
    assert answer(world, answers).error.code == pb.STORAGE_FULL
    assert not rows_of(node, group_id)


def test_records_behind_a_damaged_entry_are_kept_where_a_fold_stands_behind_it() -> None:
    world, node, values = scene()
    lose_identity(world, node)
    set_aside(node).damage(Family.LOG, log_key(group_of(world).group_id, 10), b"something else")
    assert retrieve(world, node).first_offset_in_doubt == len(values)
    assert values_on(world, node, start=10) == values[10:]


def test_it_is_told_of_damage_before_the_records_in_doubt() -> None:
    world, node, values = scene()
    lose_identity(world, node)
    for index in range(10, 30):
        set_aside(node).damage(Family.LOG, log_key(group_of(world).group_id, index), None)
    told = retrieve(world, node, accept_loss=False)
    assert (told.first_offset_in_doubt, told.damaged_entries) == (len(values), 20)


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("after_seconds", [0.03, 0.15, 0.4, 0.01, 0.05, 0.07, 0.1, 0.2, 0.25, 0.3])
def test_a_power_cut_on_the_way_leaves_all_or_nothing(after_seconds: float) -> None:
    world, node, values = scene(pace=FAST)
    lose_identity(world, node)
    recover(node, "t", accept_loss=True, from_quarantine=True)
    world.run(after_seconds)
    restart(world, node)
    world.run(3.0)
    if not leaders(world):
        assert not hosts(world)
        assert not rows_of(node, group_of(world).group_id)
        assert not retrieve(world, node).HasField("error")
    assert values_on(world, node) == values


def test_it_waits_while_the_database_pushes_back() -> None:
    world, node, values = scene()
    lose_identity(world, node)
    answers = recover(node, "t", accept_loss=True, from_quarantine=True)
    for _ in range(20):
        world.run(0.03)
        node.storage.refusing = not node.storage.refusing
    assert not answer(world, answers).HasField("error")
    assert values_on(world, node) == values


def test_nothing_is_left_of_a_topic_that_is_deleted_meanwhile() -> None:
    world, node, _ = scene()
    lose_identity(world, node)
    group_id = group_of(world).group_id
    answers = recover(node, "t", accept_loss=True, from_quarantine=True)
    world.run_until(lambda: len(rows_of(node, group_id)) > 1, 1.0, "nothing arrives")
    broker = decider(world).broker
    assert broker is not None
    decider(world).enter(lambda: broker.parts.admin.delete_topic(pb.DeleteTopicRequest(name="t"), lambda _: None))
    assert answer(world, answers).error.code == pb.UNKNOWN_TOPIC
    assert not rows_of(node, group_id)


def test_a_second_operator_is_told_what_is_under_way() -> None:
    world, node, _ = scene()
    lose_identity(world, node)
    recover(node, "t", accept_loss=True, from_quarantine=True)
    assert "is restoring topic 't' partition 0 from quarantine" in retrieve(world, node).error.message


def test_a_replica_that_has_forgotten_nothing_is_not_replaced() -> None:
    world, node, _ = scene(replicas=3)
    lose_identity(world, node)
    world.run_until(lambda: nothing_moves(world), 20.0, "it does not heal")
    assert "there is nothing to recover" in retrieve(world, node).error.message
    for other in others(world, node):
        other.crash()
    world.run(3.0)
    refused = retrieve(world, node).error
    assert "has an intact replica of topic 't' partition 0" in refused.message
    assert "leave --quarantine out" in refused.hint


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("row", [MetaRow.LAST, MetaRow.REPLICA])
def test_what_cannot_be_read_is_named_and_the_node_goes_on(row: MetaRow) -> None:
    world, node, _ = scene()
    lose_identity(world, node)
    set_aside(node).damage(Family.META, meta_key(group_of(world).group_id, row), b"something else")
    assert f"{FOLDER} cannot be read" in retrieve(world, node).error.message
    assert not world.counts["exits"]


def test_a_replica_that_cannot_be_salvaged_is_named_with_what_it_lacks() -> None:
    world, node, _ = scene()
    lose_identity(world, node)
    set_aside(node).damage(Family.META, meta_key(group_of(world).group_id, MetaRow.LAST), None)
    told = retrieve(world, node).error.message
    assert re.search(f"the replica in {FOLDER} cannot be used: .*its term table does not match", told)
    assert not rows_of(node, group_of(world).group_id)


@pytest.mark.sweep(quick=0)
def test_a_replica_that_is_salvaged_and_cannot_be_opened_is_named_with_what_it_lacks() -> None:
    world, node, _, _ = last_of_two(trimmed=True)
    for key in list(set_aside(node).keys(Family.STATE)):
        set_aside(node).damage(Family.STATE, key, None)
    told = retrieve(world, node).error.message
    assert re.search(f"the replica in {FOLDER} cannot be used: .*no snapshot of the state before", told)
    assert not rows_of(node, group_of(world).group_id)


def test_the_topic_of_another_cluster_is_not_taken_for_one_with_its_group_id() -> None:
    world, node, _ = scene()
    lose_identity(world, node)
    strange = World(2, pace=FAST, groups_partitions=1)
    strange.found()
    create_topic(strange, "t", 1)
    assert group_of(strange).group_id == group_of(world).group_id
    node.database.moved[FOLDER] = strange.nodes[1].storage
    assert "no database there has a replica of it" in retrieve(world, node).error.message


@pytest.mark.parametrize("own", [True, False])
def test_offsets_of_groups_that_may_be_a_strangers_are_taken_only_from_a_folder_that_is_named(own: bool) -> None:
    world, _, _ = scene(nodes=5)
    node = leader(world, 0, GROUPS_TOPIC)
    world.nodes[min({*replica_of(node, 0, GROUPS_TOPIC).voters} - {node.node_id})].crash()
    lose_identity(world, node)
    if not own:
        set_aside(node).damage(Family.META, OWNER_KEY, b"a stranger")
        assert "perhaps of another cluster" in retrieve(world, node, GROUPS_TOPIC).error.message
    assert not retrieve(world, node, GROUPS_TOPIC, folder="" if own else FOLDER).HasField("error")
    assert leaders(world, 0, GROUPS_TOPIC) == [node]


@pytest.mark.sweep(quick=0)
def test_the_metadata_group_is_not_taken_from_there() -> None:
    world, node, _ = scene()
    lose_identity(world, node)
    assert "__cluster cannot be recovered from quarantine" in retrieve(world, node, "__cluster").error.message
