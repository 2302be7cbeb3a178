"""The simulator sees what it is there to see: shipped code that is broken on purpose fails in the class it should.

Each of these is a bug that was found in a well-known system. They are put in for one run, so that nothing shipped has a
switch for them.
"""

from dataclasses import replace
from typing import Any

import pytest

from quorumlog.chaos.sim.checks.invariants import Invariants
from quorumlog.chaos.sim.cluster.admission import Admission
from quorumlog.chaos.sim.cluster.failures import Verdict, Violation
from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.swarm import BRIEF
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.chaos.sim.disaster.copies import Copies
from quorumlog.chaos.sim.disaster.losses import Losses
from quorumlog.chaos.sim.run import Run
from quorumlog.chaos.sim.seeds import Job, perform
from quorumlog.chaos.sim.tally import Outcome
from quorumlog.core.producer.batch import PendingBatch
from quorumlog.core.producer.core import ProducerCore
from quorumlog.core.producer.partition_sender import Attempt
from quorumlog.errors import QuorumlogError
from quorumlog.node.broker.core.peers.routing import Found
from quorumlog.node.broker.core.resources.request_memory import Reservation
from quorumlog.node.broker.fetch.list_offsets import Done, ListOffsetsHandler
from quorumlog.node.broker.fetch.subscribe import LogSubscription
from quorumlog.node.broker.repair.scrubber import Scrubber
from quorumlog.node.metadata import membership
from quorumlog.node.replica.multi_raft import MultiRaft
from quorumlog.node.replica.partition import PartitionMachine
from quorumlog.node.replica.producers import ProducedBatch, Producer, after_batch
from quorumlog.node.replica.replica import Replica
from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.keys import log_key
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import peer_pb2
from quorumlog.raft import LogIndex, Message, MessageType, Ready
from tests.simulation.helpers.moving import world_of
from tests.simulation.helpers.recovering import admitted, go_on_from, moved_back
from tests.simulation.scenes import acked, batch, create_topic, leader, others, produce, replica_of

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

SECONDS = 30.0
TRIMMING = Job(1, 3, 60.0, ())
"""Without faults; its topics keep so little that their first records are gone in the end."""


@pytest.fixture(autouse=True)
def log_workload_only(monkeypatch):
    """These bugs show without the queue, compaction and transaction workloads."""
    monkeypatch.setattr("quorumlog.chaos.sim.seeds.full_run", Run)


def first_failure(seeds: int = 6) -> Outcome:
    """The first of some seeds that fails."""
    for seed in range(1, seeds + 1):
        outcome = perform(Job(seed, 3, SECONDS))
        if outcome.verdict is not Verdict.GREEN:
            return outcome
    raise AssertionError(f"none of {seeds} seeds has seen it")


def test_acknowledgements_and_votes_that_do_not_wait_for_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    after_write = MultiRaft._after_write

    def hasty(self: MultiRaft, replica: Replica, ready: Ready) -> None:
        for message in ready.messages_after_sync:
            self._send(replica.group_id, message)
        after_write(self, replica, ready)

    monkeypatch.setattr(MultiRaft, "_after_write", hasty)
    outcome = first_failure()
    assert outcome.verdict is Verdict.CORRECTNESS
    assert "but would " in outcome.message or "not on its disk" in outcome.message


@pytest.mark.sweep(quick=0)
def test_a_single_read_that_is_never_answered(monkeypatch: pytest.MonkeyPatch) -> None:
    heal = Run.heal

    def heal_and_forget(self: Run) -> None:
        heal(self)
        broker, *_ = self.world.brokers().values()
        next(one for one in broker.multi.replicas.values() if not one.leads)._reads.add(lambda confirmed: None)

    monkeypatch.setattr(Run, "heal", heal_and_forget)
    outcome = perform(Job(1, 3, 1.0, ()))
    assert outcome.verdict is Verdict.CORRECTNESS
    assert "never empty within 90 s: ['reads of group" in outcome.message


def test_a_leader_that_counts_itself_before_its_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    after_write = MultiRaft._after_write

    def hasty(self: MultiRaft, replica: Replica, ready: Ready) -> None:
        after_write(self, replica, ready)
        if ready.must_sync and replica.raft.is_leader and self.replicas.get(replica.group_id) is replica:
            replica.raft.on_persisted(ready.persisted)

    monkeypatch.setattr(MultiRaft, "_after_write", hasty)
    outcome = first_failure()
    assert outcome.verdict is Verdict.CORRECTNESS
    assert "as durable, but it is not on its disk" in outcome.message


def test_votes_that_are_in_the_database_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    submit = SimNode.submit

    def lazy(self: SimNode, *, votes: bool, done: object) -> None:
        submit(self, votes=False, done=done)  # type: ignore[arg-type]

    monkeypatch.setattr(SimNode, "submit", lazy)
    outcome = first_failure()
    assert outcome.verdict is Verdict.CORRECTNESS
    assert "by its votes file" in outcome.message


@pytest.mark.sweep(quick=0)
def test_a_fold_that_forgets_its_producers(monkeypatch: pytest.MonkeyPatch) -> None:
    restore = PartitionMachine.restore

    def forgetful(self: PartitionMachine, state: bytes) -> None:
        restore(self, state)
        self._producers.clear()

    monkeypatch.setattr(PartitionMachine, "restore", forgetful)
    assert first_failure().verdict is Verdict.CORRECTNESS


def test_an_exception_in_the_shipped_code_is_a_crash(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(self: PartitionMachine) -> bytes:
        raise ZeroDivisionError("made to fail")

    monkeypatch.setattr(PartitionMachine, "snapshot", broken)
    outcome = first_failure(1)
    assert outcome.verdict is Verdict.CRASH
    assert "ZeroDivisionError: made to fail" in outcome.story


def test_an_endless_loop_is_a_crash(monkeypatch: pytest.MonkeyPatch) -> None:
    def endless(self: MultiRaft) -> None:
        while True:
            pass

    monkeypatch.setattr(MultiRaft, "tick", endless)
    monkeypatch.setattr("quorumlog.chaos.sim.seeds.CPU_PER_SECOND_MAX", 0.002)
    outcome = first_failure(1)
    assert outcome.verdict is Verdict.CRASH
    assert "no end after" in outcome.story


@pytest.mark.sweep(quick=0)
def test_a_quorum_that_does_nothing_does_not_converge(monkeypatch: pytest.MonkeyPatch) -> None:
    seconds = 3.0
    monkeypatch.setattr("quorumlog.chaos.sim.run.SETTLING_SECONDS", seconds)
    monkeypatch.setattr(SimNode, "release_syncs", lambda self: None)
    outcome = next(
        outcome for seed in range(1, 9) if (outcome := perform(Job(seed, 3, 10.0))).verdict is Verdict.LIVENESS
    )
    assert "within 3 s" in outcome.message


@pytest.mark.sweep(quick=0)
def test_a_scrubber_that_keeps_to_itself_what_it_finds(monkeypatch: pytest.MonkeyPatch) -> None:
    heal = Run.heal

    def heal_and_flip(run: Run) -> None:
        """Damage the oldest entry of a log that is never trimmed: only a scrubber comes there again."""
        heal(run)
        node = next(node for node in run.world.nodes.values() if not node.dead)
        key = log_key(replica_of(node, topic=BRIEF).group_id, LogIndex(1))
        node.storage.damage(Family.LOG, key, b"flipped")

    monkeypatch.setattr(Run, "heal", heal_and_flip)
    assert perform(Job(1, 3, 5.0, ())).verdict is Verdict.GREEN
    monkeypatch.setattr(Scrubber, "_note", lambda self, replica, damaged: None)
    outcome = perform(Job(1, 3, 5.0, ()))
    assert outcome.verdict is Verdict.CORRECTNESS
    assert "undetected" in outcome.message


def test_a_new_member_that_a_node_which_is_behind_takes_for_a_removed_one(monkeypatch: pytest.MonkeyPatch) -> None:
    hello = SimNode.hello

    def undated(self: SimNode, peer: SimNode) -> peer_pb2.Hello:
        said = hello(self, peer)
        said.member_at_version = 0
        return said

    world = World(1)
    Invariants(world)
    Admission(world)
    world.found()
    behind = world.nodes[3]
    behind.stop()
    world.run(3.0)
    admitted(world)
    monkeypatch.setattr(SimNode, "hello", undated)
    with pytest.raises(Violation, match="node 3 tells node 4 that it is not a member"):
        behind.start()


def test_a_leader_without_a_majority_that_never_applies_its_backlog():
    world = World(1)
    Invariants(world)
    world.found()
    create_topic(world, "t", 1)
    old = leader(world)
    node, third = others(world, old)
    third.crash()
    acked(world, produce(old, batch([b"unapplied"])))
    old.crash()
    replica = replica_of(node)
    replica.log.drop_tail()
    replica.raft.campaign()
    term = replica.raft.term + 1
    for kind in (MessageType.PRE_VOTE_RESPONSE, MessageType.VOTE_RESPONSE):
        world.run(0.1)
        node.broker.multi.step(replica.group_id, Message(kind, third.node_id, node.node_id, term))
        world.after(0.0, lambda: node.enter(lambda: None))
    with pytest.raises(Violation, match="with only the votes"):
        world.run(1.0)
    assert not replica.leads


@pytest.mark.sweep(quick=0)
def test_a_recovered_catalogue_on_whose_word_the_last_copy_is_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(membership, "doubt_placements", lambda catalogue: None)
    world = world_of(6)
    Copies(world, Losses(world, spared=1))
    go_on_from(world, moved_back(world))
    world.start_all()
    with pytest.raises(Violation, match="deletes the last copy"):
        world.run(20.0)


@pytest.mark.sweep(quick=0)
@pytest.mark.timeout(300)
def test_a_producer_that_calls_refused_whatever_it_gives_up(monkeypatch: pytest.MonkeyPatch) -> None:
    fail = PendingBatch.fail

    def sure(self: PendingBatch, cause: QuorumlogError) -> None:
        self.maybe_appended = False
        fail(self, cause)

    monkeypatch.setattr(PendingBatch, "fail", sure)
    assert "was refused, and is in the log" in first_failure().message


@pytest.mark.sweep(quick=0)
def test_a_subscription_that_leaves_a_record_out(monkeypatch: pytest.MonkeyPatch) -> None:
    answer = LogSubscription._answer

    def careless(self: LogSubscription, result: pb.FetchedPartition, *rest) -> None:
        del result.rows.records[1:2]
        answer(self, result, *rest)

    monkeypatch.setattr(LogSubscription, "_answer", careless)
    assert "is pushed where" in first_failure().message


@pytest.mark.sweep(quick=0)
def test_a_follower_that_tells_where_the_log_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    def anybody(
        self: ListOffsetsHandler, found: Found, wanted: pb.ListOffsetsPartition, reservation: Reservation, done: Done
    ) -> None:
        if wanted.latest and found.replica is not None:
            done(pb.ListedOffset(offset=found.replica.high_watermark))
        else:
            list_at(self, found, wanted, reservation, done)

    list_at = ListOffsetsHandler._list_at
    monkeypatch.setattr(ListOffsetsHandler, "_list_at", anybody)
    assert "is said to end at" in first_failure().message


@pytest.mark.sweep(quick=0)
@pytest.mark.timeout(300)
def test_a_wrong_offset_of_a_record_that_retention_has_dropped_since(monkeypatch: pytest.MonkeyPatch) -> None:
    appended = ProducerCore.appended

    def misheard(self: ProducerCore, attempt: Attempt, base_offset: int, **told: Any) -> None:
        early = attempt.sender.topic == "orders" and base_offset == 0
        appended(self, attempt, base_offset + early, **told)

    monkeypatch.setattr(ProducerCore, "appended", misheard)
    assert "was acknowledged at 1" in perform(TRIMMING).message


def test_a_fold_that_is_wrong_for_a_while_on_all_replicas_alike(monkeypatch: pytest.MonkeyPatch) -> None:
    def misplaced(known: Producer | None, epoch: int, batch: ProducedBatch, now_ms: int) -> Producer:
        return after_batch(known, epoch, replace(batch, base_offset=batch.base_offset or 1), now_ms)

    monkeypatch.setattr("quorumlog.node.replica.partition.after_batch", misplaced)
    assert "differs from a replay of the log" in perform(TRIMMING).message


@pytest.mark.sweep(quick=0)
def test_a_mute_member_that_keeps_its_place_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumlog.node.groups.session.MemberLiveness.expired", lambda self, now: {})
    monkeypatch.setattr("quorumlog.chaos.sim.run.SETTLING_SECONDS", 10.0)
    outcome = perform(Job(1, 3, 1.0, ()))
    assert outcome.verdict is Verdict.LIVENESS
    assert "a member that answers no pings is not expelled within 10 s" in outcome.story
