"""The commands of the scripts in testdata/node/: whole nodes of the shipped code, in the world of the simulator.

Unlike among the cores, things move by themselves here: a command lets time pass until all is at rest, unless it says
otherwise. Numbers name nodes, `group=` a group: 1 is `__cluster`, 2 the one partition of `__groups`. Nothing that is
printed may depend on the seed, so a script places its topics itself, and no winner of an election is named.
"""

from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Final

from quorumlog.chaos.sim.cluster.watching import Watcher
from quorumlog.chaos.sim.cluster.world import Pace, World
from quorumlog.node.broker.broker import Broker
from quorumlog.node.groups.state import GroupsState
from quorumlog.node.metadata.catalogue import Catalogue, CatalogueChange
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID, ID_BYTES
from quorumlog.node.replica.replica import CommittedEntry, Replica
from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.keys import MetaRow, group_range, index_of_log_key, meta_key
from quorumlog.node.storage.log.entry import EntryHeader
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from quorumlog.raft import EntryKind, Message, Role
from tests.raft.script import Interpreter
from tests.simulation.scenes import answer, batch, find_replica, leader, produce, values_on

GROUPS_GROUP_ID: Final = 2
PRODUCER_ID: Final = 7
PACE: Final = Pace(tick_seconds=0.02, retention_check_seconds=3600.0)
"""Retention would add entries of its own, and cut the logs that the scripts look at."""

REST_SECONDS: Final = 3.0
"""Enough to notice a silent node, to elect and to fall asleep."""

NEWER_FIELD: Final = b"\xfa\x3e\x03new"
"""Field 1007 with the bytes `new`, as a later release might write it."""


class Memory(Watcher):
    """What the nodes have applied since their last start, and all that groups have said."""

    def __init__(self) -> None:
        self.applied: defaultdict[int, list[EntryHeader]] = defaultdict(list)
        self.said: defaultdict[int, list[Message]] = defaultdict(list)

    def on_applied(self, node_id: int, replica: Replica, header: EntryHeader, value: object) -> None:
        self.applied[node_id].append(header)

    def on_said(self, node: object, group_id: int, message: Message) -> None:
        self.said[group_id].append(message)


class NodeScript(Interpreter):
    """The cluster of one script."""

    world: World

    def __init__(self, seed: int) -> None:
        super().__init__()
        self.seed = seed
        self.memory = Memory()
        self.unanswered: list[pb.ProduceResult] = []

    def do_cluster(self, count: int) -> None:
        self.world = World(self.seed, count, pace=PACE, groups_partitions=1)
        self.world.watchers.append(self.memory)
        self.world.found()
        self._rest()

    # Entries. Commands are proposed as they stand, past the checks of a leader: it is for `apply` to refuse them.

    def do_create(self, *node_ids: int, topic: str, topic_id: str) -> None:
        """A topic of one partition on these nodes; the first of them leads it."""
        command = internal_pb2.CreateTopic(
            name=topic,
            topic_id=_topic_id(topic_id),
            placements=[internal_pb2.Placement(replicas=node_ids)],
            catalogue_version=self._leader(CLUSTER_GROUP_ID).catalogue.catalogue_version,
        )
        self._propose(CLUSTER_GROUP_ID, internal_pb2.ClusterCommand(create_topic=command).SerializeToString())
        self.world.run_until(self._cluster_agrees, REST_SECONDS, f"not all nodes hear of topic {topic}")
        # It has asked at its birth, perhaps before the others were born; then any of them might win by its timeout.
        first = find_replica(self.world.nodes[node_ids[0]], topic=topic)
        if first is not None and first.raft.role is Role.PRE_CANDIDATE:
            self.world.nodes[first.node_id].enter(partial(self._campaign, first))
        self._rest()

    def do_delete(self, topic: str, topic_id: str) -> None:
        command = internal_pb2.DeleteTopic(name=topic, topic_id=_topic_id(topic_id))
        self._propose(CLUSTER_GROUP_ID, internal_pb2.ClusterCommand(delete_topic=command).SerializeToString())
        self._rest()

    def do_allocate(self, count: str, release: str = "this") -> None:
        """Has `__cluster` hand out producer ids; `release=newer` adds a field that this one does not know."""
        incarnation = self.world.nodes[1].incarnation
        command = internal_pb2.AllocateProducerIds(node_id=1, incarnation=incarnation, count=int(count))
        payload = internal_pb2.ClusterCommand(allocate_producer_ids=command).SerializeToString()
        self._propose(CLUSTER_GROUP_ID, _of_release(payload, release))
        self._rest()

    def do_count_hour(self, release: str = "this") -> None:
        """Has `__groups` count one more hour, as its leader does to let groups expire; `release` as in `allocate`."""
        command = internal_pb2.GroupCommand(expire_groups=internal_pb2.ExpireGroups(retention_hours=24))
        self._propose(GROUPS_GROUP_ID, _of_release(command.SerializeToString(), release))
        self._rest()

    def do_produce(self, topic: str, values: str, sequence: str) -> None:
        """One batch of the one idempotent producer, to whoever leads."""
        records = batch([one.encode() for one in values.split(",")], producer_id=PRODUCER_ID, sequence=int(sequence))
        results = produce(leader(self.world, topic=topic), records, topic=topic)
        self._rest()
        if not results:
            self.unanswered = results
        self._show_result(results)

    def do_resend(self, group: str) -> None:
        """Every message that the group has ever sent is sent once more."""
        said = list(self.memory.said[int(group)])
        for message in said:
            self._broker(message.sender).outbox.raft(int(group), message)
        indexes = {entry.index for message in said for entry in message.entries}
        self.print(f"among them entries {_listed(sorted(indexes))}")
        self._rest()

    # Disks and processes

    def do_fold(self, node_id: int) -> None:
        """Writes the states of all groups down, as a clean stop does. No time passes, so nothing is synced."""
        node = self.world.nodes[node_id]
        before = node.storage.unsynced_batches()
        node.enter(self._broker(node_id).snapshot_all)
        self.print(f"unsynced writes: {node.storage.unsynced_batches() - before} more")

    def do_sync(self, node_id: int) -> None:
        node, multi = self.world.nodes[node_id], self._broker(node_id).multi
        sequence = node.storage.sequence_number()
        self.world.run_until(lambda: multi.is_durable(sequence), REST_SECONDS, "nothing is synced")

    def do_power_cut(self, node_id: int, unsynced: str = "lost") -> None:
        """`unsynced=kept`: the disk happens to have all that was written. No time passes."""
        node = self.world.nodes[node_id]
        # Before the node draws how much is left.
        node.storage.crash({"lost": 0, "kept": node.storage.unsynced_batches()}[unsynced])
        node.crash()

    def do_start(self, node_id: int) -> None:
        self.memory.applied[node_id].clear()
        self.world.nodes[node_id].start()
        self._rest()

    def do_hold_syncs(self, node_id: int) -> None:
        self.world.nodes[node_id].hold_syncs()

    def do_release_syncs(self, node_id: int) -> None:
        self.world.nodes[node_id].release_syncs()
        self._rest()

    def do_refuse_writes(self, node_id: int) -> None:
        """The database pushes every write back from now on."""
        self.world.nodes[node_id].storage.refusing = True

    # Views

    def do_status(self, *node_ids: int, group: str) -> None:
        """The replicas on the nodes named, or on all that run."""
        for node_id in node_ids or self.world.brokers():
            replica = self._broker(node_id).multi.replicas.get(int(group))
            self.print(f"{node_id} {_describe(replica) if replica is not None else 'has no such replica'}")

    def do_replayed(self, node_id: int, group: str) -> None:
        """Every entry that the node has applied since it started, in that order."""
        indexes = [header.index for header in self.memory.applied[node_id] if header.group_id == int(group)]
        self.print(f"{node_id} has applied {_listed(indexes)}")

    def do_compare(self, group: str) -> None:
        """Whether the replicas are at one index and have one state, byte for byte."""
        states = {(one.applied, one.machine.snapshot()) for one in self._replicas(int(group))}
        self.print("one index, one state:" if len(states) == 1 else "they differ:")
        for _, state in sorted(states):
            self.print(f"  {_describe_state(int(group), state)}")

    def do_roles(self, group: str) -> None:
        """What the replicas do, without saying which does what."""
        for role in sorted(map(_role, self._replicas(int(group)))):
            self.print(role)

    def do_heard(self, node_id: int) -> None:
        """Who takes this node for alive, by what it says for all of its groups together."""
        hearing = [one for one, broker in self.world.brokers().items() if broker.liveness.is_alive(node_id)]
        self.print(f"{node_id} is heard by {_listed(hearing)}")

    def do_disk(self, *node_ids: int, group: str) -> None:
        """What the databases of the nodes named, or of all, hold of a group."""
        for node_id in node_ids or self.world.nodes:
            storage = self.world.nodes[node_id].storage
            rows = {family: dict(storage.scan(family, *group_range(int(group)))) for family in Family}
            if [key for keys in rows.values() for key in keys] == [meta_key(int(group), MetaRow.HARD_STATE)]:
                self.print(f"{node_id} holds nothing but its term and vote")
                continue
            self.print(f"{node_id} holds entries {_listed([index_of_log_key(key) for key in rows[Family.LOG]])}")
            for stored in rows[Family.STATE].values():
                snapshot = internal_pb2.GroupSnapshot.FromString(stored)
                self.print(f"  fold at {snapshot.index}: {_describe_state(int(group), snapshot.state)}")

    def do_records(self, *node_ids: int, topic: str) -> None:
        """What the nodes named, or all that run, serve to a reader."""
        for node_id in node_ids or self.world.brokers():
            values = values_on(self.world, self.world.nodes[node_id], topic=topic)
            self.print(f"{node_id} serves {_listed([value.decode() for value in values])}")

    def do_answer(self) -> None:
        """What has become of the last batch that had no answer."""
        self._show_result(self.unanswered)

    def _rest(self) -> None:
        self.world.run(REST_SECONDS)
        assert not self.world.counts["exits"], "a process has ended by itself"

    def _broker(self, node_id: int) -> Broker:
        return self.world.brokers()[node_id]

    def _replicas(self, group_id: int) -> list[Replica]:
        found = (broker.multi.replicas.get(group_id) for broker in self.world.brokers().values())
        return [replica for replica in found if replica is not None]

    def _leader(self, group_id: int) -> Broker:
        def leading() -> list[Replica]:
            return [replica for replica in self._replicas(group_id) if replica.ready_to_decide]

        self.world.run_until(lambda: bool(leading()), REST_SECONDS, f"group {group_id} has no leader")
        return self._broker(leading()[0].node_id)

    def _propose(self, group_id: int, payload: bytes) -> None:
        broker = self._leader(group_id)
        replica = broker.multi.replicas[group_id]
        before = replica.machine.snapshot()
        results: list[object] = []
        replica.propose(EntryKind.COMMAND, payload, wall_ms=broker.clock.wall_ms(), reply=results.append)
        broker.multi.touch(replica)
        self.world.nodes[broker.node_id].pump()
        result = answer(self.world, results)
        self._show_outcome(result, changed=replica.machine.snapshot() != before)

    def _cluster_agrees(self) -> bool:
        return len({replica.applied for replica in self._replicas(CLUSTER_GROUP_ID)}) == 1

    def _campaign(self, replica: Replica) -> None:
        replica.raft.campaign()
        self._broker(replica.node_id).multi.touch(replica)

    def _show_outcome(self, result: object, *, changed: bool) -> None:
        if not isinstance(result, CommittedEntry):
            self.print("its outcome is unknown to the proposer")
        elif isinstance(result.value, pb.Error):
            code = pb.ErrorCode.Name(result.value.code)
            self.print(f"refused: {code}; the state is {'another' if changed else 'the same'}")
        elif isinstance(result.value, CatalogueChange):
            for group in result.value.created:
                self.print(f"group {group.group_id} is born")
            for group in result.value.removed:
                self.print(f"group {group.group_id} has ended")

    def _show_result(self, results: list[pb.ProduceResult]) -> None:
        if not results:
            self.print("no answer yet")
        elif results[0].HasField("error"):
            self.print(f"refused: {pb.ErrorCode.Name(results[0].error.code)}")
        else:
            self.print(f"{'duplicate of' if results[0].duplicate else 'written at'} offset {results[0].base_offset}")


def _topic_id(word: str) -> bytes:
    return word.encode().ljust(ID_BYTES)


def _of_release(payload: bytes, release: str) -> bytes:
    return payload + {"this": b"", "newer": NEWER_FIELD}[release]


def _listed(items: Sequence[object]) -> str:
    return "[" + " ".join(map(str, items)) + "]"


def _role(replica: Replica) -> str:
    if replica.stopped is not None:
        return "one has stopped"
    if not replica.raft.leader_id:
        return "one knows of no leader"
    return ("one leads" if replica.leads else "one follows") + (", asleep" if replica.raft.quiesced else "")


def _describe(replica: Replica) -> str:
    state = _describe_state(replica.group_id, replica.machine.snapshot())
    stopped = f"; {replica.stopped.partition(':')[0]}" if replica.stopped is not None else ""
    return f"applied={replica.applied} {state}{stopped}"


def _describe_state(group_id: int, state: bytes) -> str:
    """Of each kind of state what counts up, so that an entry shows which was left out or applied twice."""
    if group_id == CLUSTER_GROUP_ID:
        catalogue = Catalogue()
        catalogue.restore(state)
        topics = [name for name, topic in sorted(catalogue.topics.items()) if not topic.internal]
        ids = f"next_group_id={catalogue.next_group_id} next_producer_id={catalogue.next_producer_id}"
        return f"topics={_listed(topics)} {ids}"
    if group_id == GROUPS_GROUP_ID:
        groups = GroupsState()
        groups.restore(state)
        return f"hours={groups.hours}"
    return f"next_offset={internal_pb2.PartitionSnapshot.FromString(state).next_offset}"
