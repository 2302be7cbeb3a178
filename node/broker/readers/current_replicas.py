"""Finds the local replicas that have applied all that their Raft groups have committed, without waking those groups.

A read-index check costs a round of Raft messages for each group. But a committed entry is in the log of some voter. So
if every voter's log ends where the local replica has applied, nothing else can have been committed. One message to each
peer shows that for all groups.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader_rpc import LeaderRpc
from quorumlog.node.replica.replica import Replica
from quorumlog.node.util.tasks import gather
from quorumlog.proto.internal_pb2 import LogEnds, LogEndsQuery

CALL_SECONDS: Final = 0.25
"""Short, because the caller then asks the leaders instead."""


class CurrentReplicas:
    """Asks the peers where their logs end, and answers them."""

    def __init__(self, context: BrokerContext) -> None:
        self._multi = context.multi
        self._router = context.router
        self._rpc = LeaderRpc(
            context,
            ("log_ends_query", LogEndsQuery),
            ("log_ends", LogEnds),
            self._serve,
            resend_seconds=(CALL_SECONDS,),
        )

    def local(self, group_id: int) -> Replica | None:
        """This node's replica, unless it is stopped or in repair."""
        replica = self._multi.replicas.get(group_id)
        return replica if replica is not None and replica.stopped is None and replica.counting else None

    def find(self, group_ids: Iterable[int], done: Callable[[dict[int, Replica]], None]) -> None:
        """Call `done` with those replicas, by Raft group, that have applied all commits from before this call."""
        candidates = [replica for replica in map(self.local, group_ids) if replica and self._may_be_current(replica)]
        voters = sorted({voter for replica in candidates for voter in replica.raft.configuration.voters})
        query = LogEndsQuery(raft_group_ids=[replica.group_id for replica in candidates])

        def on_answers(answers: Sequence[LogEnds]) -> None:
            by_voter: dict[int, LogEnds] = dict(zip(voters, answers, strict=True))
            done({one.group_id: one for one in candidates if self._is_current(one, by_voter)})

        gather(partial(self._rpc.start_at, voter, query, CALL_SECONDS) for voter in voters).start(on_answers)

    def _may_be_current(self, replica: Replica) -> bool:
        configuration = replica.raft.configuration
        if configuration.joint or replica.node_id not in configuration.voters:
            return False
        return replica.applied == replica.raft.last_index and all(map(self._router.is_alive, configuration.voters))

    def _is_current(self, replica: Replica, by_voter: dict[int, LogEnds]) -> bool:
        if self.local(replica.group_id) is not replica or not self._may_be_current(replica):
            return False
        applied = LogEnds.End(term=replica.raft.term, last_index=replica.applied)
        voters = replica.raft.configuration.voters
        return all(voter in by_voter and by_voter[voter].ends.get(replica.group_id) == applied for voter in voters)

    def _serve(self, query: LogEndsQuery, reply: Callable[[LogEnds], None]) -> None:
        replicas = filter(None, map(self.local, query.raft_group_ids))
        ends = {one.group_id: LogEnds.End(term=one.raft.term, last_index=one.raft.last_index) for one in replicas}
        reply(LogEnds(ends=ends))
