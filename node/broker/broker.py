"""The logic of one node, without threads and sockets.

The server drives this class on an event loop, and a simulator drives it under virtual time. Both pass packets to it,
call `pump` after each input, and run its timers. It never blocks, and uses only the injected clock and randomness.
"""

import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Final, override

from quorumlog.node.broker.components import ComponentOptions, Components
from quorumlog.node.broker.core.archive.questions import ArchiveReader
from quorumlog.node.broker.core.cluster.metadata_group import Outcome
from quorumlog.node.broker.core.cluster.replica_manager import ReplicaManager
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.peers.liveness import SILENT_SECONDS
from quorumlog.node.broker.core.peers.outbox import Lane, Outbox, Packet
from quorumlog.node.broker.core.resources.cold_reads import ColdReader
from quorumlog.node.broker.core.resources.disk_delay import DiskDelay
from quorumlog.node.broker.leadership.change_log import LeaderChangeLog
from quorumlog.node.broker.produce.stages import PRESSURE_MAX
from quorumlog.node.broker.repair.quarantine import Quarantine
from quorumlog.node.broker.repair.rollback_detection import Statement
from quorumlog.node.clock import Clock, ClusterClock
from quorumlog.node.config.budgets import budgets_of
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.containment import RequestOwner
from quorumlog.node.coordination.view import CoordinationView
from quorumlog.node.metadata import decisions
from quorumlog.node.metadata.catalogue import Catalogue, CatalogueChange
from quorumlog.node.metadata.features import loaded_level
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID, CLUSTER_TOPIC, RegisteredNode
from quorumlog.node.replica.hooks import ReplicaHooks
from quorumlog.node.replica.machine import CommandMachine, LogMachine
from quorumlog.node.replica.multi_raft import MultiRaft, Syncer
from quorumlog.node.replica.partition import PartitionMachine, Trimmed
from quorumlog.node.replica.replica import Replica
from quorumlog.node.storage.datadir.opened import Opened
from quorumlog.node.storage.kv.interface import Family, WriteBatch
from quorumlog.node.storage.kv.keys import group_range
from quorumlog.node.storage.log.entry import EntryHeader
from quorumlog.node.timers import Timers
from quorumlog.proto import internal_pb2
from quorumlog.raft import Config, Entry, EntryKind, NodeId, Role

REGISTER_SECONDS: Final = 5.0
PRESSURE_SECONDS: Final = 0.5
WRITE_RETRY_SECONDS: Final = 0.005
"""The retry delay after the database has refused a write as busy."""

CAMPAIGN_AGAIN_SECONDS: Final = 0.02
CAMPAIGN_AGAIN_PER_GROUP_SECONDS: Final = 0.001
"""The delay, per new Raft group, before a second request for votes: peers need longer to create more groups."""

Reclaim = Callable[[Family, bytes, bytes], None]


class Broker(ReplicaHooks):
    """All components of a node that is a cluster member.

    Args:
        opened: the data folder; its identity is that of a member.
        descriptor: the identity and addresses that this node registers.
        endpoints: name and advertised address of each listener other than gRPC.
        session_id: of this process.
        clock: of this machine.
        send: hands a packet to the transport; it may be dropped.
        reclaim: gives the space of deleted keys back, off the loop.
        on_synced: called with every finished sync and what it covers, see `MultiRaft`.
        on_nodes_changed: called when addresses of nodes, or the feature level, may have changed.
    """

    def __init__(
        self,
        *,
        config: NodeConfig,
        opened: Opened,
        founding: internal_pb2.Founding,
        descriptor: internal_pb2.NodeDescriptor,
        session_id: int,
        clock: Clock,
        timers: Timers,
        rng: random.Random,
        coordination: CoordinationView,
        syncer: Syncer,
        cold_reader: ColdReader,
        quarantine: Quarantine,
        send: Callable[[int, Lane, Packet], None],
        reclaim: Reclaim,
        on_synced: Callable[[int, int], None],
        on_nodes_changed: Callable[[], None],
        on_coordination: Callable[[int, int, bytes], None],
        endpoints: Iterable[tuple[str, str]] = (),
        options: ComponentOptions | None = None,
        archive_reader: ArchiveReader | None = None,
    ) -> None:
        self.founding = founding
        self.elections_won = 0
        self.leader_changes = LeaderChangeLog(config.node_id)
        self._descriptor = descriptor
        self._send = send
        self._reclaim = reclaim
        self._on_nodes_changed = on_nodes_changed
        self._on_coordination = on_coordination
        self._tell_synced = on_synced
        self._progressed: dict[int, Replica] = {}
        self._trimmed: dict[int, Replica] = {}
        self._reclaims: list[tuple[Family, bytes, bytes]] = []
        self._founding_proposed = False
        self.tick_at = 0.0
        self._pressure_at = 0.0
        self._disk_ms = 0  # as told to peers
        self._founders = tuple(node.node_id for node in founding.nodes)
        self._out_of_touch: frozenset[int] = frozenset()
        self._retrying_write = False
        self._register_at = 0.0
        self._registered: RegisteredNode | None = None  # this node's metadata entry when it was last found up to date

        self._statement = Statement(opened.storage, opened.lineage, session_id)
        self._storage = opened.storage
        self.node_id = config.node_id
        self.config = config
        self.clock = ClusterClock(clock)
        self.timers = timers
        self.endpoints = tuple(sorted(endpoints))
        self.outbox = Outbox(self._send_packet)
        self._disk = DiskDelay(syncer, clock)
        self.multi = MultiRaft(
            storage=opened.storage,
            votes=opened.votes,
            syncer=self._disk,
            submit_read=cold_reader.submit,
            send=self.outbox.raft,
            on_synced=self._on_synced,
            tails_bytes_max=budgets_of(config).tails_bytes,
            containment=timers.containment,
            clock=clock,
        )
        context = BrokerContext(
            config=config,
            incarnation=opened.identity.incarnation,
            clock=self.clock,
            timers=timers,
            rng=rng,
            multi=self.multi,
            disk=self._disk,
            outbox=self.outbox,
            coordination=coordination,
            cold_reader=cold_reader,
            look_up_for_clients=bool(self.endpoints),
            archive_reader=archive_reader,
        )
        self.context = context
        self.catalogue = context.catalogue
        self.cluster = context.cluster
        self.router = context.router
        self.answer = context.tasks.answer
        self.liveness = context.liveness
        self.gate = context.gate
        self.ticker = context.ticker
        self.lag = context.lag
        self._services = context.services
        context.registry.internal_topics[CLUSTER_TOPIC] = self._cluster_machine
        self.replica_manager = ReplicaManager(
            opened=opened,
            multi=self.multi,
            catalogue=self.catalogue,
            raft_config=Config(
                node_id=NodeId(self.node_id),
                election_ticks=config.election_ticks,
                heartbeat_ticks=config.heartbeat_ticks,
                # A quiesced group notices a frozen leader only by its node's silence, which must not take longer.
                quiesce_early=config.election_ticks * config.tick_seconds >= SILENT_SECONDS,
            ),
            rng=rng,
            hooks=self,
            make_machine=lambda topic: context.registry.internal_topics.get(topic, PartitionMachine)(),
            on_removed=self._on_removed,
        )
        self.parts = Components(
            context,
            reclaim_index=lambda group_id: self._reclaims.append((Family.INDEX, *group_range(group_id))),
            opened=opened,
            session_id=session_id,
            first_level=loaded_level(founding.feature_level),
            replicas=self.replica_manager,
            cold_reader=cold_reader,
            quarantine=quarantine,
            options=options or ComponentOptions(),
        )

    def start(self, on_progress: Callable[[int, int], None] = lambda _opened, _total: None) -> None:
        """Open the replicas and begin to tick. `on_progress` is as for `ReplicaManager.open_stored`."""
        self.replica_manager.open_stored(on_progress)
        self.parts.catch_up.start()
        self.replica_manager.found(self.founding)
        self.liveness.on_started(self.clock.now())
        self._tick_after(self.clock.now())
        self.lag.start()

    # -------------------------------------------------------------------------------------------------------- inputs

    def on_connected(self, peer: int, session_id: int) -> None:
        """A peer's process `session_id` opened a stream to this node."""
        self.liveness.on_connected(peer, session_id, self.clock.now())
        self.multi.is_durable(self._statement.begin(self.multi.next_batch))  # asking also schedules the sync

    def on_packet(self, sender: int, session_id: int, packet: Packet) -> None:
        """Handle a packet from the peer's process `session_id`."""
        if self.parts.upgrades.is_too_old(sender) or not self.liveness.on_heard(
            sender,
            session_id,
            self.clock.now(),
            disk_full=packet.disk_full,
            disk_low=packet.disk_low,
            stopping=packet.stopping,
            awake_groups=packet.awake_groups,
            catalogue_version=packet.catalogue_version,
            unheard=packet.unheard,
            out_of_touch=packet.out_of_touch,
            lag_ms=packet.lag_ms,
            disk_ms=packet.disk_ms,
        ):
            return
        if packet.disk_low:
            self.parts.reassigner.on_disk_low(sender)
        self.parts.rollback_detector.hear(sender, session_id, packet.sequence, packet.promised)
        if packet.wall_ms:
            self.clock.hear(sender, packet.wall_ms)
        for group_id, message in packet.raft:
            self.multi.step(group_id, message)
        self.parts.catch_up.on_stepped(packet.raft)
        self.context.mailbox.on_packet(sender, packet)
        for payload in packet.coordination:
            self._on_coordination(sender, session_id, payload)

    def on_disconnected(self, peer: int) -> None:
        """A stream from or to a peer broke."""
        self.liveness.on_disconnected(peer)
        self.parts.failover.on_lost(peer)

    def pump(self) -> bool:
        """Do the pending work. Returns whether to call again soon. Raises StorageFailed: the node must exit."""
        if (fatal := self.timers.containment.fatal) is not None:
            raise fatal
        if opened := self.replica_manager.open_next():
            self._on_created(opened)
        again = self.multi.pump()
        while self._progressed:
            progressed, self._progressed = self._progressed, {}
            self._services.call(self._services.on_progress, progressed.values())
            if again:  # a backlog may take minutes, and this node has to be heard meanwhile
                break
            again = self.multi.pump()
        self._services.call(self._services.flush)
        self.context.relay.flush()
        self.outbox.flush()
        if self.multi.stalled and not self._retrying_write:
            self._retrying_write = True
            self.timers.at(self.clock.now() + WRITE_RETRY_SECONDS, self._on_write_retry)
        if self._trimmed:
            trimmed, self._trimmed = self._trimmed, {}
            self._reclaims.extend((Family.LOG, *replica.log.reclaimable()) for replica in trimmed.values())
        if self._reclaims and self.multi.next_batch.is_empty():  # otherwise the deletion may not be written yet
            reclaims, self._reclaims = self._reclaims, []
            for reclaim in reclaims:
                self._reclaim(*reclaim)
        return again or bool(self.replica_manager.unopened)

    @property
    def _mute(self) -> bool:
        """Whether to send no packets, because database writes have stalled for longer than an election timeout.

        Active Raft groups have given up on this node by then. Quiesced ones fail over only if the node falls silent.
        """
        return self.multi.stalled_ticks > self.config.election_ticks

    def _send_packet(self, peer: int, lane: Lane, packet: Packet) -> None:
        if not self._mute and not self.parts.upgrades.is_too_old(peer):
            packet.sequence = self._statement.sequence
            packet.promised = self._statement.promised
            packet.wall_ms = self.clock.machine_wall_ms()
            packet.disk_full = self.gate.disk_full is not None
            packet.stopping = self.gate.stopping
            packet.awake_groups = self.ticker.awake_groups
            packet.catalogue_version = self.catalogue.catalogue_version
            packet.unheard = not self.liveness.is_alive(peer)
            packet.out_of_touch = self._out_of_touch
            packet.lag_ms = self.lag.ms
            packet.disk_ms = self._disk_ms
            if self.gate.disk_free_bytes < self.gate.copy_floor_bytes:
                packet.disk_low = True
            self._send(peer, lane, packet)

    def _on_synced(self, sequence: int, promised: int) -> None:
        self._tell_synced(sequence, promised)
        self._statement.on_synced(sequence, promised)

    def _on_write_retry(self) -> None:
        self._retrying_write = False

    def _tick_after(self, now: float) -> None:
        self.tick_at = now + self.config.tick_seconds
        self.timers.at(self.tick_at, self._tick)
        self.leader_changes.flush()

    def _tick(self) -> None:
        now = self.clock.now()
        self.liveness.on_held_up(now - self.tick_at, now)
        self._tick_after(now)
        if now >= self._pressure_at:
            self._pressure_at = now + PRESSURE_SECONDS
            self.gate.pressure = self._storage.pressure().level
        self._disk.tick(now, refusing=self.gate.pressure > PRESSURE_MAX)
        self._disk_ms = self._disk.ms
        for node_id, peer in self.liveness.peers.items():
            self.multi.copies.window(node_id).sync_seconds = peer.disk_ms / 1000
        self._find_silent_peers(now)
        self.cluster.tick(now)
        self.context.calls.tick(now)
        self.context.relay.tick(now)
        self.ticker.tick()
        if self.multi.stalled:
            self.context.leaders.on_stalled()
        if self._mute:
            self.multi.drop_messages()
        self.replica_manager.renew()
        self.parts.rollback_detector.tick(self.multi.next_batch)
        self.context.supervisor.tick(now)
        self._services.call(self._services.tick, now)
        others = [node_id for node_id in self.catalogue.nodes or self._founders if node_id != self.node_id]
        self._out_of_touch = self.liveness.out_of_touch(others)
        if not self.replica_manager.unopened:
            self.parts.catch_up.tick(self._out_of_touch, now)
        self.parts.claims.tick(now, others)
        self._found_catalogue()
        self._register(now)
        for node_id in others:
            self.outbox.control(node_id)

    def _find_silent_peers(self, now: float) -> None:
        for peer in self.liveness.tick(now):
            self.parts.failover.on_lost(peer)
        # Quiesced groups fail over only on this, so it does not wait for the next tick. Very long ticks are left out:
        # healthy peers are silent between them.
        due = self.liveness.next_silent_at()
        if due < self.tick_at and 2 * self.config.tick_seconds < SILENT_SECONDS:
            # Check as of `due`: if this node stalls meanwhile, that time is no silence of its peers.
            self.timers.at(due, lambda: self._find_silent_peers(due))

    def peers(self) -> Sequence[internal_pb2.NodeDescriptor]:
        """The other nodes, at their last known addresses."""
        known = [node.descriptor() for _, node in sorted(self.catalogue.nodes.items())] or list(self.founding.nodes)
        return [node for node in known if node.node_id != self.node_id]

    # ------------------------------------------------------------------------------------------------- applied entries

    @override
    def on_applied(self, replica: Replica, header: EntryHeader, value: object) -> None:
        """Pass on what an entry has changed."""
        if replica.partition is not None:
            if header.kind is EntryKind.RECORDS or isinstance(value, Trimmed):
                self._progressed[replica.group_id] = replica
        elif replica.group_id == CLUSTER_GROUP_ID:
            if isinstance(value, CatalogueChange):
                self._on_catalogue(header.index, value)
            self.cluster.on_applied(header.index)

    @override
    def on_records_applied(self, replica: Replica, entries: Sequence[Entry]) -> None:
        """Wake the partition's readers."""
        self._progressed[replica.group_id] = replica

    def _on_metadata(self, change: CatalogueChange) -> None:
        self.context.leaders.on_metadata()
        self._services.call(self._services.on_metadata, change)

    def _cluster_machine(self) -> LogMachine:
        # A replica that is reset or recovered applies its entries again, and some of them count.
        self.catalogue.restore(Catalogue().snapshot())
        return CommandMachine(self.catalogue)

    def _on_catalogue(self, index: int, change: CatalogueChange) -> None:
        self._on_created(self.replica_manager.on_applied(index, change.created))
        self._on_gone(self.replica_manager.on_removed((*change.removed, *change.moved)))
        self._on_metadata(change)
        if change.node is not None:
            self.liveness.on_member(change.node.node_id, self.clock.now())
        if change.node is not None or change.created or change.recovered or change.upgraded:
            self._on_nodes_changed()

    def _on_created(self, replicas: Iterable[Replica]) -> None:
        preferred: list[Replica] = []
        for replica in replicas:
            self.parts.claims.on_created(replica.group_id)
            group = self.catalogue.group(replica.group_id)
            if group is not None and group.replicas[0] == self.node_id:
                # The preferred leader of a new group waits for no timeout. One placed later may not campaign.
                replica.raft.campaign()
                preferred.append(replica)
        self._campaign_again(preferred, CAMPAIGN_AGAIN_SECONDS + len(preferred) * CAMPAIGN_AGAIN_PER_GROUP_SECONDS)

    def _campaign_again(self, replicas: Sequence[Replica], pause_seconds: float) -> None:
        """Repeat the vote requests of new Raft groups, whose other replicas may not have existed yet.

        The leader of `__cluster` sends them in the same event-loop iteration as the new topic, on the faster peer
        channel. The delays grow up to the usual election timeout; the real one is longer while many groups are active.
        """
        usual_seconds = 2 * self.config.election_ticks * self.config.tick_seconds

        def again() -> None:
            waiting = [one for one in replicas if one.stopped is None and one.raft.role is Role.PRE_CANDIDATE]
            for replica in waiting:
                replica.raft.campaign()
                self.multi.touch(replica)
            if pause_seconds < usual_seconds:
                self._campaign_again(waiting, 2 * pause_seconds)

        if replicas:
            self.timers.at(self.clock.now() + min(pause_seconds, usual_seconds), again)

    def _on_gone(self, group_ids: Iterable[int]) -> None:
        self._reclaims.extend((Family.LOG, *group_range(group_id)) for group_id in group_ids)

    @override
    def on_installed(self, replica: Replica) -> None:
        """Handle an installed snapshot."""
        if replica.partition is not None:
            self._progressed[replica.group_id] = replica
            self._trimmed[replica.group_id] = replica
        elif replica.group_id == CLUSTER_GROUP_ID:
            self._on_cluster_installed(replica)

    def _on_cluster_installed(self, replica: Replica) -> None:
        index = replica.applied
        created, gone = self.replica_manager.on_installed(index)
        self._on_created(created)
        self._on_gone(gone)
        self._on_metadata(CatalogueChange(installed=True))
        self._on_nodes_changed()
        self.cluster.on_applied(index)

    @override
    def on_cut(self, replica: Replica) -> None:
        """Reclaim the disk space once the deletion is written."""
        self._trimmed[replica.group_id] = replica

    @override
    def on_repaired(self, replica: Replica, batch: WriteBatch) -> None:
        """Handle the end of a replica's repair."""
        self.replica_manager.on_repaired(replica, batch)

    @override
    def on_snapshot_wanted(self, replica: Replica, peer: NodeId) -> None:
        """Send a snapshot to a peer that cannot catch up from the log."""
        self.parts.snapshots.want(replica, peer)

    @override
    def on_machine_error(self, replica: Replica, error: Exception, where: str) -> None:
        """Only the replica stops, unless it holds the cluster metadata, on which everything depends."""
        owner = None if replica.group_id == CLUSTER_GROUP_ID else RequestOwner("a replica, which stops")
        self.context.containment.fail(owner, error, where)
        if replica.leads:  # quiesced followers would never miss it
            for message in replica.raft.waking_heartbeats():
                self.outbox.raft(replica.group_id, message)

    @override
    def on_role(self, replica: Replica) -> None:
        """Handle a change of Raft role, and tell the requests that wait at a deposed leader."""
        self.elections_won += replica.leads
        self.leader_changes.note(replica, leads=replica.leads)
        if replica.partition is not None:
            self._progressed[replica.group_id] = replica
        self.context.leaders.on_role(replica)

    def _on_removed(self, replica: Replica) -> None:
        self.leader_changes.note(replica, leads=False)
        self._progressed[replica.group_id] = replica
        if replica.group_id == CLUSTER_GROUP_ID:
            self._on_metadata(CatalogueChange(reset=True))

    # ------------------------------------------------------------------------------------------------ cluster and self

    def _found_catalogue(self) -> None:
        """The first leader of `__cluster` writes the bootstrap record into it."""
        if self.catalogue.founding is not None or not self.cluster.decides or self._founding_proposed:
            return
        self._founding_proposed = True
        command = decisions.found_cluster(self.founding, rng=self.context.rng)

        def on_outcome(_: Outcome) -> None:
            self._founding_proposed = False

        self.context.changes.take_command(internal_pb2.ClusterCommand(found_cluster=command), on_outcome)

    def _register(self, now: float) -> None:
        """Register this node's addresses, until the cluster metadata has them."""
        known = self.catalogue.nodes.get(self.node_id)
        if now < self._register_at or (
            known is self._registered and (known is None or known.endpoints == self.endpoints)
        ):
            return
        descriptor = replace(RegisteredNode.of(self._descriptor), endpoints=self.endpoints).descriptor()
        command = decisions.register_node(self.catalogue, descriptor)
        if not isinstance(command, internal_pb2.RegisterNode):
            self._registered = known
            return
        self._register_at = now + REGISTER_SECONDS
        self.cluster.submit(internal_pb2.ClusterCommand(register_node=command), REGISTER_SECONDS, lambda _: None)

    # ------------------------------------------------------------------------------------------------------- stopping

    def begin_stop(self) -> None:
        """Hand leadership over, and take no more records after that. A second call does nothing."""
        if not self.gate.stopping:
            self.gate.stopping = True
            self.parts.shutdown.begin()

    def snapshot_all(self) -> None:
        """Put a snapshot of every group and the scrubber's position into the next batch, for the next start."""
        self.parts.scrubber.store_position()
        for replica in self.multi.replicas.values():
            if replica.stopped is None:
                replica.snapshot_now(self.multi.next_batch)
