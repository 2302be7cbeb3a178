"""A group that cannot heal goes on from what one replica has, because an operator says so.

That is for the day when a majority of a group's replicas is gone for good, or has forgotten what it promised: no rule
can tell then what was acknowledged. The operator is told from which offset on records may be gone, or may come back
that were never acknowledged, and takes that upon himself. The replica then makes up the group alone; from there the
group moves to its wish like any other, and whoever held something else takes over what it has.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from quorumlog.node.broker.directory import Directory
from quorumlog.node.broker.hosting import Hosting
from quorumlog.node.clock import Clock
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID
from quorumlog.node.replica.multi_raft import MultiRaft
from quorumlog.node.replica.replica import Replica
from quorumlog.node.state_machine import UnknownCommand
from quorumlog.node.storage.entry import payload_of
from quorumlog.node.storage.identity import Identity
from quorumlog.proto import client_pb2, internal_pb2
from quorumlog.proto.errors import make_error
from quorumlog.raft import EntryKind, LogIndex, Term

Reply = Callable[[client_pb2.RecoverResponse], None]

IDS_SKIPPED_MIN = 1 << 20
"""Ids of groups and producers, and versions of its catalogue, that a recovered `__cluster` leaves out at least: it may
have forgotten as many."""


class Recovery:
    """Recovers groups from the replicas of this node."""

    def __init__(
        self, *, identity: Identity, directory: Directory, multi: MultiRaft, hosting: Hosting, clock: Clock
    ) -> None:
        self._identity = identity
        self._directory = directory
        self._multi = multi
        self._hosting = hosting
        self._clock = clock
        self._recovering: dict[int, Callable[[], None]] = {}
        """What answers the operator, by the group that does not lead yet."""

    def recover(self, request: client_pb2.RecoverRequest, reply: Reply) -> None:
        """Say what may be gone or, with `accept_loss`, go on from this node's replica; answered once it leads."""
        replica = self._find(request)
        if isinstance(replica, client_pb2.Error):
            reply(client_pb2.RecoverResponse(error=replica))
            return
        response = client_pb2.RecoverResponse(
            from_node_id=replica.node_id,
            last_index=replica.last_sound_index(),
            first_offset_in_doubt=replica.high_watermark if replica.partition is not None else 0,
        )
        if not request.accept_loss:
            reply(response)
            return
        term = replica.recovered_term(self._clock.wall_ms())
        self._hosting.recover(replica, term, *self._note(replica, term, response.first_offset_in_doubt))
        self._recovering[replica.group_id] = lambda: reply(response)

    def _find(self, request: client_pb2.RecoverRequest) -> Replica | client_pb2.Error:
        here = self._directory.node_id
        name = f"topic {request.topic!r} partition {request.partition}"
        for replica in self._multi.replicas.values():
            descriptor = replica.descriptor
            if (descriptor.topic, descriptor.partition) != (request.topic, request.partition):
                continue
            if self._directory.catalogue.has_ended(replica.group_id):
                continue  # of a forgotten topic of this name; it goes at the next start
            leader = self._directory.leader_of(replica.group_id)
            if leader is not None or replica.raft.leader_id:
                led_by = leader.node_id if leader is not None else replica.raft.leader_id
                return make_error(
                    client_pb2.INVALID_REQUEST,
                    f"{name} is led by node {led_by}: there is nothing to recover",
                    hint="quorumlog doctor says what heals by itself",
                )
            if replica.group_id == CLUSTER_GROUP_ID and self._directory.catalogue.founding is None:
                break
            if replica.group_id == CLUSTER_GROUP_ID and self._lacks_this_node(replica):
                return make_error(
                    client_pb2.INVALID_REQUEST,
                    f"what node {here} has of {name} ends before its own admission, or after its removal: it would be "
                    "no member of the cluster that it leads",
                    hint="name another node with --from; quorumlog cluster status says what each one has",
                )
            return replica
        return make_error(
            client_pb2.INVALID_REQUEST,
            f"node {here} has nothing of {name}",
            hint="name a node that has one with --from; quorumlog cluster status says which have",
        )

    def _lacks_this_node(self, cluster: Replica) -> bool:
        """Whether this node would be no member of the recovered cluster."""
        me = self._identity
        return self._final_catalogue(cluster).refuse_stranger(me.node_id, me.incarnation) is not None

    def _final_catalogue(self, cluster: Replica) -> Catalogue:
        """The one that comes of all that can still be applied, the leap of an earlier recovery perhaps among it."""
        catalogue = Catalogue()
        catalogue.restore(self._directory.catalogue.snapshot())
        with suppress(UnknownCommand):  # the replica would stop there as well
            for index in map(LogIndex, range(cluster.applied + 1, cluster.last_sound_index() + 1)):
                (entry,) = cluster.log.entries(index, index, 0)
                if entry.kind is EntryKind.COMMAND:
                    catalogue.apply(index, catalogue.decode(bytes(payload_of(entry.data))))
        return catalogue

    def tick(self) -> None:
        """Answer for the groups that go on."""
        for group_id, answer in list(self._recovering.items()):
            replica = self._multi.replicas.get(group_id)
            if replica is not None and replica.ready_to_decide:
                del self._recovering[group_id]
                answer()

    def _note(self, replica: Replica, term: Term, first_offset_in_doubt: int) -> tuple[EntryKind, bytes]:
        """The entry by which a group's own log says that it was recovered."""
        if replica.group_id == CLUSTER_GROUP_ID:
            # They go on from its new `term`. That grows with the clock, so they are not those of an earlier recovery
            # either, of which this one may not know.
            catalogue = self._final_catalogue(replica)
            next_id = min(catalogue.next_group_id, catalogue.next_producer_id)
            skip = internal_pb2.SkipIds(
                count=max(IDS_SKIPPED_MIN, term - next_id),
                catalogue_versions=max(IDS_SKIPPED_MIN, term - catalogue.catalogue_version),
                doubt_placements=True,
            )
            return EntryKind.COMMAND, internal_pb2.ClusterCommand(skip_ids=skip).SerializeToString()
        recovered = internal_pb2.Recovered(first_offset_in_doubt=first_offset_in_doubt)
        return EntryKind.CONTROL, internal_pb2.ControlRecord(recovered=recovered).SerializeToString()
