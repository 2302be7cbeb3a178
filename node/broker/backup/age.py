"""Remembers the last verified backup, and reports its age."""

from collections.abc import Callable
from typing import Final, override

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.node.metadata.changes import Decision
from quorumlog.proto import backup_pb2 as bp
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import ClusterCommand

FIRST_DUE_MS: Final = 26 * 3_600_000
"""By this age of a topic, a daily job should have finished its first backup."""
LOCATION_CHARACTERS_MAX: Final = 500


class BackupAge(Service):
    """Nodes cannot see the backup folder, so they rely on what `backup create` tells them."""

    def __init__(self, context: BrokerContext) -> None:
        self._catalogue = context.catalogue
        self._changes = context.changes
        self._clock = context.clock

    def record(self, request: bp.RecordBackupRequest, reply: Callable[[bp.RecordBackupResponse], None]) -> None:
        self._changes.answer(bp.RecordBackupResponse, lambda _: self._decide(request), reply)

    def _decide(self, request: bp.RecordBackupRequest) -> Decision:
        given = request.backup
        last = self._catalogue.last_backup
        now_ms = self._clock.wall_ms()
        if not given.number or request.age_ms > now_ms:
            return make_error(pb.INVALID_REQUEST, "the request is malformed", hint="use quorumlog backup create")
        backup = pb.LastBackup(
            location=given.location[:LOCATION_CHARACTERS_MAX],
            number=given.number,
            created_at_ms=now_ms - request.age_ms,
            warn_after_ms=given.warn_after_ms,
        )
        overtaken = last is not None and backup.created_at_ms < last.created_at_ms <= now_ms
        return None if overtaken else ClusterCommand(record_backup=backup)

    def status(self) -> pb.BackupStatus:
        """The source of both `doctor`'s findings and the metrics."""
        catalogue = self._catalogue
        now_ms = self._clock.wall_ms()
        if (last := catalogue.last_backup) is None:
            own = (one for one in catalogue.topics.values() if one.mirror is None or one.mirror.promoted)
            ages_ms = (now_ms - one.created_at_ms for one in own if not one.internal)
            return pb.BackupStatus(missing=max(ages_ms, default=0) > FIRST_DUE_MS)
        age_ms = max(0, now_ms - last.created_at_ms)
        return pb.BackupStatus(last=last, age_ms=age_ms, overdue=0 < last.warn_after_ms < age_ms)

    @override
    def describe(self, status: pb.StatusResponse) -> None:
        status.backup.CopyFrom(self.status())
