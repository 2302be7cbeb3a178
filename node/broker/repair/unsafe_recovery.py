"""Unsafe recovery: on an operator's order, a Raft group without a quorum continues from one replica.

It is needed when a majority of replicas is permanently lost, or has lost votes or entries. It is then impossible to
tell which records were acknowledged. The operator is shown an offset, and accepts the risk: from that offset on,
acknowledged records may be lost and unacknowledged ones may appear. The chosen replica becomes the sole voter. The Raft
group then moves to its target assignment as usual, and replicas whose logs diverge adopt the chosen replica's log.

The chosen replica is either running, or is restored from the node's `quarantine/` folder (quarantine_restore.py).
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import override

from quorumlog.node.broker.core.cluster.replica_manager import ReplicaManager
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.repair.quarantine_restore import QuarantineRestore, RestoreJob
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.metadata.configs import is_compacted
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID, CLUSTER_TOPIC, HostedGroup, hosted_group
from quorumlog.node.replica.recovery import last_sound_index
from quorumlog.node.replica.recovery_epochs import recovered_term
from quorumlog.node.replica.replica import Replica
from quorumlog.node.storage.datadir.identity import Identity
from quorumlog.node.storage.log.entry import payload_of
from quorumlog.node.util.state_machine import UnknownCommand
from quorumlog.proto import client_pb2, internal_pb2
from quorumlog.proto.errors import make_error
from quorumlog.raft import NO_NODE, EntryKind, LogIndex, Term

Reply = Callable[[client_pb2.RecoverResponse], None]

IDS_SKIPPED_MIN = 1 << 20
"""The minimum number of Raft group ids, producer ids and metadata versions that a recovered `__cluster` skips, because
its lost entries may have used them.
"""

FROM_THAT_ONE = "recover from that replica: leave --quarantine out"


class UnsafeRecovery(Service):
    """Recovers groups from the replicas of this node."""

    def __init__(
        self, context: BrokerContext, identity: Identity, replica_manager: ReplicaManager, restore: QuarantineRestore
    ) -> None:
        self._identity = identity
        self._router = context.router
        self._multi = context.multi
        self._replica_manager = replica_manager
        self._restore = restore
        self._gate = context.gate
        self._clock = context.clock
        self._recovering: dict[int, Callable[[], None]] = {}
        """For each recovered Raft group, the callback that answers the operator once this node's replica leads."""

    def recover(self, request: client_pb2.RecoverRequest, reply: Reply) -> None:
        """Reply with what a recovery from this node's replica may lose.

        With `accept_loss`, also run the recovery, and reply only once the replica leads.
        """
        if request.from_quarantine:
            self._retrieve(request, reply)
            return
        replica = self._find(request)
        if isinstance(replica, client_pb2.Error):
            reply(client_pb2.RecoverResponse(error=replica))
            return
        response = _outlook(replica, self._router.catalogue)
        if not request.accept_loss:
            reply(response)
            return
        self._go_on_from(replica)
        self._recovering[replica.group_id] = lambda: reply(response)

    def _go_on_from(self, replica: Replica) -> None:
        term = recovered_term(replica.raft.term, replica.node_id, self._clock.wall_ms())
        self._replica_manager.recover(replica, term, *self._note(replica, term))

    def _retrieve(self, request: client_pb2.RecoverRequest, reply: Reply) -> None:
        group = self._find_group(request)
        if isinstance(group, client_pb2.Error):
            reply(client_pb2.RecoverResponse(error=group))
            return
        response = client_pb2.RecoverResponse()
        awaited = {"its end", "its leader"} if request.accept_loss else {"its end"}

        def on_came(what: str) -> None:
            awaited.discard(what)
            if not awaited:
                reply(response)

        def on_salvaged(replica: Replica, folder: str) -> client_pb2.Error | None:
            response.CopyFrom(_outlook(replica, self._router.catalogue))
            response.from_folder = folder
            return self._refuse_worse(replica, folder)

        def on_arrived(replica: Replica) -> None:
            self._go_on_from(replica)
            self._recovering[replica.group_id] = partial(on_came, "its leader")

        def on_ended(error: client_pb2.Error | None) -> None:
            if error is None:
                on_came("its end")
            else:
                reply(client_pb2.RecoverResponse(error=error))

        objection = partial(self._objection, group, in_earnest=request.accept_loss)
        arrived = on_arrived if request.accept_loss else None
        self._restore.begin(RestoreJob(group, request.folder, objection, on_salvaged, arrived, on_ended))

    def _find_group(self, request: client_pb2.RecoverRequest) -> HostedGroup | client_pb2.Error:
        here = self._router.node_id
        if request.topic == CLUSTER_TOPIC:
            return make_error(
                client_pb2.INVALID_REQUEST,
                f"{CLUSTER_TOPIC} cannot be recovered from quarantine: that copy may not list node {here} as a member",
                hint="recover it from a running replica; quorumlog cluster status lists the replicas of each node",
            )
        if (errand := self._restore.errand) is not None:
            return make_error(
                client_pb2.NOT_YET_AVAILABLE,
                f"node {here} is restoring {_name(errand.group.topic, errand.group.partition)} from quarantine",
                hint="a node restores one partition at a time, and continues in the background; retry later",
            )
        found = self._router.find(b"", request.topic, request.partition)
        if isinstance(found, client_pb2.Error):
            return found
        group = hosted_group(found.topic, found.partition)
        objection = self._objection(group, in_earnest=request.accept_loss)
        return group if objection is None else objection

    def _objection(self, group: HostedGroup, *, in_earnest: bool) -> client_pb2.Error | None:
        """Why a replica from quarantine must not replace this node's current one, or None."""
        here = self._router.node_id
        name = _name(group.topic, group.partition)
        if self._router.catalogue.group(group.group_id) is None:
            return self._router.no_topic(group.topic_id, group.topic, up_to_date=True)
        if (led := self._refuse_led(group.group_id, name)) is not None:
            return led
        if self._replica_manager.remembers(group.group_id):
            return make_error(
                client_pb2.INVALID_REQUEST,
                f"node {here} has an intact replica of {name}",
                hint=FROM_THAT_ONE,
            )
        if in_earnest and self._gate.disk_full is not None:
            return make_error(client_pb2.STORAGE_FULL, self._gate.disk_full)
        return None

    def _refuse_worse(self, salvaged: Replica, folder: str) -> client_pb2.Error | None:
        """Return an error unless `salvaged` is more up to date than the current replica that it would replace.

        Even a current replica that has lost data and is in repair mode may be the better one.
        """
        present = self._multi.replicas.get(salvaged.group_id)
        if present is None or _reach(present) < _reach(salvaged):
            return None
        name = _name(present.descriptor.topic, present.descriptor.partition)
        return make_error(
            client_pb2.INVALID_REQUEST,
            f"the replica of {name} on node {present.node_id} is at least as up to date as the one in {folder}",
            hint=FROM_THAT_ONE,
        )

    def _refuse_led(self, group_id: int, name: str) -> client_pb2.Error | None:
        leader = self._router.leader_of(group_id)
        replica = self._multi.replicas.get(group_id)
        led_by = leader.node_id if leader is not None else replica.raft.leader_id if replica is not None else NO_NODE
        # If this node is listed as leader but has no replica, the listing dates from before it lost its data.
        if led_by == NO_NODE or (replica is None and led_by == self._router.node_id):
            return None
        return make_error(
            client_pb2.INVALID_REQUEST,
            f"{name} is led by node {led_by}: there is nothing to recover",
            hint="quorumlog doctor shows which problems resolve automatically",
        )

    def _find(self, request: client_pb2.RecoverRequest) -> Replica | client_pb2.Error:
        here = self._router.node_id
        name = _name(request.topic, request.partition)
        for replica in self._multi.replicas.values():
            descriptor = replica.descriptor
            if (descriptor.topic, descriptor.partition) != (request.topic, request.partition):
                continue
            if self._router.catalogue.has_ended(replica.group_id):
                continue  # the topic was lost in a recovery; this replica is deleted when the node next starts
            if replica.stopped is not None:  # as the sole voter, it would stop at the same entry and never lead
                return make_error(
                    client_pb2.INVALID_REQUEST,
                    f"node {here}'s replica of {name} does not run: {replica.stopped}",
                    hint="restart the node on a version that can apply that entry, or choose another node with --from",
                )
            if (led := self._refuse_led(replica.group_id, name)) is not None:
                return led
            if replica.group_id == CLUSTER_GROUP_ID and self._router.catalogue.founding is None:
                break
            if replica.group_id == CLUSTER_GROUP_ID and self._lacks_this_node(replica):
                return make_error(
                    client_pb2.INVALID_REQUEST,
                    f"node {here}'s replica of {name} ends before its own admission, or after its removal: it would "
                    "not be a member of the recovered cluster",
                    hint="choose another node with --from; quorumlog cluster status lists the replicas of each node",
                )
            return replica
        return make_error(
            client_pb2.INVALID_REQUEST,
            f"node {here} has no data for {name}",
            hint="choose a node that has a replica with --from; quorumlog cluster status lists them",
        )

    def _lacks_this_node(self, cluster: Replica) -> bool:
        """Whether this node would be no member of the recovered cluster."""
        me = self._identity
        return self._final_catalogue(cluster).refuse_stranger(me.node_id, me.incarnation) is not None

    def _final_catalogue(self, cluster: Replica) -> Catalogue:
        """The metadata after applying all intact entries, which may include the `SkipIds` command of an earlier
        recovery.
        """
        catalogue = Catalogue()
        catalogue.restore(self._router.catalogue.snapshot())
        with suppress(UnknownCommand):  # the replica also stops applying at an unknown command
            for index in map(LogIndex, range(cluster.applied + 1, last_sound_index(cluster) + 1)):
                (entry,) = cluster.log.entries(index, index, 0)
                if entry.kind is EntryKind.COMMAND:
                    catalogue.apply(index, catalogue.decode(bytes(payload_of(entry.data))))
        return catalogue

    @override
    def tick(self, now: float) -> None:
        """Continue a restore from quarantine, and reply for recovered Raft groups that now have a leader."""
        self._restore.tick()
        for group_id, answer in list(self._recovering.items()):
            replica = self._multi.replicas.get(group_id)
            if replica is not None and replica.ready_to_decide:
                del self._recovering[group_id]
                answer()

    def _note(self, replica: Replica, term: Term) -> tuple[EntryKind, bytes]:
        """The kind and payload of the log entry that records the recovery."""
        if replica.group_id == CLUSTER_GROUP_ID:
            # Skip ids and versions up to at least the new `term`. That term is derived from the wall clock, so this
            # also skips the ids of an earlier recovery that this replica never saw.
            catalogue = self._final_catalogue(replica)
            next_id = min(catalogue.next_group_id, catalogue.next_producer_id)
            skip = internal_pb2.SkipIds(
                count=max(IDS_SKIPPED_MIN, term - next_id),
                catalogue_versions=max(IDS_SKIPPED_MIN, term - catalogue.catalogue_version),
                doubt_placements=True,
            )
            return EntryKind.COMMAND, internal_pb2.ClusterCommand(skip_ids=skip).SerializeToString()
        recovered = internal_pb2.Recovered(first_offset_in_doubt=_first_offset_in_doubt(replica))
        return EntryKind.CONTROL, internal_pb2.ControlRecord(recovered=recovered).SerializeToString()


def _outlook(replica: Replica, catalogue: Catalogue) -> client_pb2.RecoverResponse:
    """Describe what a recovery from this replica would keep and lose."""
    last = last_sound_index(replica)
    # Report damaged entries only for a partition, where they hold the records. Other state machines no longer need
    # an entry once they have applied it.
    damaged = replica.log.damaged if replica.partition is not None else ()
    in_doubt = _first_offset_in_doubt(replica)
    topic = catalogue.topic_by_id(replica.descriptor.topic_id)
    if (partition := replica.partition) is not None and partition.log_start_offset < replica.log_start_offset:
        # Compaction copies old records into new log entries. A replica that installed a snapshot may not have received
        # those entries yet, so even its oldest records may be lost.
        compacted = partition.compaction.segments or (topic is not None and is_compacted(topic.configs))
        in_doubt = partition.log_start_offset if compacted else in_doubt
        owned = any(queue.owns_topic for queue in catalogue.queues_of(replica.descriptor.topic_id))
        if owned and (unsettled := partition.queues.clamp(in_doubt)) < replica.log_start_offset:
            in_doubt = unsettled
    return client_pb2.RecoverResponse(
        from_node_id=replica.node_id,
        last_index=last,
        first_offset_in_doubt=in_doubt,
        damaged_entries=sum(index <= last for index in damaged),
    )


def _reach(replica: Replica) -> tuple[int, int]:
    """Term and index of the last usable entry, to compare logs as an election does."""
    index = last_sound_index(replica)
    return replica.log.term(index) or 0, index


def _first_offset_in_doubt(replica: Replica) -> int:
    return replica.high_watermark if replica.partition is not None else 0


def _name(topic: str, partition: int) -> str:
    return f"topic {topic!r} partition {partition}"
