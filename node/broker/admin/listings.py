"""A node's share of a listing that a client puts together from all nodes, without checking that it is complete."""

from collections.abc import Callable, Container
from math import inf
from typing import Final, override

from quorumlog.node.broker.admin.follower_reads import FollowerReads
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.service import Service
from quorumlog.node.replica.machine import CommandMachine
from quorumlog.node.util.tasks import gather

HANDED_OVER_SECONDS: Final = 2.0
"""How long a partition stays listed after a leadership transfer: the client may have asked the new leader first."""
WAIT_SECONDS: Final = 2.0
POLL_SECONDS: Final = 0.05


class Listings(Service):
    """Lists this node's consumer groups (`__groups`) and transactions (`__transactions`)."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self._follower_reads = FollowerReads(context)
        self._resigned_at: dict[int, float] = {}

    @override
    def on_resigned(self, leader: LeaderTerm) -> None:
        """Record when this node stopped leading the partition."""
        if leader.replica.partition is None:
            self._resigned_at[leader.replica.group_id] = self._context.clock.now()

    async def collect[StateT](
        self, topic: str, kind: type[StateT], asked: Callable[[], Container[int]]
    ) -> list[StateT] | None:
        """Return the states of the partitions led here, or None if a partition may be in no node's share.

        `asked` gives the nodes that the client can ask. A partition that was just handed over is included, so it may
        be listed twice. An error would not do: Java's client then asks only this node again.
        """
        context = self._context
        began = self._context.clock.now()
        found = context.catalogue.topic(topic)
        group_ids = [one.group_id for one in found.partitions] if found else []
        while True:
            serving = [context.leaders.serving[one] for one in group_ids if one in context.leaders.serving]
            confirmed = await gather(leader.confirm for leader in serving)
            led = {leader.replica.group_id for leader, leads in zip(serving, confirmed, strict=True) if leads}
            others = [one for one in group_ids if one not in led]
            nodes = asked()
            handed_over = [one for one in others if self._resigned_at.get(one, -inf) > began - HANDED_OVER_SECONDS]
            leaders = {context.router.live_leader(one)[0] for one in others if one not in handed_over}
            if context.node_id not in leaders and all(one in nodes for one in leaders):
                break
            if context.clock.now() >= began + WAIT_SECONDS:
                return None
            await context.tasks.sleep(POLL_SECONDS)
        for group_id in handed_over:  # otherwise this node could list a group that the next leader has deleted
            await self._follower_reads.catch_up(group_id, began + WAIT_SECONDS)
        return self._states([*led, *handed_over], kind)

    def _states[StateT](self, group_ids: list[int], kind: type[StateT]) -> list[StateT] | None:
        states: list[StateT] = []
        for replica in map(self._context.multi.replicas.get, group_ids):
            if replica is None:
                return None
            assert isinstance(replica.machine, CommandMachine)
            assert isinstance(replica.machine.state_machine, kind)
            states.append(replica.machine.state_machine)
        return states
