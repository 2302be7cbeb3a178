"""Samples a node's metrics on its event loop."""

import asyncio
from collections.abc import Callable, Mapping
from typing import NamedTuple, override

from quorumlog.node.api.host import ApiHost
from quorumlog.node.api.readiness import why_not_ready
from quorumlog.node.api.refusals import RefusalLog
from quorumlog.node.broker.broker import Broker
from quorumlog.node.broker.core.resources.cold_reads import ColdReader
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.health.reclaimable import reclaimable_bytes
from quorumlog.node.metadata.changes import CatalogueChange
from quorumlog.node.security.key_ring import KeyRing
from quorumlog.node.storage.kv.interface import Storage
from quorumlog.node.telemetry.ages import AppendTimes
from quorumlog.node.telemetry.audit_file import AuditFile
from quorumlog.node.telemetry.exposure import is_exposed
from quorumlog.node.telemetry.groups import GroupSurvey
from quorumlog.node.telemetry.metrics import Metric, Sample
from quorumlog.node.telemetry.mirrors import survey_mirrors
from quorumlog.node.telemetry.names import OTHERS, Names
from quorumlog.node.telemetry.queues import survey_queues
from quorumlog.node.telemetry.survey import (
    survey_archives,
    survey_backup,
    survey_database,
    survey_mqtt,
    survey_plane,
    survey_process,
    survey_quotas,
    survey_replicas,
    survey_suspensions,
    survey_unread,
)
from quorumlog.node.telemetry.traffic import Traffic
from quorumlog.node.tls.expiry import TimesLeft


class _ClusterMember(NamedTuple):
    broker: Broker
    storage: Storage
    groups: GroupSurvey
    queues: Names
    disk_free_bytes: Callable[[], int]


class Sampler(Service):
    """Collects all metrics. Until the node joins a cluster, only traffic, process and certificate are measured."""

    def __init__(
        self,
        host: ApiHost,
        traffic: Traffic,
        refusals: RefusalLog,
        certificate_left: Callable[[], TimesLeft] | None,
        key_rings: Mapping[str, KeyRing],
        audit_file: AuditFile | None,
    ) -> None:
        self._host = host
        self._traffic = traffic
        self._refusals = refusals
        self._certificate_left = certificate_left
        self._key_rings = key_rings
        self._audit_file = audit_file
        self._started_at = traffic.clock.now()
        self._member: _ClusterMember | None = None
        self._taking = asyncio.Lock()

    def watch(self, broker: Broker, storage: Storage, cold: ColdReader, disk_free_bytes: Callable[[], int]) -> None:
        """Start sampling the broker and storage, once the node is a cluster member."""
        groups = GroupSurvey(broker, AppendTimes(cold, broker.context.supervisor))
        queues = Names(broker.context.config.metrics_names_max)
        self._member = _ClusterMember(broker, storage, groups, queues, disk_free_bytes)
        broker.context.services.add(self)

    @override
    def on_metadata(self, change: CatalogueChange) -> None:
        """Drop a deleted topic's metric series at once. Their number is capped, and a new topic may need one."""
        if change.removed and self._member is not None:
            self._traffic.forget_deleted(self._member.broker.catalogue)

    def let_go(self) -> None:
        """Stop sampling the broker and storage."""
        self._member = None

    async def take(self) -> Sample:
        """Take a sample. Concurrent calls run one at a time."""
        async with self._taking:
            sample = Sample()
            if self._member is not None:
                self._traffic.take_delivered(self._member.broker.context.delivered)
                # A late fetch may have recreated a deleted topic's series.
                self._traffic.forget_deleted(self._member.broker.catalogue)
            self._traffic.report(sample)
            for refusal, count in self._refusals.counts.items():
                sample.add(Metric.REFUSALS, count, *refusal)
            survey_process(sample)
            sample.add(Metric.UPTIME, self._traffic.clock.now() - self._started_at)
            sample.add(Metric.READY, self._member is not None and why_not_ready(self._host) is None)
            if self._certificate_left is not None:
                _survey_certificates(self._certificate_left(), sample)
            for prefix, ring in self._key_rings.items():
                sample.add(Metric.KEYS_FAILING, bool(ring.failure), prefix)
            if self._audit_file is not None:
                sample.add(Metric.AUDIT_SIZE, self._audit_file.size_bytes())
                sample.add(Metric.AUDIT_FAILING, self._audit_file.failure is not None)
            if (member := self._member) is not None:
                sample.add(Metric.FREE, member.disk_free_bytes())
                sample.add(Metric.RECLAIMABLE, reclaimable_bytes(member.storage, member.broker.multi.replicas.values()))
                sample.add(Metric.EXPOSED, is_exposed(member.broker))
                sample.add(Metric.ID_LIFETIME, member.broker.parts.receipt_expiry.id_lifetime_seconds)
                survey_backup(member.broker, sample)
                survey_archives(member.broker, sample)
                survey_unread(member.broker, sample)
                survey_mqtt(member.broker, sample)
                survey_database(member.storage.pressure(), sample)
                survey_plane(member.broker, sample)
                await survey_replicas(member.broker, sample)
                if self._host.expelled is not None:  # no leader speaks to the leftover replicas of a removed node
                    sample.numbers[Metric.LEADERLESS].clear()
                survey_mirrors(member.broker, sample)
                survey_quotas(member.broker, sample)
                survey_suspensions(member.broker, sample)
                survey_queues(member.broker, member.queues, sample)
                await member.groups.add_to(sample)
            return sample


def _survey_certificates(left: TimesLeft, sample: Sample) -> None:
    sample.add(Metric.CERTIFICATE, left.own.total_seconds())
    for authority, time in left.authorities.items():
        sample.add(Metric.AUTHORITY, time.total_seconds(), authority)
    for (protocol, name), time in left.clients.items():
        sample.add(Metric.CLIENT_CERTIFICATE, time.total_seconds(), protocol, OTHERS if name is None else name)
    sample.add(Metric.CERTIFIED_CLIENTS, left.recorded_names)
