"""Asks the coordinators of all consumer groups where their groups are, unless the local copy proves current."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader_rpc import LeaderRpc
from quorumlog.node.broker.readers.current_replicas import CurrentReplicas
from quorumlog.node.groups.readers import find_readers
from quorumlog.node.groups.state import GroupsState
from quorumlog.node.metadata.topics import GROUPS_TOPIC
from quorumlog.node.replica.machine import CommandMachine
from quorumlog.node.replica.replica import Replica
from quorumlog.node.util.tasks import gather
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import ReadersAnswer, ReadersQuery

CALL_SECONDS: Final = 2.0
RESEND_SECONDS: Final = (0.5, 1.0)
UNSEEN_SECONDS: Final = 30.0
"""How often a partition of `__groups` is taken to change, if it has no replica on this node."""


class CommitCalls:
    """Sends queries about groups' positions, and answers them as a coordinator."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self._catalogue = context.catalogue
        self._current = CurrentReplicas(context)
        self._rpc = LeaderRpc(
            context,
            ("readers_query", ReadersQuery),
            ("readers_answer", ReadersAnswer),
            self._serve,
            resend_seconds=RESEND_SECONDS,
        )

    def version(self) -> tuple[int, ...]:
        """A value that changes soon after any group does. It costs no message, and wakes no Raft group."""
        unseen = -1 - int(self._context.clock.now() / UNSEEN_SECONDS)
        replicas = map(self._current.local, self._raft_groups())
        return self._catalogue.feature_level, *(unseen if one is None else one.applied for one in replicas)

    def ask(self, query: ReadersQuery, done: Callable[[Sequence[ReadersAnswer]], None]) -> None:
        """Call `done` with one answer for each partition of `__groups`. Some may be errors."""
        self._current.find(self._raft_groups(), partial(self._ask_the_rest, query, done))

    def _ask_the_rest(
        self, query: ReadersQuery, done: Callable[[Sequence[ReadersAnswer]], None], current: dict[int, Replica]
    ) -> None:
        known = [find_readers(groups_of(replica), query) for replica in current.values()]
        starts = []
        for group_id in [one for one in self._raft_groups() if one not in current]:
            addressed = ReadersQuery(raft_group_id=group_id)
            addressed.MergeFrom(query)
            starts.append(partial(self._rpc.start, group_id, addressed, CALL_SECONDS))
        gather(starts).start(lambda answers: done([*known, *answers]))

    def _raft_groups(self) -> list[int]:
        return [partition.group_id for partition in self._catalogue.topics[GROUPS_TOPIC].partitions]

    def _serve(self, query: ReadersQuery, reply: Callable[[ReadersAnswer], None]) -> None:
        leader = self._context.leaders.serving.get(query.raft_group_id)
        if leader is None:
            reply(ReadersAnswer(error=make_error(pb.NOT_COORDINATOR, "a coordinator of groups has moved")))
            return

        def answer(leads: bool) -> None:
            if leads:
                reply(find_readers(groups_of(leader.replica), query))
            else:
                reply(ReadersAnswer(error=leader.not_leader()))

        leader.confirm(answer)


def groups_of(replica: Replica) -> GroupsState:
    """The state of a replica of `__groups`."""
    assert isinstance(replica.machine, CommandMachine)
    assert isinstance(replica.machine.state_machine, GroupsState)
    return replica.machine.state_machine
