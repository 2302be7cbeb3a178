"""A node's share of a listing that a client puts together from all nodes, without checking that it is complete."""

from __future__ import annotations

from collections.abc import Callable, Container
from functools import partial
from math import inf
from typing import Final, TypeVar

from quorumlog.node.broker.admin.follower_reads import FollowerReads
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.service import Service
from quorumlog.node.replica.machine import CommandMachine

HANDED_OVER_SECONDS: Final = 2.0
"""How long a partition stays listed after a leadership transfer: the client may have asked the new leader first."""
WAIT_SECONDS: Final = 2.0
POLL_SECONDS: Final = 0.05

StateT = TypeVar("StateT")


class Listings(Service):
    """Lists this node's consumer groups (`__groups`) and transactions (`__transactions`)."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self._follower_reads = FollowerReads(context)
        self._resigned_at: dict[int, float] = {}

    def on_resigned(self, leader: LeaderTerm) -> None:
        """Record when this node stopped leading the partition."""
        if leader.replica.partition is None:
            self._resigned_at[leader.replica.group_id] = self._context.clock.now()

    def collect(
        self,
        topic: str,
        kind: type[StateT],
        asked: Callable[[], Container[int]],
        reply: Callable[[list[StateT] | None], None],
    ) -> None:
        """Reply with the states of the partitions led here, or None if a partition may be in no node's share.

        `asked` gives the nodes that the client can ask. A partition that was just handed over is included, so it may
        be listed twice. An error would not do: Java's client then asks only this node again.
        """
        context, began = self._context, self._context.clock.now()
        found = context.catalogue.topic(topic)
        group_ids = [one.group_id for one in found.partitions] if found else []

        async def answer(led: set[int], handed_over: list[int]) -> list[StateT] | None:
            # Otherwise this node could list a group that the next leader has deleted.
            for group_id in handed_over:
                await self._follower_reads.catch_up(group_id, began + WAIT_SECONDS)
            return self._states([*led, *handed_over], kind)

        def on_confirmed(led: set[int]) -> None:
            others, nodes, now = [one for one in group_ids if one not in led], asked(), context.clock.now()
            handed_over = [one for one in others if self._resigned_at.get(one, -inf) > began - HANDED_OVER_SECONDS]
            leaders = {context.router.live_leader(one)[0] for one in others if one not in handed_over}
            if context.node_id not in leaders and all(one in nodes for one in leaders):
                context.tasks.answer(lambda error: None, answer(led, handed_over), reply)
            elif now < began + WAIT_SECONDS:
                context.timers.at(now + POLL_SECONDS, partial(self._confirm, group_ids, on_confirmed))
            else:
                reply(None)

        self._confirm(group_ids, on_confirmed)

    def _confirm(self, group_ids: list[int], done: Callable[[set[int]], None]) -> None:
        serving = self._context.leaders.serving
        leaders, answers = [serving[one] for one in group_ids if one in serving], dict[int, bool]()

        def collect(group_id: int, leads: bool) -> None:
            answers[group_id] = leads
            if len(answers) == len(leaders):
                done({one for one, confirmed in answers.items() if confirmed})

        for leader in leaders:
            leader.confirm(partial(collect, leader.replica.group_id))
        if not leaders:
            done(set())

    def _states(self, group_ids: list[int], kind: type[StateT]) -> list[StateT] | None:
        states: list[StateT] = []
        for replica in map(self._context.multi.replicas.get, group_ids):
            if replica is None:
                return None
            assert isinstance(replica.machine, CommandMachine)
            assert isinstance(replica.machine.state_machine, kind)
            states.append(replica.machine.state_machine)
        return states
