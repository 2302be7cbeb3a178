"""Leadership transfers that an operator requests. Each is answered when the new leader is known."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import override

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.leader_rpc import LeaderRpc
from quorumlog.node.broker.core.peers.routing import Found
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.leadership.key_indexes import KeyIndexes
from quorumlog.node.replica.replica import Replica
from quorumlog.node.timers import Timer
from quorumlog.proto import client_pb2
from quorumlog.proto.errors import make_error
from quorumlog.raft import NodeId

Reply = Callable[[client_pb2.TransferLeadershipResponse], None]


@dataclass(slots=True)
class _Transfer:
    found: Found
    replica: Replica
    target: int
    reply: Reply
    last_index: int
    """The leader's last index when the transfer began."""
    timer: Timer | None = None
    late: bool = False


class Transfers(Service):
    """Transfers the leadership of partitions to other replicas."""

    def __init__(self, context: BrokerContext, key_indexes: KeyIndexes) -> None:
        self._key_indexes = key_indexes
        self._router = context.router
        self._leaders = context.leaders
        self._liveness = context.liveness
        self._clock = context.clock
        self._timers = context.timers
        self._ticker = context.ticker
        # Raft abandons a transfer after two election timeouts, and the target may need a third for its election.
        self._timeout_seconds = 3 * context.config.election_ticks * context.config.tick_seconds
        self._under_way: list[_Transfer] = []
        self._missed: dict[tuple[int, int, int], int] = {}
        """For each failed transfer, by (Raft group, term, target node): the log index that the target had to reach."""
        self.rpc = LeaderRpc(
            context,
            ("transfer", client_pb2.TransferLeadershipRequest),
            ("transferred", client_pb2.TransferLeadershipResponse),
            self.transfer,
            resend_seconds=(self._timeout_seconds,),
        )
        """Runs `transfer` on the leader's node."""

    @override
    def on_resigned(self, leader: LeaderTerm) -> None:
        """Forget the failed transfers of a Raft group that this node no longer leads."""
        self._missed = {key: index for key, index in self._missed.items() if key[0] != leader.replica.group_id}

    def transfer(self, request: client_pb2.TransferLeadershipRequest, reply: Reply) -> None:
        """Transfer a partition's leadership to `request.to_node_id`.

        `reply` gets no error once the target is known to lead. On a timeout it gets a retriable error that names the
        leader.
        """
        found = self._router.find(b"", request.topic, request.partition)
        error = found if isinstance(found, client_pb2.Error) else self._refuse(found, request.to_node_id)
        if error is not None:
            reply(client_pb2.TransferLeadershipResponse(error=error))
            return
        assert isinstance(found, Found)
        replica = found.replica
        assert replica is not None
        if request.validate_only or request.to_node_id == replica.node_id:
            reply(client_pb2.TransferLeadershipResponse())
            return
        self._leaders.transfer(replica, request.to_node_id)
        transfer = _Transfer(found, replica, request.to_node_id, reply, replica.raft.last_index)
        due = self._clock.now() + self._timeout_seconds * self._ticker.stretch()
        transfer.timer = self._timers.at(due, lambda: self._on_late(transfer))
        self._under_way.append(transfer)

    def _refuse(self, found: Found, target: int) -> client_pb2.Error | None:
        replica = found.replica
        if replica is None or not replica.leads:
            return self._router.not_leader(found)
        if target not in replica.voters and target in found.partition.replicas:
            return self._leads_on(found, target, "its replica is still catching up")
        if target not in replica.voters:
            return make_error(
                client_pb2.INVALID_REQUEST,
                f"node {target} has no replica of {_name(found)}",
                hint=f"choose one of the nodes {', '.join(map(str, replica.voters))}",
            )
        # Refuse a target that cannot take over: the partition would reject writes until the transfer times out.
        progress = replica.raft.progress(NodeId(target))
        if progress is not None and not self._liveness.is_alive(target):
            return self._leads_on(found, target, f"it is unreachable from node {replica.node_id}")
        if progress is not None and self._liveness.is_stopping(target):
            return self._leads_on(found, target, "it is stopping")
        if progress is not None and not progress.counting:
            return self._leads_on(found, target, "its replica is in repair")
        if progress is not None and self._key_indexes.would_stall(replica, target):
            return self._leads_on(found, target, "it is still indexing the keys for lookups")
        # Clients retry a failed transfer, and each attempt blocks writes. So refuse the target until it has the entries
        # that the leader had when the failed attempt began. Do not refuse it merely for lagging: under load a healthy
        # follower usually lags.
        missed = self._missed.get((replica.group_id, replica.raft.term, target), 0)
        if progress is not None and progress.match_index < missed:
            return self._leads_on(found, target, "it has not caught up since the last attempt")
        return None

    def _on_late(self, transfer: _Transfer) -> None:
        transfer.late = True
        self.flush()

    @override
    def flush(self) -> None:
        """Answer the transfers that have succeeded or failed. Called whenever leadership may have changed."""
        if not self._under_way:
            return
        under_way, self._under_way = self._under_way, []
        for transfer in under_way:
            outcome = self._outcome(transfer)
            if outcome is None:
                self._under_way.append(transfer)
                continue
            if transfer.timer is not None:
                transfer.timer.cancel()
            transfer.reply(outcome)

    def _outcome(self, transfer: _Transfer) -> client_pb2.TransferLeadershipResponse | None:
        """The response to a transfer, or None while it is undecided."""
        found = transfer.found
        raft = transfer.replica.raft
        error: client_pb2.Error | None = None
        if transfer.replica.stopped is not None:
            # The replica may have stopped because its topic was deleted, so look the topic up again.
            again = self._router.find(found.topic.topic_id, found.topic.name, found.partition.partition)
            error = again if isinstance(again, client_pb2.Error) else self._router.not_leader(found)
        elif raft.leader_id != transfer.target:
            if raft.is_leader and raft.transferring_to == transfer.target and not transfer.late:
                return None
            if raft.is_leader:
                self._missed[transfer.replica.group_id, raft.term, transfer.target] = transfer.last_index
                error = self._leads_on(found, transfer.target, "it did not take over within an election timeout")
            elif not raft.leader_id and not transfer.late:
                return None
            else:
                error = self._router.not_leader(found)
        return client_pb2.TransferLeadershipResponse(error=error)

    def _leads_on(self, found: Found, target: int, reason: str) -> client_pb2.Error:
        here = self._router.node_id
        return make_error(
            client_pb2.NOT_YET_AVAILABLE,
            f"cannot make node {target} the leader of {_name(found)}: {reason}; node {here} is still the leader",
            hint=f"try again; quorumlog doctor says whether node {target} is up",
            leader=self._router.leader_of(found.partition.group_id),
        )


def _name(found: Found) -> str:
    return f"topic {found.topic.name!r} partition {found.partition.partition}"
