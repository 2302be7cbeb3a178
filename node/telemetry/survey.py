"""Gauges that are read at collection time: replicas, disk, coordination plane and process."""

import os

import psutil

from quorumlog.common.findings.holds import KIND_NAMES
from quorumlog.node.amqp.route_permissions import ROUTE_KINDS
from quorumlog.node.broker.broker import Broker
from quorumlog.node.broker.core.cluster.count_uses import count_uses
from quorumlog.node.broker.core.cluster.counts import all_team_counts
from quorumlog.node.broker.health.replication_warnings import has_two_replicas
from quorumlog.node.broker.mqtt.limits import USERS_NAMED, limit_uses, user_name
from quorumlog.node.broker.scheduling.findings import overdue_half_messages
from quorumlog.node.coordination.plane import CoordinationPlane
from quorumlog.node.metadata.configs import is_compacted
from quorumlog.node.mqtt.usage import user_of
from quorumlog.node.replica.replica import Replica
from quorumlog.node.storage.kv.interface import Pressure
from quorumlog.node.storage.kv.rocks_options import PENDING_COMPACTION_SLOWDOWN_BYTES
from quorumlog.node.telemetry.metrics import Metric, Sample
from quorumlog.node.telemetry.names import Names
from quorumlog.node.telemetry.pacing import paced
from quorumlog.raft import LogIndex


async def survey_replicas(broker: Broker, sample: Sample) -> None:
    """Add Raft metrics, aggregated by topic and by peer."""
    sample.add(Metric.CLUSTER_NODES, len(broker.catalogue.nodes))
    sample.add(Metric.REMOVED, broker.multi.removed_count)
    sample.add(Metric.QUARANTINE, broker.gate.quarantine_bytes)
    sample.add(Metric.ELECTIONS, broker.elections_won)
    sample.add(Metric.LOOP_LAG, broker.lag.ms / 1000)
    progress = broker.context.space.progress()  # only the leader of `__cluster` knows it
    copies = progress.copies.values() if progress is not None else ()
    sample.add(Metric.COPY_LEFT, sum(copy.left_bytes for copy in copies))
    sample.add(Metric.COPIES_WAITING, sum(copy.lacks_space for copy in copies))
    # Only the first `metrics_names_max` topics get their own series. Visit the oldest Raft groups first, so that each
    # sample picks the same topics.
    topics = Names(broker.context.config.metrics_names_max)
    async for group_id in paced(sorted(broker.multi.replicas)):
        if (replica := broker.multi.replicas.get(group_id)) is not None:
            (topic,) = topics.labels(replica.descriptor.topic)
            _survey_replica(broker, replica, topic, sample)
    sample.add(Metric.INTERNAL_ERRORS, broker.context.containment.count)
    for _, replica in broker.context.supervisor.failures:
        sample.add(Metric.FAILED, 1, *(("",) if replica is None else topics.labels(replica.descriptor.topic)))


def _survey_replica(broker: Broker, replica: Replica, topic: str, sample: Sample) -> None:
    raft = replica.raft
    missed = replica.leads and broker.parts.in_sync.lacks_replicas(replica)
    for member in replica.members if replica.leads else ():
        if member != broker.node_id and (progress := raft.progress(member)) is not None:
            sample.add(Metric.MATCH_LAG, raft.last_index - progress.match_index, str(member))
            missed |= not broker.liveness.is_alive(member)
    sample.raise_to(Metric.TERM, raft.term, topic)
    sample.add(Metric.REPLICAS, 1, topic)
    sample.add(Metric.LEADERS, replica.leads, topic)
    is_led = replica.leads or broker.liveness.is_alive(raft.leader_id)
    sample.add(Metric.LEADERLESS, not (is_led or broker.context.health.is_paused(replica)), topic)
    sample.add(Metric.REPAIRING, not replica.counting, topic)
    sample.add(Metric.UNDERREPLICATED, missed, topic)
    placed = broker.catalogue.partition_of(replica.group_id)
    sample.add(Metric.TWO_REPLICAS, placed is not None and has_two_replicas(*placed), topic)
    if replica.leads and replica.partition is not None and replica.partition.timers.next_id:
        sample.add(Metric.DELAYED, replica.partition.timers.delayed, topic)
        overdue = overdue_half_messages(replica, broker.context.clock.earlier_wall_ms())
        sample.add(Metric.HALF_OVERDUE, sum(map(len, overdue.values())), topic)
    sample.add(Metric.DAMAGED, replica.log.has_damage or replica.stopped is not None, topic)
    sample.add(Metric.FAILED, replica.failed, topic)
    sample.add(Metric.UNSTABLE, _unstable_bytes(replica))
    # The size is an estimate after dropping damaged entries, and may be negative.
    sample.add(Metric.LOG_SIZE, max(replica.log.size_bytes, 0), topic)
    if replica.leads and replica.partition is not None:
        known = broker.catalogue.topic_by_id(replica.descriptor.topic_id)
        if known is not None and is_compacted(known.configs):
            sample.add(Metric.UNCOMPACTED, replica.high_watermark - replica.partition.dirty_offset, topic)


def _unstable_bytes(replica: Replica) -> int:
    """The size of the unsynced entries. Counts only cached ones, to avoid disk reads on the event loop."""
    log = replica.log
    first = LogIndex(max(replica.raft.stable_index + 1, log.first_index()))
    last = log.last_index()
    if first > last:
        return 0
    if not log.is_cached(first):
        return log.tail_bytes
    return sum(len(entry.data) for entry in log.entries(first, last, log.tail_bytes))


def survey_quotas(broker: Broker, sample: Sample) -> None:
    """Add the throttling counts per user, and the used share of each cluster and team limit."""
    names = Names(broker.context.config.metrics_names_max)
    for user, limiter in broker.parts.rate_limiter.users.items():
        for kind, count in (+limiter.throttled).items():
            sample.add(Metric.THROTTLED, count, *names.labels(user), kind)
    for use in count_uses(broker.catalogue, broker.multi):
        sample.add(Metric.LIMIT_COUNT, use.used, use.name)
        if use.limit is not None:
            sample.add(Metric.LIMIT_USED, use.used / use.limit, use.name)
    used = all_team_counts(broker.catalogue, broker.context.stored_bytes)
    for team, maximums in broker.catalogue.quotas.teams.items():
        for name, maximum in maximums.items() if team.scope != "user" else ():
            sample.add(Metric.TEAM_LIMIT_USED, used[team][name] / maximum, *team, name)


def survey_suspensions(broker: Broker, sample: Sample) -> None:
    """Add the suspended schedules of the led partitions. The leader of `__cluster` adds all suspended routes."""
    sample.add(Metric.SCHEDULES_SUSPENDED, broker.parts.scheduling.suspended_count())
    routes = broker.parts.amqp.cluster.routes.permissions.suspended() if broker.cluster.decides else []
    for kind in ROUTE_KINDS:
        sample.add(Metric.ROUTES_SUSPENDED, sum(one.route.kind == kind for one in routes), kind)


def survey_backup(broker: Broker, sample: Sample) -> None:
    """Add the age of the last verified backup, and the topics of unfinished restores."""
    sample.add(Metric.RESTORING, len(broker.parts.restore.closed_topics()))
    status = broker.parts.backup_age.status()
    sample.add(Metric.BACKUP_OVERDUE, status.overdue)
    sample.add(Metric.BACKUP_MISSING, status.missing)
    if status.HasField("last"):
        sample.add(Metric.BACKUP_AGE, status.age_ms / 1000)


def survey_archives(broker: Broker, sample: Sample) -> None:
    """Add this node's reads of the archive, and the state of the archivers whose groups it coordinates."""
    served = broker.context.archive
    is_unreadable = bool(served.troubles())
    if is_unreadable or served.questions.has_reader:
        sample.add(Metric.ARCHIVE_UNREADABLE, int(is_unreadable))
        sample.add(Metric.ARCHIVE_READ, served.downloads.loaded_bytes)
    names = Names(broker.context.config.metrics_names_max)
    for archive in broker.parts.archive_warnings.health():
        sample.add(Metric.ARCHIVE_STALLED, archive.stalled_partitions.total(), *names.labels(archive.group))
        sample.add(Metric.ARCHIVE_BEHIND, archive.behind_partitions.total(), *names.labels(archive.group))


def survey_unread(broker: Broker, sample: Sample) -> None:
    """Add the holders of the partitions that this node leads, and the readers that it has given up."""
    names = Names(broker.context.config.metrics_names_max)
    for holder in broker.parts.hold_reports.holders():
        reader = f"{KIND_NAMES[holder.reader.kind]} {holder.reader.name}"
        sample.add(Metric.UNREAD_HELD, holder.size_bytes, *names.labels(holder.topic, reader))
    sample.add(Metric.RELEASED_READERS, broker.parts.releases.readers)
    sample.add(Metric.RELEASED_RECORDS, broker.parts.releases.records)


def survey_mqtt(broker: Broker, sample: Sample) -> None:
    """Add what the node's hub and keeper hold. A node with neither adds nothing."""
    hub = broker.parts.mqtt.hub
    keeper = broker.parts.mqtt.keeper
    if hub is not None:
        sample.add(Metric.MQTT_CONNECTIONS, len(hub.connections))
        sample.add(Metric.MQTT_RETAINED, hub.retained.total.size_bytes)
        for lag in hub.lag.slowest:
            sample.raise_to(Metric.MQTT_SUBSCRIBER_LAG, lag.seconds, user_name(user_of(lag.key)))
    if keeper is not None:
        sample.add(Metric.MQTT_SESSIONS, len(keeper.state.by_key))
    for use in limit_uses(hub, keeper):
        sample.raise_to(Metric.MQTT_LIMIT_USED, use.fullness, use.name)
        for one in use.largest(USERS_NAMED):
            sample.raise_to(Metric.MQTT_USER_LIMIT_USED, one.share, use.name, user_name(one.user))


def survey_database(pressure: Pressure, sample: Sample) -> None:
    """Add the database's write pressure and compaction backlog."""
    sample.add(Metric.PRESSURE, pressure.level)
    sample.add(Metric.COMPACTION_DEBT, round(pressure.pending_compaction * PENDING_COMPACTION_SLOWDOWN_BYTES))


def survey_plane(broker: Broker, sample: Sample) -> None:
    """Add the metrics of the coordination plane (the pysyncobj cluster), if this node takes part in it."""
    plane = broker.router.coordination
    if isinstance(plane, CoordinationPlane):
        sample.add(Metric.PLANE_NODES, len(plane.figures()))
        sample.add(Metric.PLANE_LED, plane.plane_leader is not None)
        sample.add(Metric.PLANE_TERM, plane.plane_term)
        sample.add(Metric.PLANE_FAILURES, plane.failures)


def survey_process(sample: Sample) -> None:
    """Add the process's CPU time, memory and thread count."""
    times = os.times()
    sample.add(Metric.CPU, times.user, "user")
    sample.add(Metric.CPU, times.system, "system")
    process = psutil.Process()
    sample.add(Metric.MEMORY, process.memory_info().rss)
    sample.add(Metric.THREADS, process.num_threads())
