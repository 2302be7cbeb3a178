"""Creates the components of a broker and connects them."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from quorumlog.node.broker.admin.access import AccessAdmin
from quorumlog.node.broker.admin.forwarding import TopicForwarder
from quorumlog.node.broker.admin.leader_moves import LeaderMoves
from quorumlog.node.broker.admin.listings import Listings
from quorumlog.node.broker.admin.nodes import NodesHandler
from quorumlog.node.broker.admin.topics import AdminHandler
from quorumlog.node.broker.amqp.admin import TopologyAdmin
from quorumlog.node.broker.amqp.route_review import RouteReview
from quorumlog.node.broker.amqp.service import AmqpService
from quorumlog.node.broker.amqp.streams.server import StreamServer
from quorumlog.node.broker.backup.age import BackupAge
from quorumlog.node.broker.backup.export import BackupHandler
from quorumlog.node.broker.backup.restore import RestoreHandler
from quorumlog.node.broker.cleanup.compaction import Compactor
from quorumlog.node.broker.cleanup.delete_records import DeleteRecordsHandler
from quorumlog.node.broker.cleanup.job_sweeper import JobSweeper
from quorumlog.node.broker.cleanup.leftovers import Leftovers
from quorumlog.node.broker.cleanup.mirrored_starts import MirroredStarts
from quorumlog.node.broker.cleanup.retention import Retention
from quorumlog.node.broker.cleanup.snapshot_scheduler import SnapshotScheduler
from quorumlog.node.broker.consuming.service import Subscriptions
from quorumlog.node.broker.controller.migration import Migration
from quorumlog.node.broker.controller.node_admission import NodeAdmission
from quorumlog.node.broker.controller.reassignment import Reassigner
from quorumlog.node.broker.controller.removed_nodes import RemovedNodes
from quorumlog.node.broker.controller.scheduler import ReassignmentScheduler
from quorumlog.node.broker.controller.upgrade import ClusterUpgrade
from quorumlog.node.broker.core.cluster.replica_manager import ReplicaManager
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.resources.cold_reads import ColdReader
from quorumlog.node.broker.core.resources.rate_limiter import RateLimiter
from quorumlog.node.broker.fetch.handler import FetchHandler
from quorumlog.node.broker.fetch.list_offsets import ListOffsetsHandler
from quorumlog.node.broker.fetch.subscribe import SubscribeHandler
from quorumlog.node.broker.groups import GroupsHandler
from quorumlog.node.broker.health.archive_warnings import ArchiveWarnings
from quorumlog.node.broker.health.findings import Findings
from quorumlog.node.broker.health.growth_warnings import GrowthWarnings
from quorumlog.node.broker.health.replication_warnings import ReplicationWarnings
from quorumlog.node.broker.health.status import StatusHandler
from quorumlog.node.broker.leadership.balancer import LeaderBalancer
from quorumlog.node.broker.leadership.catch_up import CatchUpTracker
from quorumlog.node.broker.leadership.controlled_shutdown import ControlledShutdown
from quorumlog.node.broker.leadership.failover import Failover
from quorumlog.node.broker.leadership.in_sync import InSyncReplicas
from quorumlog.node.broker.leadership.startup_election import StartupElection
from quorumlog.node.broker.leadership.transfers import Transfers
from quorumlog.node.broker.lookup.indexer import Indexer
from quorumlog.node.broker.lookup.other_partitions import KeyCalls
from quorumlog.node.broker.losses.groups import GroupLosses
from quorumlog.node.broker.losses.partitions import PartitionLosses
from quorumlog.node.broker.losses.preview import LossPreview
from quorumlog.node.broker.mirror import MirrorHandler
from quorumlog.node.broker.mqtt.service import MqttService, Retaining
from quorumlog.node.broker.mqtt.shares import SharedSubscriptions
from quorumlog.node.broker.produce.append import Appender, WriteObserver
from quorumlog.node.broker.produce.handler import ProduceHandler
from quorumlog.node.broker.produce.internal_producer import InternalProducer
from quorumlog.node.broker.produce.publishing import PublishHandler
from quorumlog.node.broker.produce.receipt_expiry import ReceiptExpiry
from quorumlog.node.broker.queues.admin import QueueAdminHandler
from quorumlog.node.broker.queues.deletion import QueueDrainer
from quorumlog.node.broker.queues.job_calls import JobCalls
from quorumlog.node.broker.queues.job_expiry import JobExpiry
from quorumlog.node.broker.queues.key_census import KeyCensus
from quorumlog.node.broker.queues.key_gate import QueueKeyGate
from quorumlog.node.broker.queues.key_order import refuse_backlog
from quorumlog.node.broker.queues.letter_routes import LetterRoutes
from quorumlog.node.broker.queues.redrive import RedriveHandler
from quorumlog.node.broker.queues.service import QueuesHandler
from quorumlog.node.broker.readers.commits import CommitCalls
from quorumlog.node.broker.readers.deletions import DeletionReports
from quorumlog.node.broker.readers.floor import Floor
from quorumlog.node.broker.readers.holds import Holds
from quorumlog.node.broker.readers.releases import ReleaseReports
from quorumlog.node.broker.repair.entry_repair import EntryRepair
from quorumlog.node.broker.repair.quarantine import Quarantine
from quorumlog.node.broker.repair.quarantine_restore import QuarantineRestore
from quorumlog.node.broker.repair.rollback_detection import RollbackDetector
from quorumlog.node.broker.repair.scrubber import Scrubber
from quorumlog.node.broker.repair.snapshot_transfer import SnapshotTransfer
from quorumlog.node.broker.repair.unsafe_recovery import UnsafeRecovery
from quorumlog.node.broker.scheduling.inboxes import Inboxes
from quorumlog.node.broker.scheduling.service import SchedulingHandler
from quorumlog.node.broker.share_groups.archived_starts import ArchivedStarts
from quorumlog.node.broker.share_groups.positions import PositionCalls
from quorumlog.node.broker.share_groups.service import ShareGroupsHandler
from quorumlog.node.broker.starts.service import GroupStarts
from quorumlog.node.broker.starts.watches import StartWatches
from quorumlog.node.broker.transactions.participants import Participants
from quorumlog.node.broker.transactions.service import TransactionsHandler
from quorumlog.node.broker.unread.filling_disk import FillingDisk
from quorumlog.node.broker.unread.group_expiry import GroupExpiry
from quorumlog.node.broker.unread.reports import HoldReports
from quorumlog.node.broker.unread.room import GroupRoom
from quorumlog.node.groups.settings import GroupSettings
from quorumlog.node.metadata.features import OLDEST_SERVED
from quorumlog.node.storage.datadir.opened import Opened


class ComponentOptions(NamedTuple):
    """Component options that the server or a simulator sets."""

    observer: WriteObserver | None = None
    group_settings: GroupSettings | None = None
    level_required: int = OLDEST_SERVED
    """A cluster below this feature level is raised to it before the node serves."""


class Components:
    """The parts of a broker. Services are called in the order in which they are added."""

    def __init__(
        self,
        context: BrokerContext,
        *,
        reclaim_index: Callable[[int], None],
        opened: Opened,
        session_id: int,
        first_level: int,
        replicas: ReplicaManager,
        cold_reader: ColdReader,
        quarantine: Quarantine,
        options: ComponentOptions,
    ) -> None:
        add = context.services.add
        config = context.config
        self.rate_limiter = RateLimiter(context.catalogue, context.clock)

        self.rollback_detector = RollbackDetector(opened.storage)
        self.scrubber = add(
            Scrubber(context, opened.storage, cold_reader, config.scrub_bytes_per_second, config.scrub_period_seconds)
        )
        self.entry_repair = add(EntryRepair(context, opened.storage))
        from_quarantine = QuarantineRestore(context, quarantine, cold_reader, replicas)
        self.recovery = add(UnsafeRecovery(context, opened.identity, replicas, from_quarantine))
        self.snapshots = add(SnapshotTransfer(context))

        self.catch_up = CatchUpTracker(context)
        self.in_sync = InSyncReplicas(context, session_id, self.catch_up)
        key_indexes = self.in_sync.key_indexes

        self.upgrades = ClusterUpgrade(context, first_level)
        if first_level < options.level_required:  # the level never falls below the first one
            context.catalogue.level_required = options.level_required
            add(Migration(context, self.upgrades))
        self.removed_nodes = RemovedNodes(context, opened.identity)
        self.node_admission = NodeAdmission(context, self.rollback_detector)
        self.reassigner = add(Reassigner(context, opened.identity.incarnation, key_indexes))
        self.scheduler = add(ReassignmentScheduler(context, self.node_admission.may_hand_over))

        group_settings = options.group_settings or GroupSettings.with_retention(config.group_retention_seconds)
        commits = CommitCalls(context)
        self.floor = add(Floor(context, commits))
        self.releases = add(ReleaseReports(context))
        self.holds = add(Holds(context, self.floor))
        deletions = DeletionReports(context)
        self.retention = add(Retention(context, self.snapshots, self.floor, self.holds, deletions))
        self.leftovers = add(Leftovers(context, self.retention))
        add(JobSweeper(context))
        appender = Appender(context, options.observer)
        self.compactor = add(Compactor(context, cold_reader, self.floor, appender.reserve.may_grow))
        self.snapshot_scheduler = add(SnapshotScheduler(context, opened.storage))
        self.record_deletion = DeleteRecordsHandler(context, self.floor, self.holds, deletions)

        add(self.in_sync)
        self.claims = StartupElection(context)
        self.failover = Failover(context)
        self.shutdown = ControlledShutdown(context, key_indexes)
        self.transfers = add(Transfers(context, key_indexes))
        self.balance = add(LeaderBalancer(context, key_indexes))

        self.admin = AdminHandler(context)
        self.forwarder = TopicForwarder(context, self.admin)
        self.access = AccessAdmin(context)
        self.members = NodesHandler(context)
        self.leader_moves = LeaderMoves(context, self.transfers)
        self.listings = add(Listings(context))

        self.producing = ProduceHandler(context, appender, self.shutdown)
        self.internal_producer = InternalProducer(context, appender, self.producing)
        self.publishing = PublishHandler(context, appender, self.internal_producer)
        self.receipt_expiry = add(ReceiptExpiry(context))
        self.fetching = add(FetchHandler(context))
        self.subscribing = add(SubscribeHandler(context))
        self.offsets = ListOffsetsHandler(context)
        self.indexer = add(Indexer(context, opened.storage, reclaim_index, key_indexes))
        self.compactor.find_values = KeyCalls(context, opened.storage, self.indexer).with_values

        self.groups = add(GroupsHandler(context, group_settings))
        self.start_watches = add(StartWatches(context, self.offsets))
        self.starts = add(GroupStarts(context, self.groups, self.start_watches))
        self.scheduling = add(SchedulingHandler(context, appender))
        self.inboxes = Inboxes(context.drops)
        self.transactions = add(TransactionsHandler(context, Participants(context, self.groups)))

        self.queue_admin = QueueAdminHandler(context, self.admin.place_topic)
        self.queues = add(QueuesHandler(context, LetterRoutes(context, self.internal_producer, self.queue_admin)))
        add(JobExpiry(context, self.queues, self.compactor))
        QueueDrainer(context, self.queues)
        self.job_calls = JobCalls(context, self.queues)
        self.key_census = add(KeyCensus(context, opened.storage))
        QueueKeyGate(context, self.key_census, self.queue_admin)
        self.redrives = RedriveHandler(context, self.queues, self.internal_producer)
        positions = PositionCalls(context, self.offsets, self.queues)
        self.positions = positions
        context.registry.before_more_partitions = partial(refuse_backlog, positions.ask)
        self.archived_starts = ArchivedStarts(context, positions, commits)
        self.share_groups = add(
            ShareGroupsHandler(context, self.groups, self.queue_admin, positions, self.archived_starts)
        )
        self.amqp_admin = TopologyAdmin(context, self.admin.place_topic)
        add(RouteReview(context))
        self.streams = add(StreamServer(context, self.fetching, self.offsets, self.archived_starts))
        self.subscriptions = add(Subscriptions(context))
        self.amqp = add(
            AmqpService(
                context, opened.files, session_id, self.queues, self.streams, self.internal_producer, self.subscriptions
            )
        )
        shares = SharedSubscriptions(context, self.queue_admin, self.subscriptions)
        retaining = Retaining(self.floor, self.holds, self.releases, self.compactor)
        self.mqtt = add(
            MqttService(
                context,
                self.producing,
                self.internal_producer,
                self.fetching,
                self.forwarder,
                self.indexer,
                shares,
                retaining,
            )
        )

        mirrored_starts = add(MirroredStarts(context, self.floor, self.holds))
        self.mirror = add(MirrorHandler(context, self.admin, self.groups, self.producing, appender, mirrored_starts))
        self.backup = add(BackupHandler(context))
        self.backup_age = add(BackupAge(context))
        self.restore = add(RestoreHandler(context, self.admin))

        group_expiry = add(GroupExpiry(context, group_settings, self.groups, self.share_groups, positions))
        GroupRoom(context, self.groups, group_expiry, commits, self.releases)
        filling_disk = add(FillingDisk(context, self.floor, self.holds, self.retention, deletions))
        self.hold_reports = add(HoldReports(context, self.floor, self.holds, commits, filling_disk))

        partition_losses = PartitionLosses(context, self.floor, self.queues)
        group_losses = GroupLosses(context, self.share_groups, positions)
        self.losses = LossPreview(context, partition_losses, group_losses, self.amqp.cluster, self.admin.place_topic)

        add(ReplicationWarnings(context))
        add(GrowthWarnings(context))
        self.archive_warnings = add(ArchiveWarnings(context, self.groups))
        self.findings = add(Findings(context, opened, replicas, self.retention, self.entry_repair))
        self.reporting = StatusHandler(
            context,
            opened,
            replicas,
            self.admin,
            appender.stats,
            self.findings,
            self.snapshots,
            self.scrubber,
            self.compactor,
            self.entry_repair,
            self.in_sync,
        )
