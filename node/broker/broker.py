"""One node without its threads and sockets: everything it does between a message and the answers to it.

The server carries this class on an event loop, a simulator carries it under virtual time; both call `pump` after each
input, hand packets to it as they come, and run its timers when they are due. It never waits and never asks for the time
or for randomness except through what it was given.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from quorumlog.node.amqp.routing import Routes
from quorumlog.node.broker.amqp.admin import TopologyAdmin
from quorumlog.node.broker.amqp.cluster import Cluster
from quorumlog.node.broker.amqp.relay import Relay
from quorumlog.node.broker.amqp.service import AmqpService
from quorumlog.node.broker.cleanup.compaction import Compactor
from quorumlog.node.broker.cleanup.retention import Retention
from quorumlog.node.broker.controller.node_admission import NodeAdmission
from quorumlog.node.broker.controller.reassignment import Reassigner
from quorumlog.node.broker.controller.scheduler import ReassignmentScheduler
from quorumlog.node.broker.controller.upgrade import ClusterUpgrade
from quorumlog.node.broker.core.cold_reads import ColdReader, TimedReads
from quorumlog.node.broker.core.gate import ProduceGate
from quorumlog.node.broker.core.leader_lookup import LeaderLookup
from quorumlog.node.broker.core.liveness import Liveness
from quorumlog.node.broker.core.loop_lag import LoopLag
from quorumlog.node.broker.core.metadata_group import MetadataGroup, Outcome
from quorumlog.node.broker.core.outbox import Lane, Outbox, Packet
from quorumlog.node.broker.core.replica_manager import ReplicaManager
from quorumlog.node.broker.core.routing import Router
from quorumlog.node.broker.core.ticker import Ticker
from quorumlog.node.broker.handlers.admin import AdminHandler
from quorumlog.node.broker.handlers.batch_limits import OPEN_LIMITS, produce_limits
from quorumlog.node.broker.handlers.delete_records import DeleteRecordsHandler
from quorumlog.node.broker.handlers.fetch import FetchHandler
from quorumlog.node.broker.handlers.forwarding import TopicForwarder
from quorumlog.node.broker.handlers.groups import GroupsHandler
from quorumlog.node.broker.handlers.inboxes import Inboxes
from quorumlog.node.broker.handlers.internal_producer import InternalProducer
from quorumlog.node.broker.handlers.list_offsets import ListOffsetsHandler
from quorumlog.node.broker.handlers.nodes import NodesHandler
from quorumlog.node.broker.handlers.partition_reader import PartitionReader
from quorumlog.node.broker.handlers.produce import ProduceHandler
from quorumlog.node.broker.handlers.queue_admin import QueueAdminHandler
from quorumlog.node.broker.handlers.queues import QueuesHandler
from quorumlog.node.broker.handlers.redrive import RedriveHandler
from quorumlog.node.broker.handlers.scheduling import SchedulingHandler
from quorumlog.node.broker.handlers.status import StatusHandler
from quorumlog.node.broker.handlers.subscribe import SubscribeHandler
from quorumlog.node.broker.handlers.timer_runner import RunnerHost
from quorumlog.node.broker.handlers.transaction_participants import Participants
from quorumlog.node.broker.handlers.transactions import TransactionsHandler
from quorumlog.node.broker.health.findings import Findings
from quorumlog.node.broker.leadership.balancer import LeaderBalancer
from quorumlog.node.broker.leadership.catch_up import CatchUpTracker
from quorumlog.node.broker.leadership.change_log import LeaderChangeLog
from quorumlog.node.broker.leadership.controlled_shutdown import ControlledShutdown
from quorumlog.node.broker.leadership.failover import Failover
from quorumlog.node.broker.leadership.startup_election import StartupElection
from quorumlog.node.broker.leadership.transfers import Transfers
from quorumlog.node.broker.repair.entry_repair import EntryRepair
from quorumlog.node.broker.repair.quarantine import Quarantine
from quorumlog.node.broker.repair.quarantine_restore import QuarantineRestore
from quorumlog.node.broker.repair.rollback_detection import RollbackDetector, Statement
from quorumlog.node.broker.repair.scrubber import Scrubber
from quorumlog.node.broker.repair.snapshot_transfer import SnapshotTransfer
from quorumlog.node.broker.repair.unsafe_recovery import UnsafeRecovery
from quorumlog.node.clock import Clock, ClusterClock
from quorumlog.node.config.budgets import budgets_of
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.coordination.view import CoordinationView
from quorumlog.node.groups.settings import GroupSettings
from quorumlog.node.groups.state import GroupsState
from quorumlog.node.metadata import decisions
from quorumlog.node.metadata.catalogue import Catalogue, CatalogueChange
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID, CLUSTER_TOPIC, GROUPS_TOPIC, TRANSACTIONS_TOPIC, Node
from quorumlog.node.replica.hooks import ReplicaHooks
from quorumlog.node.replica.machine import CommandMachine, Machine
from quorumlog.node.replica.multi_raft import MultiRaft, Syncer
from quorumlog.node.replica.partition import PartitionMachine, Trimmed
from quorumlog.node.replica.replica import Replica
from quorumlog.node.storage.datadir.opened import Opened
from quorumlog.node.storage.kv.interface import Family, WriteBatch
from quorumlog.node.storage.kv.keys import group_range
from quorumlog.node.storage.log.entry import EntryHeader
from quorumlog.node.timers import Timers
from quorumlog.node.transactions.state import TransactionsState
from quorumlog.proto import internal_pb2, peer_pb2
from quorumlog.raft import Config, EntryKind, NodeId, Role

REGISTER_SECONDS: Final = 5.0
PRESSURE_SECONDS: Final = 0.5
WRITE_RETRY_SECONDS: Final = 0.005
"""After the database has pushed a write back."""

CAMPAIGN_AGAIN_SECONDS: Final = 0.02
CAMPAIGN_AGAIN_PER_GROUP_SECONDS: Final = 0.001
"""Before new groups ask for votes a second time. The more there are, the longer the others are busy with them."""

Reclaim = Callable[[Family, bytes, bytes], None]


class InternalTopic(NamedTuple):
    """The state machine of an internal topic, and the coordinator that hears of its entries and snapshots."""

    make_machine: Callable[[], Machine]
    on_applied: Callable[[Replica, int, object], None]
    on_installed: Callable[[Replica], None]


class Broker(ReplicaHooks):
    """The whole of one node that has been founded into a cluster.

    Args:
        opened: the data folder; its identity is that of a member.
        descriptor: this node as it wants to be known, for registration.
        endpoints: name and advertised address of each listener other than gRPC.
        session_id: of this process.
        clock: of this machine.
        send: hands a packet to the transport; it may be dropped.
        reclaim: gives the space of deleted keys back, off the loop.
        on_synced: hears of every finished sync and what it covers, see `MultiRaft`.
        on_nodes_changed: hears that addresses of nodes, or the feature level, may have changed.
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
        group_settings: GroupSettings | None = None,
        endpoints: Iterable[tuple[str, str]] = (),
    ) -> None:
        self.node_id = config.node_id
        self.config = config
        self.clock = ClusterClock(clock)
        self.timers = timers
        self.founding = founding
        self.catalogue = Catalogue()
        self.outbox = Outbox(self._send_packet)
        self.gate = ProduceGate()
        self.elections_won = 0
        self.leader_changes = LeaderChangeLog(config.node_id)
        self.endpoints = tuple(sorted(endpoints))
        self._descriptor = descriptor
        self._send = send
        self._reclaim = reclaim
        self._on_nodes_changed = on_nodes_changed
        self._on_coordination = on_coordination
        self._tell_synced = on_synced
        self._rng = rng
        self._progressed: dict[int, Replica] = {}
        self._trimmed: dict[int, Replica] = {}
        self._reclaims: list[tuple[Family, bytes, bytes]] = []
        self._founding_proposed = False
        self._tick_at = 0.0
        self._pressure_at = 0.0
        self._founders = tuple(node.node_id for node in founding.nodes)
        self._out_of_touch: frozenset[int] = frozenset()
        self._retrying_write = False
        self._register_at = 0.0
        self._registered: Node | None = None  # what the catalogue said of this node when there was nothing to tell it

        self._storage = opened.storage
        self._statement = Statement(opened.storage, opened.lineage, session_id)
        self._build_core(opened, syncer, coordination)
        self._build_leadership()
        self._build_repair(opened, cold_reader, quarantine)
        self._build_handlers(opened, cold_reader, group_settings)
        self._build_queues()
        self._build_transactions()
        self._build_amqp(session_id)
        self._build_controller(opened)
        self._build_cleanup(cold_reader)
        self._build_health(opened)
        self._internal_topics = {
            CLUSTER_TOPIC: InternalTopic(self._cluster_machine, self._on_cluster_applied, self._on_cluster_installed),
            GROUPS_TOPIC: InternalTopic(
                lambda: CommandMachine(GroupsState()),
                lambda replica, _index, _value: self.groups.on_applied(replica),
                self.groups.on_applied,
            ),
            TRANSACTIONS_TOPIC: InternalTopic(
                lambda: CommandMachine(TransactionsState()),
                lambda replica, _index, _value: self.transactions.on_applied(replica),
                self.transactions.on_applied,
            ),
        }

    def _build_core(self, opened: Opened, syncer: Syncer, coordination: CoordinationView) -> None:
        self.multi = MultiRaft(
            storage=self._storage,
            votes=opened.votes,
            syncer=syncer,
            send=self.outbox.raft,
            on_synced=self._on_synced,
            tails_bytes_max=budgets_of(self.config).tails_bytes,
        )
        self.liveness = Liveness(self.multi, self.clock.now())
        self.lag = LoopLag(self.clock, self.timers)
        self.ticker = Ticker(self.multi, self.catalogue, self.liveness, self.lag)
        self._leader_lookup = LeaderLookup(self.catalogue, self.multi, self.clock, self._send_forward)
        self.router = Router(
            lookup=self._leader_lookup if self.endpoints else None,
            node_id=self.node_id,
            catalogue=self.catalogue,
            multi=self.multi,
            liveness=self.liveness,
            coordination=coordination,
            catch_up=lambda done: self.cluster.catch_up(done),  # noqa: PLW0108 # it is made next
        )
        self.cluster = MetadataGroup(
            catalogue=self.catalogue,
            multi=self.multi,
            clock=self.clock,
            timers=self.timers,
            leader_of=self.router.leader_of,
            send_forward=self._send_forward,
            send_result=self._send_result,
            first_correlation_id=self._rng.getrandbits(48) << 15,
        )
        self.replica_manager = ReplicaManager(
            opened=opened,
            multi=self.multi,
            catalogue=self.catalogue,
            raft_config=Config(
                node_id=NodeId(self.node_id),
                election_ticks=self.config.election_ticks,
                heartbeat_ticks=self.config.heartbeat_ticks,
            ),
            rng=self._rng,
            hooks=self,
            make_machine=self._make_machine,
            on_removed=self._on_removed,
        )

    def _build_leadership(self) -> None:
        self.catch_up = CatchUpTracker(self.node_id, self.multi, self.catalogue, self.liveness)
        self.transfers = Transfers(
            router=self.router,
            multi=self.multi,
            liveness=self.liveness,
            clock=self.clock,
            timers=self.timers,
            ticker=self.ticker,
            election_timeout_seconds=self.config.election_ticks * self.config.tick_seconds,
        )
        self.shutdown = ControlledShutdown(
            multi=self.multi,
            liveness=self.liveness,
            clock=self.clock,
            timers=self.timers,
            timeout_seconds=self.config.stop_timeout_seconds,
        )
        self.balance = LeaderBalancer(
            node_id=self.node_id, multi=self.multi, catalogue=self.catalogue, liveness=self.liveness, lag=self.lag
        )
        self.claims = StartupElection(
            node_id=self.node_id, multi=self.multi, catalogue=self.catalogue, liveness=self.liveness, ticker=self.ticker
        )
        self.failover = Failover(
            node_id=self.node_id,
            multi=self.multi,
            catalogue=self.catalogue,
            liveness=self.liveness,
            ticker=self.ticker,
            clock=self.clock,
            timers=self.timers,
        )

    def _build_repair(self, opened: Opened, cold_reader: ColdReader, quarantine: Quarantine) -> None:
        self.rollback_detector = RollbackDetector(self._storage)
        self.snapshots = SnapshotTransfer(
            multi=self.multi,
            outbox=self.outbox,
            liveness=self.liveness,
            clock=self.clock,
            bytes_per_second=self.config.snapshot_bytes_per_second,
        )
        self.entry_repair = EntryRepair(
            multi=self.multi, storage=opened.storage, outbox=self.outbox, liveness=self.liveness
        )
        self.scrubber = Scrubber(
            multi=self.multi,
            cold=cold_reader,
            clock=self.clock,
            bytes_per_second=self.config.scrub_bytes_per_second,
            period_seconds=self.config.scrub_period_seconds,
        )
        self.recovery = UnsafeRecovery(
            identity=opened.identity,
            router=self.router,
            multi=self.multi,
            replica_manager=self.replica_manager,
            restore=QuarantineRestore(
                quarantine=quarantine, cold=cold_reader, multi=self.multi, replica_manager=self.replica_manager
            ),
            gate=self.gate,
            clock=self.clock,
        )

    def _build_handlers(self, opened: Opened, cold_reader: ColdReader, group_settings: GroupSettings | None) -> None:
        self.admin = AdminHandler(
            router=self.router,
            cluster=self.cluster,
            multi=self.multi,
            liveness=self.liveness,
            gate=self.gate,
            clock=self.clock,
            rng=self._rng,
            incarnation=opened.identity.incarnation,
        )
        self.queue_admin = QueueAdminHandler(self.catalogue, self.cluster, self.admin.place_topic)
        self.forwarder = TopicForwarder(self.catalogue, self.cluster, self.admin, self.queue_admin, self._rng)
        self.record_deletion = DeleteRecordsHandler(self.router, self.clock, self.cluster.catch_up)
        self.members = NodesHandler(
            node_id=self.node_id,
            catalogue=self.catalogue,
            cluster=self.cluster,
            liveness=self.liveness,
            admin=self.admin,
        )
        self._clients_reads = TimedReads(cold_reader, self.clock)
        reader = PartitionReader(self.router, self._clients_reads)
        self.fetching = FetchHandler(reader, self.clock, self.timers)
        self.subscribing = SubscribeHandler(reader, self.clock, self.timers)
        self.offsets = ListOffsetsHandler(self.router, self._clients_reads)
        self.inboxes = Inboxes()
        self.scheduling = SchedulingHandler(
            RunnerHost(self.router, self._clients_reads, self.clock, self.timers, self.admin.full)
        )
        self.producing = ProduceHandler(
            scheduling=self.scheduling,
            router=self.router,
            multi=self.multi,
            liveness=self.liveness,
            clock=self.clock,
            timers=self.timers,
            gate=self.gate,
            shutdown=self.shutdown,
            timeout_seconds=self.config.produce_timeout_seconds,
            limits=produce_limits(self.config),
        )
        self.groups = GroupsHandler(
            router=self.router,
            multi=self.multi,
            clock=self.clock,
            rng=self._rng,
            settings=group_settings or GroupSettings(retention_seconds=self.config.group_retention_seconds),
            catch_up=self.cluster.catch_up,
        )

    def _build_queues(self) -> None:
        self.internal_producer = InternalProducer(
            router=self.router,
            outbox=self.outbox,
            producing=self.producing,
            admin=self.admin,
            clock=self.clock,
            timers=self.timers,
        )
        self.queues = QueuesHandler(
            router=self.router,
            multi=self.multi,
            cold=self._clients_reads,
            producer=self.internal_producer,
            catch_up=self.cluster.catch_up,
            clock=self.clock,
            timers=self.timers,
            rng=self._rng,
        )
        self.producing.queue_refusal = self.queues.refusal
        self.redrives = RedriveHandler(
            router=self.router,
            queues=self.queues,
            producer=self.internal_producer,
            forward=self._send_forward,
            catch_up=self.cluster.catch_up,
            clock=self.clock,
            timers=self.timers,
            rng=self._rng,
        )

    def _build_amqp(self, session_id: int) -> None:
        cluster = Cluster(
            node_id=self.node_id,
            process_id=session_id,
            catalogue=self.catalogue,
            routes=Routes(self.catalogue),
            router=self.router,
            metadata=self.cluster,
            liveness=self.liveness,
            relay=Relay(self.node_id, self.outbox, self.liveness, self.clock, self.timers, self._rng),
            clock=self.clock,
            timers=self.timers,
            rng=self._rng,
        )
        self.amqp = AmqpService(cluster, self.queues, self.internal_producer, budgets_of(self.config).memory_bytes)
        self.forwarder.serve_amqp = TopologyAdmin(self.catalogue, self.cluster, self.admin.place_topic).on_forwarded

    def _build_transactions(self) -> None:
        self.transactions = TransactionsHandler(
            router=self.router,
            cluster=self.cluster,
            admin=self.admin,
            participants=Participants(self.router, self.multi, self.groups, self.clock),
            outbox=self.outbox,
            clock=self.clock,
            timers=self.timers,
            rng=self._rng,
        )

    def _build_controller(self, opened: Opened) -> None:
        self.upgrades = ClusterUpgrade(self.node_id, self.catalogue, self.cluster, self.liveness)
        self.node_admission = NodeAdmission(
            catalogue=self.catalogue,
            cluster=self.cluster,
            router=self.router,
            liveness=self.liveness,
            rollback_detector=self.rollback_detector,
        )
        self.scheduler = ReassignmentScheduler(
            catalogue=self.catalogue,
            cluster=self.cluster,
            clock=self.clock,
            timers=self.timers,
            unfit=self.admin.unfit_to_vote,
            full=self.admin.full,
            is_led=lambda group_id: self.router.leader_of(group_id) is not None,
            may_hand_over=self.node_admission.may_hand_over,
            groups_max=self.config.moving_groups_max,
        )
        self.reassigner = Reassigner(
            incarnation=opened.identity.incarnation,
            multi=self.multi,
            catalogue=self.catalogue,
            cluster=self.cluster,
            clock=self.clock,
            timers=self.timers,
            full=self.admin.full,
        )

    def _build_cleanup(self, cold_reader: ColdReader) -> None:
        self.compactor = Compactor(
            config=self.config,
            multi=self.multi,
            catalogue=self.catalogue,
            cold=cold_reader,
            clock=self.clock,
            timers=self.timers,
            catch_up=self.cluster.catch_up,
            full_disks=self.admin.full,
            limits=OPEN_LIMITS,
        )
        self.retention = Retention(
            snapshots=self.snapshots,
            multi=self.multi,
            catalogue=self.catalogue,
            liveness=self.liveness,
            clock=self.clock,
            catch_up=self.cluster.catch_up,
            check_seconds=self.config.retention_check_seconds,
            move_timers=self.scheduling.release_log,
            compactor=self.compactor,
        )

    def _build_health(self, opened: Opened) -> None:
        self.findings = Findings(
            opened=opened,
            catalogue=self.catalogue,
            multi=self.multi,
            replica_manager=self.replica_manager,
            liveness=self.liveness,
            retention=self.retention,
            gate=self.gate,
            full=self.admin.full,
            stalled=self.cluster.stalled,
            reads=self._clients_reads,
            lag=self.lag,
            entry_repair=self.entry_repair,
            clock=self.clock,
        )
        self.reporting = StatusHandler(
            opened=opened,
            router=self.router,
            multi=self.multi,
            replica_manager=self.replica_manager,
            liveness=self.liveness,
            admin=self.admin,
            gate=self.gate,
            produced=self.producing.produced,
            findings=self.findings,
            queues=self.queues,
            snapshots=self.snapshots,
            scrubber=self.scrubber,
            compactor=self.compactor,
            entry_repair=self.entry_repair,
            clock=self.clock,
        )

    def start(self) -> None:
        """Open the replicas and begin to tick."""
        self.replica_manager.open_stored()
        self.catch_up.start()
        self.replica_manager.found(self.founding)
        self._tick_after(self.clock.now())
        self.lag.start()

    # -------------------------------------------------------------------------------------------------------- inputs

    def on_connected(self, peer: int, session_id: int) -> None:
        """A peer's process `session_id` opened a stream to this node."""
        self.liveness.on_connected(peer, session_id, self.clock.now())
        self.multi.is_durable(self._statement.begin(self.multi.next_batch))  # will be, because somebody has asked

    def on_packet(self, sender: int, session_id: int, packet: Packet) -> None:
        """Take a packet of a peer, of its process `session_id`."""
        if self.upgrades.is_too_old(sender) or not self.liveness.on_heard(
            sender,
            session_id,
            self.clock.now(),
            disk_full=packet.disk_full,
            stopping=packet.stopping,
            awake_groups=packet.awake_groups,
            catalogue_version=packet.catalogue_version,
            unheard=packet.unheard,
            out_of_touch=packet.out_of_touch,
            lag_ms=packet.lag_ms,
        ):
            return
        self.rollback_detector.hear(sender, session_id, packet.sequence, packet.promised)
        if packet.wall_ms:
            self.clock.hear(sender, packet.wall_ms)
        for group_id, message in packet.raft:
            self.multi.step(group_id, message)
        self.catch_up.on_stepped(packet.raft)
        for forwarded in packet.forwarded:
            self._on_forwarded(sender, forwarded)
        for result in packet.forwarded_results:
            self.cluster.on_forwarded_result(result)
        for chunk in packet.snapshot_chunks:
            self.snapshots.on_chunk(sender, chunk)
        for answer in packet.snapshot_answers:
            self.snapshots.on_answer(sender, answer)
        for question in packet.entries_requests:
            self.entry_repair.on_request(sender, question)
        for entries in packet.entries_answers:
            self.entry_repair.on_answer(sender, entries)
        if packet.produce_requests or packet.produce_results:
            self.internal_producer.on_packet(sender, packet)
        for segment in packet.relay:
            self.amqp.cluster.relay.on_segment(sender, segment)
        for payload in packet.coordination:
            self._on_coordination(sender, session_id, payload)

    def on_disconnected(self, peer: int) -> None:
        """A stream from or to a peer broke."""
        self.liveness.on_disconnected(peer)
        self.failover.on_lost(peer)

    def pump(self) -> bool:
        """Do what there is to do. Returns whether to call again soon. Raises StorageFailed: the node must exit."""
        again = self.multi.pump()
        while self._progressed:
            progressed, self._progressed = self._progressed, {}
            partitions = [
                (replica.descriptor.topic_id, replica.descriptor.partition) for replica in progressed.values()
            ]
            self.fetching.on_progress(partitions)
            self.subscribing.on_progress(partitions)
            self.queues.on_progress(progressed.values())
            if again:  # a backlog may take minutes, and this node has to be heard meanwhile
                break
            again = self.multi.pump()
        self.queues.check_catalogue()
        self.transfers.check()
        self.producing.redirects.check()
        self.amqp.flush()
        self.outbox.flush()
        if self.multi.stalled and not self._retrying_write:
            self._retrying_write = True
            self.timers.at(self.clock.now() + WRITE_RETRY_SECONDS, self._on_write_retry)
        if self._trimmed:
            # Only now is the prefix cut: its bounds were not known yet when the trim was applied.
            trimmed, self._trimmed = self._trimmed, {}
            self._reclaims.extend((Family.LOG, *replica.log.reclaimable()) for replica in trimmed.values())
        if self._reclaims and self.multi.next_batch.is_empty():  # otherwise the deletion may not be written yet
            reclaims, self._reclaims = self._reclaims, []
            for reclaim in reclaims:
                self._reclaim(*reclaim)
        return again

    @property
    def _mute(self) -> bool:
        """While the database pushes back no group can speak from here. Groups that sleep on the word that this node is
        there would get no other leader, so it gives that word no more once those that are awake have given it up.
        """
        return self.multi.stalled_ticks > self.config.election_ticks

    def _send_packet(self, peer: int, lane: Lane, packet: Packet) -> None:
        if not self._mute and not self.upgrades.is_too_old(peer):
            packet.sequence, packet.promised = self._statement.sequence, self._statement.promised
            packet.wall_ms = self.clock.machine_wall_ms()
            packet.disk_full, packet.stopping = self.gate.disk_full is not None, self.gate.stopping
            packet.awake_groups, packet.catalogue_version = self.ticker.awake_groups, self.catalogue.catalogue_version
            packet.unheard, packet.out_of_touch = not self.liveness.is_alive(peer), self._out_of_touch
            packet.lag_ms = self.lag.ms
            self._send(peer, lane, packet)

    def _on_synced(self, sequence: int, promised: int) -> None:
        self._tell_synced(sequence, promised)
        self._statement.on_synced(sequence, promised)

    def _on_write_retry(self) -> None:
        self._retrying_write = False

    def _tick_after(self, now: float) -> None:
        self._tick_at = now + self.config.tick_seconds
        self.timers.at(self._tick_at, self._tick)
        self.leader_changes.flush()

    def _tick(self) -> None:
        now = self.clock.now()
        self.liveness.on_held_up(now - self._tick_at, now)
        self._tick_after(now)
        if now >= self._pressure_at:
            self._pressure_at = now + PRESSURE_SECONDS
            self.gate.pressure = self._storage.pressure().level
        for peer in self.liveness.tick(now):
            self.failover.on_lost(peer)
        self.cluster.tick(now)
        self.ticker.tick()
        if self._mute:
            self.multi.drop_messages()
        self.replica_manager.renew()
        self.rollback_detector.tick(self.multi.next_batch)
        self.scrubber.tick(now)
        self.entry_repair.tick(now)
        self.recovery.tick()
        self.findings.tick(now)
        self.snapshots.tick(now)
        self.reassigner.tick(now)
        self.scheduler.tick(now)
        self.retention.tick(now)
        self.compactor.tick(now)
        if not self.gate.stopping:
            self.balance.tick(now)
        others = [node_id for node_id in self.catalogue.nodes or self._founders if node_id != self.node_id]
        self._out_of_touch = self.liveness.out_of_touch(others)
        self.catch_up.tick(self._out_of_touch, now)
        self.claims.tick(now, others)
        self._found_catalogue()
        self._register(now)
        self.groups.tick()
        self.transactions.tick(now)
        self.amqp.tick(now)
        for node_id in others:
            self.outbox.control(node_id)

    def peers(self) -> Sequence[internal_pb2.NodeDescriptor]:
        """The other nodes, at their last known addresses."""
        known = [node.descriptor() for _, node in sorted(self.catalogue.nodes.items())] or list(self.founding.nodes)
        return [node for node in known if node.node_id != self.node_id]

    # ------------------------------------------------------------------------------------------------- applied entries

    def on_applied(self, replica: Replica, header: EntryHeader, value: object) -> None:
        """Pass on what an entry has changed."""
        if header.kind is EntryKind.CONTROL and (replica.partition is None or isinstance(value, Trimmed)):
            self._trimmed[replica.group_id] = replica
        if replica.partition is not None:
            if header.kind is EntryKind.RECORDS or isinstance(value, Trimmed):
                self._progressed[replica.group_id] = replica
        else:
            self._internal_topics[replica.descriptor.topic].on_applied(replica, header.index, value)

    def _make_machine(self, topic: str) -> Machine:
        internal = self._internal_topics.get(topic)
        return PartitionMachine() if internal is None else internal.make_machine()

    def _cluster_machine(self) -> Machine:
        # A replica that is reset or recovered applies its entries again, and some of them count.
        self.catalogue.restore(Catalogue().snapshot())
        return CommandMachine(self.catalogue)

    def _on_cluster_applied(self, _: Replica, index: int, value: object) -> None:
        if isinstance(value, CatalogueChange):
            self._on_catalogue(index, value)
        self.cluster.on_applied(index)

    def _on_catalogue(self, index: int, change: CatalogueChange) -> None:
        self._on_created(self.replica_manager.on_applied(index, change.created))
        self._on_gone(self.replica_manager.on_removed((*change.removed, *change.moved)))
        self.reassigner.on_moved(change.moved)
        self.scheduler.on_moved(change.moved)
        if change.created or change.removed:
            self.groups.on_catalogue_changed()
        if change.node is not None:
            self.liveness.on_member(change.node.node_id, self.clock.now())
        if change.node is not None or change.created or change.recovered or change.upgraded:
            self._on_nodes_changed()

    def _on_created(self, replicas: Iterable[Replica]) -> None:
        preferred: list[Replica] = []
        for replica in replicas:
            group = self.catalogue.group(replica.group_id)
            if group is not None and group.replicas[0] == self.node_id:
                # The preferred leader of a new group waits for no timeout. One placed later may not campaign.
                replica.raft.campaign()
                preferred.append(replica)
        self._campaign_again(preferred, CAMPAIGN_AGAIN_SECONDS + len(preferred) * CAMPAIGN_AGAIN_PER_GROUP_SECONDS)

    def _campaign_again(self, replicas: Sequence[Replica], pause_seconds: float) -> None:
        """The other replicas may not exist yet: the leader of `__cluster` asks for their votes in the turn in which it
        tells them of the topic, on the quicker lane. So ask again after ever longer pauses, the last one as long as the
        usual timeout; the real one is longer while many groups are awake.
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
        for group_id in group_ids:
            self._reclaims.extend((family, *group_range(group_id)) for family in Family)

    def on_installed(self, replica: Replica) -> None:
        """Take notice of a state that came as a whole."""
        if replica.partition is not None:
            self._progressed[replica.group_id] = replica
            self._trimmed[replica.group_id] = replica
        else:
            self._internal_topics[replica.descriptor.topic].on_installed(replica)

    def _on_cluster_installed(self, replica: Replica) -> None:
        index = replica.applied
        created, gone = self.replica_manager.on_installed(index)
        self._on_created(created)
        self._on_gone(gone)
        self.groups.on_catalogue_changed()
        self._on_nodes_changed()
        self.cluster.on_applied(index)

    def on_repaired(self, replica: Replica, batch: WriteBatch) -> None:
        """Take notice of a replica that remembers everything again."""
        self.replica_manager.on_repaired(replica, batch)

    def on_snapshot_wanted(self, replica: Replica, peer: NodeId) -> None:
        """Send a snapshot to a peer that entries cannot help."""
        self.snapshots.want(replica, peer)

    def on_role(self, replica: Replica) -> None:
        """Tell whoever waits at a leader that is none any more."""
        self.elections_won += replica.leads
        self.leader_changes.note(replica, leads=replica.leads)
        if replica.partition is not None:
            self._progressed[replica.group_id] = replica
        self.groups.on_role(replica)
        self.transactions.on_role(replica)
        self.scheduling.on_role(replica)

    def _on_removed(self, replica: Replica) -> None:
        self.scheduling.on_removed(replica)
        self.transactions.on_role(replica)
        self.leader_changes.note(replica, leads=False)
        self._progressed[replica.group_id] = replica
        if replica.group_id == CLUSTER_GROUP_ID:
            self.groups.on_catalogue_lost()

    # ------------------------------------------------------------------------------------------------ cluster and self

    def _found_catalogue(self) -> None:
        """The first leader of `__cluster` writes the bootstrap record into it."""
        if self.catalogue.founding is not None or not self.cluster.decides or self._founding_proposed:
            return
        self._founding_proposed = True
        command = decisions.found_cluster(self.founding, rng=self._rng)

        def on_outcome(_: Outcome) -> None:
            self._founding_proposed = False

        self.cluster.propose(internal_pb2.ClusterCommand(found_cluster=command), on_outcome)

    def _register(self, now: float) -> None:
        """Tell the cluster under which addresses this node has come up, until it knows."""
        known = self.catalogue.nodes.get(self.node_id)
        endpoints = self.endpoints if self.catalogue.feature_level >= FeatureLevel.KAFKA else ()
        if now < self._register_at or (known is self._registered and (known is None or known.endpoints == endpoints)):
            return
        descriptor = replace(Node.of(self._descriptor), endpoints=endpoints).descriptor()
        command = decisions.register_node(self.catalogue, descriptor)
        if not isinstance(command, internal_pb2.RegisterNode):
            self._registered = known
            return
        self._register_at = now + REGISTER_SECONDS
        self.cluster.submit(internal_pb2.ClusterCommand(register_node=command), REGISTER_SECONDS, lambda _: None)

    def _on_forwarded(self, sender: int, forwarded: peer_pb2.Forwarded) -> None:
        if forwarded.leader_of:
            self._leader_lookup.on_message(sender, forwarded)
        elif forwarded.transaction:
            self.transactions.on_message(sender, forwarded.transaction)
        elif forwarded.HasField("redrive"):
            self.redrives.on_message(sender, forwarded)
        else:
            self.cluster.on_forwarded(sender, forwarded)

    def _send_forward(self, node_id: int, forwarded: peer_pb2.Forwarded) -> None:
        if node_id == self.node_id:
            self._on_forwarded(node_id, forwarded)
        else:
            self.outbox.control(node_id).forwarded.append(forwarded)

    def _send_result(self, node_id: int, result: peer_pb2.ForwardedResult) -> None:
        if node_id == self.node_id:
            self.cluster.on_forwarded_result(result)
        else:
            self.outbox.control(node_id).forwarded_results.append(result)

    # ------------------------------------------------------------------------------------------------------- stopping

    def begin_stop(self) -> None:
        """Hand leadership over, and take no more records after that. A second call does nothing."""
        if not self.gate.stopping:
            self.gate.stopping = True
            self.shutdown.begin()

    def snapshot_all(self) -> None:
        """Write a snapshot of every group into the next batch, so that the next start has little to replay."""
        for replica in self.multi.replicas.values():
            if replica.stopped is None:
                replica.snapshot_now(self.multi.next_batch)
