"""The invariants of a simulated cluster, checked after every step of a node.

election safety         one leader per group and term
leader append-only      no leader cuts or overwrites an entry of the term it leads
log matching            entries of one index and term are one entry, and so are those before them
leader completeness     a new leader holds every entry committed in earlier terms
state machine safety    the entry applied at an index is the same on every replica, for ever; an applied entry is
                        never truncated, and is durable on a majority when it is applied first
mandates                a leader was elected by a majority, commits only entries of its term, confirms each read,
                        and promotes only replicas that have caught up
answers                 a message of an earlier term changes nothing and gets the current term; no vote is refused
                        without a reason
promises                every vote, term and quorum acknowledgement that a node sends would survive a
                        power cut
monotone                terms and commit indexes within a process, matches within a session of a peer, except upon an
                        answer that it gave in REPAIR
serial changes          no configuration is appended before the one before it is committed
equal state             replicas that have applied the same have the same state
deduplication           a partition's producer state equals that from a plain replay of all its entries
fencing                 a member commits offsets only of partitions that it owns
up to date              a leader that is ready to decide has applied everything committed before its term
matches                 a replica's stable index is durable on its disk; a leader's match index is durable on
                        the peer's disk, and was acknowledged in the peer's current session and this term
whole logs              the entries on a disk are those from the log's first to its last, and no others
repair                  a replica that lost data or was added later starts in REPAIR, and leaves it with everything
                        that was committed when it came back
power                   a node's identity and repair id survive a power cut
membership              no member is told that it is not a member, even by a peer that is far behind
serving                 connections, consumers, queues and MQTT's parts keep the invariants that their docstrings state
"""

import hashlib
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final, override

from quorumlog.chaos.sim.checks.disk_checks import Folders, check_log, check_match, check_stable
from quorumlog.chaos.sim.checks.fencing import trespass
from quorumlog.chaos.sim.checks.leader_rules import LeaderRules, are_majorities
from quorumlog.chaos.sim.checks.replay import Replay
from quorumlog.chaos.sim.checks.replica_rules import watch_answers
from quorumlog.chaos.sim.checks.serving import ServingRules
from quorumlog.chaos.sim.cluster.failures import Violation
from quorumlog.chaos.sim.cluster.shadow import Did, GroupShadow, Step, kind_of, steps_of
from quorumlog.chaos.sim.cluster.stage import Stage, WatchedNode
from quorumlog.chaos.sim.cluster.watching import Watcher
from quorumlog.node.groups.state import GroupsState
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID
from quorumlog.node.replica.machine import CommandMachine
from quorumlog.node.replica.partition import Trimmed
from quorumlog.node.replica.replica import Replica
from quorumlog.node.storage.datadir.opened import Opened
from quorumlog.node.storage.kv.interface import WriteBatch
from quorumlog.node.storage.log.entry import EntryHeader
from quorumlog.raft import Entry, EntryKind, LogIndex, Message, MessageType, Term

DIGEST_EVERY: Final = 8
"""Replicas' states are compared once per this many entries; in `__cluster`, after every entry."""

TIMERS_MAX: Final = 20_000
WAITING_MAX: Final = 10_000
"""Limits on a node's timers and a replica's waiting proposals, far above any simulated load."""

_OF_THE_NEXT_TERM: Final = (MessageType.PRE_VOTE, MessageType.PRE_VOTE_RESPONSE)


class Invariants(Watcher):
    """Watches a world from its beginning to its end. Raises Violation."""

    def __init__(self, world: Stage) -> None:
        self.world = world
        self.leaders: dict[tuple[int, int], int] = {}
        self.applied: dict[int, dict[int, EntryHeader]] = defaultdict(dict)
        self.upto: dict[int, int] = {}
        self.log_starts: dict[int, int] = {}
        self.replays: dict[tuple[bytes, int], Replay] = defaultdict(Replay)
        """By topic id and partition."""
        self.commit_listeners: list[Callable[[Replica, Entry], None]] = []
        """Called once for each entry of a partition."""
        self.checks = 0
        self._digests: dict[tuple[int, int], bytes] = {}
        self._entries: dict[tuple[int, int, int], tuple[bytes, int]] = {}
        self._configurations: dict[int, dict[int, int]] = defaultdict(dict)
        self._committed_in: dict[int, list[tuple[int, int]]] = defaultdict(list)
        self._seen: dict[tuple[int, int], tuple[Replica, int, int]] = {}
        self._matches: dict[tuple[int, int, int], tuple[object, int]] = {}
        self._committed_at_start: dict[int, dict[int, int]] = {}
        self._in_repair: set[tuple[int, int]] = set()
        self._ever_repaired: set[tuple[int, int]] = set()
        self._to_apply: dict[tuple[int, int], int] = {}
        self._members: set[bytes] = set()  # incarnations, from the latest applied cluster metadata
        self._folders = Folders()
        self._mandates = LeaderRules(world, self.upto)
        self._changed: dict[int, set[int]] = defaultdict(set)
        world.watchers.append(self)
        ServingRules(world)

    def _fail(self, group_id: int, what: str) -> None:
        raise Violation(f"seed {self.world.seed}: group {group_id}: {what}", group_id)

    # ------------------------------------------------------------------------------------------------ leaders

    @override
    def on_role(self, node_id: int, replica: Replica) -> None:
        """One leader per group and term, and it has all that was committed before its term."""
        group_id = replica.group_id
        raft = replica.raft
        self._changed[node_id].add(group_id)
        self._to_apply.pop((node_id, group_id), None)
        if not replica.leads:
            self.world.tell(f"node {node_id} leads no more", group_id)
            return
        self._on_elected(node_id, replica)
        self.world.count("elections")
        self.world.tell(f"node {node_id} leads in term {raft.term}", group_id)

    def _on_elected(self, node_id: int, replica: Replica) -> None:
        group_id = replica.group_id
        raft = replica.raft
        first = self.leaders.setdefault((group_id, raft.term), node_id)
        if first != node_id:
            self._fail(group_id, f"nodes {first} and {node_id} both lead in term {raft.term}")
        self._mandates.on_elected(replica)
        for term, index in reversed(self._committed_in[group_id]):
            if term < raft.term:
                self._must_hold(node_id, replica, index)
                self._to_apply[node_id, group_id] = index
                break

    def _must_hold(self, node_id: int, replica: Replica, index: int) -> None:
        group_id = replica.group_id
        shadow = self.world.nodes[node_id].storage.shadow.visible.get(group_id, GroupShadow())
        header = self.applied[group_id].get(index)
        if header is not None and not shadow.holds(index, header.term):
            self._fail(
                group_id,
                f"node {node_id} leads in term {replica.raft.term} without entry {index} of term {header.term}, which "
                "was committed before",
            )

    # ------------------------------------------------------------------------------------------------ applied entries

    @override
    def on_applied(self, node_id: int, replica: Replica, header: EntryHeader, value: object) -> None:
        """What one replica has applied at an index, every replica applies there, at any time."""
        group_id = replica.group_id
        index = header.index
        self._changed[node_id].add(group_id)
        log = self.applied[group_id]
        known = log.get(index)
        if known is None:
            log[index] = header
            self._on_committed(node_id, replica, header)
            self._check_fencing(replica, header, value)
        elif known != header:
            self._fail(group_id, f"node {node_id} applies {header} where {known} was applied")
        if isinstance(value, Trimmed):
            self.log_starts[group_id] = max(self.log_starts.get(group_id, 0), value.log_start_offset)
        if group_id == CLUSTER_GROUP_ID or index % DIGEST_EVERY == 0:
            self._check_digest(node_id, replica)

    def _on_committed(self, node_id: int, replica: Replica, header: EntryHeader) -> None:
        """An entry was applied for the first time anywhere: a majority must have it, whatever happens next."""
        group_id = replica.group_id
        index = header.index
        self.upto[group_id] = max(self.upto.get(group_id, 0), index)
        committed = self._committed_in[group_id]
        if committed and committed[-1][0] == replica.raft.term:
            committed[-1] = replica.raft.term, index
        else:
            committed.append((replica.raft.term, index))
        if isinstance(replica.machine, CommandMachine) and isinstance(replica.machine.state_machine, Catalogue):
            self._members = {member.incarnation for member in replica.machine.state_machine.nodes.values()}
        if header.kind is EntryKind.CONFIGURATION:
            self.world.count("configuration_changes")
            self.world.tell(f"{replica.raft.configuration} is committed at {index}", group_id)
        holders = {
            node.node_id
            for node in self.world.nodes.values()
            if any(shadow.ever_held(group_id, index, header.term) for shadow in node.shadows())
        }
        raft = replica.raft
        at_commit = self._mandates.committed_under.pop((group_id, index), raft.configuration)
        in_force = raft.configuration_at(LogIndex(index)), at_commit
        if not any(are_majorities(configuration, holders) for configuration in in_force):
            self._fail(
                group_id,
                f"node {node_id} applies entry {index} of term {header.term}, which is durable on {sorted(holders)} "
                f"alone, under {at_commit}",
            )
        if replica.partition is not None:
            data, _ = self._entries[group_id, index, header.term]
            replay = self.replays[replica.descriptor.topic_id, replica.descriptor.partition]
            entry = Entry(LogIndex(index), Term(header.term), header.kind, data)
            if wrong := replay.take(entry) or (index == replica.applied and replay.compare(replica.partition)):
                self._fail(group_id, f"node {node_id} applies entry {index}: {wrong}")
            for listener in self.commit_listeners:
                listener(replica, entry)

    def _check_fencing(self, replica: Replica, header: EntryHeader, value: object) -> None:
        state = replica.machine.state_machine if isinstance(replica.machine, CommandMachine) else None
        if isinstance(state, GroupsState) and header.kind is EntryKind.COMMAND:
            data, _ = self._entries[replica.group_id, header.index, header.term]
            if wrong := trespass(state, data, value):
                self._fail(replica.group_id, f"entry {header.index}: {wrong}")

    @override
    def on_installed(self, node_id: int, replica: Replica) -> None:
        """An installed snapshot must cover only committed entries, and equal the state that they produce."""
        group_id = replica.group_id
        index = replica.applied
        self.world.count("snapshot_installs")
        self.world.tell(f"node {node_id} has installed a snapshot at {index}", group_id)
        self._changed[node_id].add(group_id)
        if index > self.upto.get(group_id, 0):
            self._fail(group_id, f"node {node_id} installed a snapshot at {index}, which nobody has applied")
        self._check_digest(node_id, replica)

    def _check_digest(self, node_id: int, replica: Replica) -> None:
        digest = hashlib.blake2b(replica.machine.snapshot(), digest_size=16).digest()
        applied = replica.applied
        if self._digests.setdefault((replica.group_id, applied), digest) != digest:
            self._fail(replica.group_id, f"node {node_id} differs from another replica in its state at {applied}")
        if isinstance(replica.machine, CommandMachine) and isinstance(replica.machine.state_machine, GroupsState):
            replica.machine.state_machine.check_invariants()

    # ------------------------------------------------------------------------------------------------ members

    @override
    def on_expelled(self, node: WatchedNode, by: WatchedNode) -> None:
        """A node that is told it is not a member refuses all clients, so a real member must never be told that."""
        if node.incarnation in self._members:
            self._fail(CLUSTER_GROUP_ID, f"node {by.node_id} tells node {node.node_id} that it is not a member")

    # ------------------------------------------------------------------------------------------------ repair

    @override
    def on_opened(self, node: WatchedNode, opened: Opened) -> None:
        self._folders.check(node, opened)

    @override
    def on_started(self, node: WatchedNode) -> None:
        """Record what was committed when the process started. That covers what the node may have acknowledged
        before.
        """
        self._committed_at_start[node.node_id] = dict(self.upto)
        assert node.broker is not None
        assert node.opened is not None
        self._folders.on_started(node, node.opened, node.broker.multi.replicas)
        watch_answers(node, node.broker.multi)
        for group_id in node.storage.shadow.visible:
            check_log(node, group_id)
        for group_id, replica in node.broker.multi.replicas.items():
            if not replica.counting:
                self._in_repair.add((node.node_id, group_id))
                self.world.count("repair_entered")

    @override
    def on_repaired(self, node_id: int, replica: Replica, batch: WriteBatch) -> None:
        """A replica that leaves REPAIR must hold every entry that was committed when its process started."""
        group_id = replica.group_id
        if (node_id, group_id) not in self._in_repair:
            self.world.count("repair_entered")  # the replica was created in REPAIR
        self._in_repair.discard((node_id, group_id))
        self._ever_repaired.add((node_id, group_id))
        self.world.count("repair_exits")
        self.world.tell(f"node {node_id} leaves REPAIR", group_id)
        index = self._committed_at_start.get(node_id, {}).get(group_id, 0)
        shadow = self.world.nodes[node_id].storage.shadow.visible.get(group_id, GroupShadow())
        puts = [step for step in steps_of(batch.changes) if step.what is Did.PUT and step.group_id == group_id]
        terms = shadow.terms | {step.log_index: step.term for step in puts}  # this batch may hold the last entries
        for one in range(replica.log.first_index(), index + 1):
            header = self.applied[group_id].get(one)
            if header is not None and terms.get(one) != header.term:
                self._fail(group_id, f"node {node_id} leaves REPAIR without entry {one} of term {header.term}")

    # ------------------------------------------------------------------------------------------------ the disk

    @override
    def on_write(self, node: WatchedNode, steps: Sequence[Step]) -> None:
        """Check a write batch: logs match, no term decreases, and no applied entry is truncated."""
        # The highest counts: deleting a replica resets the start that a trim in the same batch has raised.
        begins = dict(sorted((step.group_id, step.log_index) for step in steps if step.what is Did.BEGIN))
        changed = self._changed[node.node_id]
        previous: Step | None = None
        for step in steps:
            changed.add(step.group_id)
            if step.what is Did.PUT:
                term_before = None
                if previous and previous.group_id == step.group_id and previous.log_index == step.log_index - 1:
                    term_before = previous.term
                self._on_put(node, step, term_before)
                previous = step
            elif step.what is Did.CUT:
                self._on_cut(node, step, begins.get(step.group_id, 0))
            elif step.what is Did.HARD:
                self._on_hard_state(node, step.group_id, step.term)

    def _on_hard_state(self, node: WatchedNode, group_id: int, term: int) -> None:
        shadow = node.storage.shadow.visible.get(group_id)
        before = shadow.term if shadow is not None else 0
        if node.robbed and node.opened is None:
            # A copy may lack the row. A term is promised only once the votes file has it as well.
            promised = node.votes_durable.get(group_id)
            before = min(before, promised.term if promised is not None else 0)
        if term < before:
            self._fail(group_id, f"node {node.node_id}: its term falls from {before} to {term}")

    def _on_put(self, node: WatchedNode, step: Step, before: int | None) -> None:
        group_id = step.group_id
        index = step.log_index
        term = step.term
        shadow = node.storage.shadow.visible.get(group_id)
        if before is None:
            before = shadow.terms.get(index - 1, -1) if shadow is not None else -1
        known = self._entries.setdefault((group_id, index, term), (step.data, before))
        if known[0] != step.data:
            self._fail(group_id, f"two entries {index} of term {term}: node {node.node_id} writes another one")
        if before >= 0 and known[1] >= 0 and known[1] != before:
            self._fail(group_id, f"entry {index} of term {term} follows entries of terms {known[1]} and {before}")
        if kind_of(step.data) == EntryKind.CONFIGURATION:
            self._on_configuration(node, group_id, index, term)

    def _on_configuration(self, node: WatchedNode, group_id: int, index: int, term: int) -> None:
        known = self._configurations[group_id]
        if self.leaders.get((group_id, term)) == node.node_id and index not in known:
            replica = node.broker.multi.replicas.get(group_id) if node.broker is not None else None
            shadow = node.storage.shadow.visible.get(group_id)
            if replica is not None and shadow is not None:
                earlier = [one for one in known if one < index and shadow.terms.get(one) == known[one]]
                if earlier and max(earlier) > replica.raft.commit_index:
                    self._fail(
                        group_id,
                        f"node {node.node_id} appends the configuration at {index} before the one at {max(earlier)} is "
                        "committed",
                    )
                if replica.leads and replica.raft.term == term:
                    self._mandates.on_change(replica, index)
        known[index] = term

    def _on_cut(self, node: WatchedNode, step: Step, begin: int) -> None:
        group_id = step.group_id
        shadow = node.storage.shadow.visible.get(group_id)
        if shadow is None or step.end_index == 1 << 63:
            return
        first = max(step.log_index, shadow.first, begin)
        last = min(step.end_index - 1, shadow.last)
        if first > last:
            return
        who = f"node {node.node_id}"
        self.world.tell(f"{who} cuts off entries {first} to {last}", group_id)
        applied = self.applied[group_id]
        for index in range(first, min(last, self.upto.get(group_id, 0)) + 1):
            header = applied.get(index)
            if header is not None and shadow.terms.get(index) == header.term:
                self._fail(group_id, f"{who} cuts off entry {index} of term {header.term}, which is applied")
        replica = node.broker.multi.replicas.get(group_id) if node.broker is not None else None
        if replica is not None and replica.raft.is_leader:
            own = [index for index in range(first, last + 1) if shadow.terms.get(index) == replica.raft.term]
            if own:
                self._fail(group_id, f"{who} leads and cuts off its own entries from {own[0]} on")

    # ------------------------------------------------------------------------------------------------ promises

    @override
    def on_said(self, node: WatchedNode, group_id: int, message: Message) -> None:
        """The term, vote or acknowledgement in an outgoing message must survive a power cut at this moment."""
        self._changed[node.node_id].add(group_id)
        if message.type in _OF_THE_NEXT_TERM:
            return
        self._mandates.on_said(node.node_id, group_id, message)
        self._folders.spoken.add((node.node_id, group_id))
        kept = node.votes_durable.get(group_id)
        term, vote = (kept.term, kept.vote) if kept is not None else (0, 0)
        shadow = node.storage.shadow
        durable = shadow.durable.get(group_id)
        visible = shadow.visible.get(group_id)
        # The database need not have synced the term: the votes file may have it durably from an earlier replica.
        written = visible.term if visible is not None else 0
        if term < message.term or (not node.past_shadows and written < message.term):
            self._fail(
                group_id,
                f"node {node.node_id} sends {message.type.name} in term {message.term}, but would restart in term "
                f"{term} by its votes file, {written} by its database",
            )
        if message.type is MessageType.VOTE:
            self._must_have_voted(node, group_id, message.term, node.node_id, (term, vote))
        elif message.type is MessageType.VOTE_RESPONSE and not message.reject:
            self._must_have_voted(node, group_id, message.term, message.to, (term, vote))
        elif message.type is MessageType.APPEND_RESPONSE and message.counting and not message.reject:
            self._must_be_durable(node, group_id, durable, message)

    def _must_have_voted(self, node: WatchedNode, group_id: int, term: int, vote: int, kept: tuple[int, int]) -> None:
        if kept[0] == term and kept[1] != vote:
            self._fail(
                group_id,
                f"node {node.node_id} votes for {vote} in term {term}, but would come back having voted for {kept[1]}",
            )

    def _must_be_durable(self, node: WatchedNode, group_id: int, durable: GroupShadow | None, message: Message) -> None:
        """The leader's entry at the acknowledged index must be on this disk. Skipped if that leader was deposed.

        An acknowledgement from an earlier term may be sent after a later leader truncated the entry. That is safe: the
        later leader's voters lacked the entry, a commit needs one of them, and none will acknowledge it.
        """
        leader = self.leaders.get((group_id, message.term))
        visible = node.storage.shadow.visible.get(group_id)
        if leader != message.to or visible is None or visible.term > message.term:
            return
        broker = self.world.nodes[leader].broker
        replica = broker.multi.replicas.get(group_id) if broker is not None else None
        if replica is None or not replica.raft.is_leader or replica.raft.term != message.term:
            return
        shadow = self.world.nodes[leader].storage.shadow.visible.get(group_id)
        wanted = shadow.terms.get(message.index) if shadow is not None else None
        if wanted is not None and (durable is None or not durable.answers_for(message.index, wanted)):
            self._fail(
                group_id,
                f"node {node.node_id} acknowledges entry {message.index} of term {wanted} in term {message.term}, "
                "which is not on its disk",
            )

    # ------------------------------------------------------------------------------------------- iterations

    @override
    def on_step(self, node: WatchedNode) -> None:
        """After a node's event-loop iteration, check the replicas that changed in it."""
        broker = node.broker
        changed = self._changed[node.node_id]
        if broker is None or not changed:
            return
        for group_id in changed:
            check_log(node, group_id)
            replica = broker.multi.replicas.get(group_id)
            if replica is None:
                continue
            self.checks += 1
            raft = replica.raft
            key = node.node_id, group_id
            elected = raft.is_leader and replica.stopped is None
            if elected and not replica.leads:
                self._on_elected(node.node_id, replica)  # with a backlog, it commits before `on_role` is called
            now = replica, raft.commit_index, raft.term
            before = self._seen.get(key)
            if before is not None and before[0] is replica:
                if before[1] > now[1] or before[2] > now[2]:
                    what = f"commit index and term fall from {before[1:]} to {now[1:]}"
                    self._fail(group_id, f"node {node.node_id}: {what}")
                if before[1] < now[1] and before[2] == now[2] and elected:
                    self._mandates.on_committed(replica)
            self._seen[key] = now
            if key in self._to_apply and replica.ready_to_decide:
                index = self._to_apply.pop(key)
                if raft.applied < index:
                    what = f"decides in term {raft.term} with {raft.applied} applied, and {index} was committed before"
                    self._fail(group_id, f"node {node.node_id} {what}")
            self._look(node, replica)
        changed.clear()
        if len(broker.timers) > TIMERS_MAX:
            self._fail(0, f"node {node.node_id} has {len(broker.timers)} timers")

    @override
    def on_heard_in_repair(self, node: WatchedNode, group_id: int, peer: int) -> None:
        """An answer in REPAIR may be the first from a replica that lost its log, so its match index may decrease."""
        self._matches.pop((node.node_id, group_id, peer), None)

    def _look(self, node: WatchedNode, replica: Replica) -> None:
        raft = replica.raft
        raft.check_invariants()
        check_stable(node, replica)
        born_later = not replica.descriptor.voters
        if born_later and replica.counting and (node.node_id, replica.group_id) not in self._ever_repaired:
            self._fail(replica.group_id, f"node {node.node_id} joined an existing Raft group, but skipped REPAIR")
        if len(replica._waiting) > WAITING_MAX:
            self._fail(replica.group_id, f"node {node.node_id}: {len(replica._waiting)} proposers wait")
        if not raft.is_leader:
            return
        leadership = node.session_id, raft.term, raft.configuration_index
        for peer in raft.configuration.replicas:
            progress = raft.progress(peer)
            if progress is None:
                continue
            # A peer's match index starts over when it rejoins the Raft group or opens a new session.
            epoch = leadership, node.heard.get(peer, 0)
            key = node.node_id, replica.group_id, peer
            before = self._matches.get(key)
            if before is not None and before[0] == epoch and progress.match_index < before[1]:
                what = f"the match of node {peer} falls from {before[1]} to {progress.match_index} within a session"
                self._fail(replica.group_id, f"node {node.node_id}: {what}")
            self._matches[key] = epoch, progress.match_index
            self._mandates.on_matched(replica, peer, progress.match_index)
            if progress.counting:
                check_match(node, replica, self.world.nodes[peer], progress.match_index)

    def check(self) -> None:
        """Look at every replica of every node."""
        for node_id, broker in self.world.brokers().items():
            for replica in broker.multi.replicas.values():
                replica.raft.check_invariants()
                idle = replica.raft.quiesced and replica.stopped is None and not replica.log.has_damage
                if not idle and broker.multi.active.get(replica.group_id) is not replica:
                    self._fail(replica.group_id, f"node {node_id} treats an active replica as idle")
                if replica.raft.quiesced == (replica.group_id in broker.multi.awake):
                    self._fail(replica.group_id, f"node {node_id} miscounts the Raft groups that are not quiesced")
                self._check_digest(node_id, replica)
