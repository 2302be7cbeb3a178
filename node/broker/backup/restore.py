"""Imports a backup. Until the restore finishes, nothing else reads or appends to its topics."""

import struct
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, override

from google.protobuf.message import DecodeError

from quorumlog.common.findings import finding
from quorumlog.common.text import and_more
from quorumlog.node.backup.decisions import decide
from quorumlog.node.backup.entries import import_entry
from quorumlog.node.backup.sealing import has_records, is_sealed, refuse_seal
from quorumlog.node.broker.admin.topics import AdminHandler
from quorumlog.node.broker.backup.export import find_led
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.service import Service
from quorumlog.node.errors import EntryDamaged
from quorumlog.node.metadata.mqtt_topics import NEW_CONFIGS, is_marked
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.replica.replica import CommittedEntry, Replica
from quorumlog.node.util.state_machine import UnknownCommand
from quorumlog.proto import backup_pb2 as bp
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import ControlRecord, RestoreProgress
from quorumlog.proto.names import MQTT_MESSAGES, MQTT_RETAINED
from quorumlog.raft import EntryKind

RETRY_MS: Final = 50


class RestoreHandler(Service):
    """A partition counts the entries that it has imported, so a request can be repeated with any leader."""

    def __init__(self, context: BrokerContext, admin: AdminHandler) -> None:
        self._context = context
        self._admin = admin

    def closed_topics(self) -> list[str]:
        """The topics of unfinished restores. Only the leader of `__cluster` reports them."""
        topics = self._context.catalogue.topics.values() if self._context.cluster.takes_requests else ()
        return [topic.name for topic in topics if topic.restoring]

    @override
    def findings(self) -> Iterator[pb.Finding]:
        """A running restore looks the same as an interrupted one. Either way, its topics are unavailable."""
        if names := self.closed_topics():
            more = and_more(len(names) - 1)
            yield finding(
                pb.PROBLEM,
                "RESTORE_UNFINISHED",
                "restore",
                f"clients cannot use topic {min(names)!r}{more} until the restore finishes",
                "wait for quorumlog backup restore; if it was interrupted, run it again (with --number if there "
                "is a newer backup), or delete what it created",
            )
        elif name := self._sealed_topic():
            fix = "wait for quorumlog backup restore; if it was interrupted, run it again, or delete the topic"
            text = f"MQTT clients are refused until a restore has replaced topic {name!r}"
            yield finding(pb.PROBLEM, "RESTORE_UNFINISHED", "restore", text, fix)

    def _sealed_topic(self) -> str | None:
        """One of MQTT's topics that this node leads, and that a restore has sealed."""
        for topic in filter(None, map(self._context.catalogue.topic, NEW_CONFIGS)):
            leader = self._context.leaders.serving.get(topic.partitions[0].group_id)
            if leader is not None and is_sealed(leader.replica):
                return topic.name
        return None

    def import_cluster(
        self, request: bp.ImportClusterRequest, reply: Callable[[bp.ImportClusterResponse], None]
    ) -> None:
        """Change the catalogue, on the leader of `__cluster`."""
        context = self._context
        place = partial(self._admin.place_topic, replaces=request.topic.replaces, is_restored=True)
        context.changes.answer(
            bp.ImportClusterResponse,
            lambda _: decide(
                context.catalogue, request, place, context.config.takes_client_certificates, context.clock.wall_ms()
            ),
            reply,
            validate_only=request.HasField("check") or request.topic.create.validate_only,
        )

    def import_log(self, request: bp.ImportLogRequest, reply: Callable[[bp.ImportLogResponse], None]) -> None:
        """Append entries, and answer with the progress once they are committed."""

        def fail(error: pb.Error) -> None:
            reply(bp.ImportLogResponse(error=error))

        if isinstance(led := find_led(self._context, request.group_id), pb.Error):
            fail(led)
            return
        (found, leader) = led
        replica = led[1].replica

        def on_result(result: CommittedEntry | pb.Error) -> None:
            reply(_progress(replica) if isinstance(result, CommittedEntry) else bp.ImportLogResponse(error=result))

        progress = _progress(replica)
        if request.HasField("seal"):
            self._seal(found.topic, leader, request.seal, reply)
        elif not request.backup_id or found.topic.restoring != request.backup_id:
            fail(make_error(pb.TOPIC_EXISTS, f"topic {found.topic.name!r} is not being restored from this backup"))
        elif replica.applied < replica.raft.last_index:
            leader.await_entry(replica.raft.last_index, on_result)
        elif progress.finished or progress.imported != request.imported or not request.entries:
            reply(progress)
        elif full := self._context.health.full().intersection(replica.members):
            fail(make_error(pb.STORAGE_FULL, f"the disk of node {min(full)} is full"))
        else:
            error = _append(leader, request, with_mqtt=self._has_copies(found.topic, request))
            if error is not None and replica.applied == replica.raft.last_index:
                fail(error)
            else:
                leader.await_entry(replica.raft.last_index, on_result)

    def _has_copies(self, topic: Topic, request: bp.ImportLogRequest) -> bool:
        """Whether the topic is `mqtt`, and its `mqtt.retained` comes back with it or was never lost."""
        catalogue = self._context.catalogue
        retained = catalogue.topic(MQTT_RETAINED)
        if topic.name != MQTT_MESSAGES or not is_marked(topic) or retained is None:
            return False
        return retained.restoring == topic.restoring or request.retained_is_newer

    def _seal(
        self, topic: Topic, leader: LeaderTerm, request: bp.SealLog, reply: Callable[[bp.ImportLogResponse], None]
    ) -> None:
        """Answer once the seal is committed, and with it all records that the log will ever have."""
        replica = leader.replica
        error = refuse_seal(topic, replica, request)
        response = bp.ImportLogResponse(error=error, has_records=has_records(replica))
        if error is not None or request.validate_only:
            reply(response)
            return

        def on_result(result: CommittedEntry | pb.Error) -> None:
            reply(response if isinstance(result, CommittedEntry) else bp.ImportLogResponse(error=result))

        entry = leader.propose(EntryKind.CONTROL, ControlRecord(seal=True).SerializeToString(), on_result)
        if isinstance(entry, pb.Error):
            on_result(entry)
        else:
            leader.has_proposed_seal = True


def _progress(replica: Replica) -> bp.ImportLogResponse:
    assert replica.partition is not None
    progress = replica.partition.restored or RestoreProgress()
    return bp.ImportLogResponse(imported=progress.imported, finished=progress.HasField("end_offset"))


def _append(leader: LeaderTerm, request: bp.ImportLogRequest, *, with_mqtt: bool) -> pb.Error | None:
    replica = leader.replica
    try:
        for position, encoded in enumerate(request.entries):
            if (one := import_entry(encoded, replica, first=not position, with_mqtt=with_mqtt)) is None:
                break
            entry = leader.propose(
                one.kind, one.payload, lambda _: None, count=one.offsets, crc=one.crc, wall_ms=one.time_ms
            )
            if isinstance(entry, pb.Error):
                return entry
            if one.kind is EntryKind.CONTROL:
                break
    except EntryDamaged as error:
        return make_error(pb.THROTTLED, str(error), retry_after_ms=RETRY_MS)
    except (UnknownCommand, DecodeError, ValueError, IndexError, struct.error) as error:
        message = f"cannot restore {replica.descriptor.topic}[{replica.descriptor.partition}]: {error}"
        return make_error(pb.BATCH_INVALID, message, hint="restore another backup, or use the version that made it")
    return None
