"""Holds refusals during a leadership transfer, so that they can name the new leader.

A producer that is refused at once would look up the leader, find this node again, and back off for much longer than the
transfer takes.
"""

from collections.abc import Callable
from typing import Final, override

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.node.replica.replica import Replica
from quorumlog.raft import NO_NODE, Role

HOLD_SECONDS: Final = 0.25
"""The longest hold, plus up to one tick. It is shorter than clients' silence timeout, and than a stopping node
serves.
"""


class Redirects(Service):
    """Only delays responses: a refused batch stays refused, even if the transfer fails."""

    def __init__(self, context: BrokerContext) -> None:
        self._clock = context.clock
        self._bind = context.containment.bind
        self._held: dict[Replica, tuple[float, list[Callable[[], None]]]] = {}
        """By replica: the deadline, and the held refusals in arrival order."""

    def after_hand_over(self, replica: Replica | None, refuse: Callable[[], None]) -> None:
        """Call `refuse` now, or after the Raft group's leadership transfer if one is in progress."""
        if replica is None or not _changes_hands(replica):
            refuse()
        else:
            _, refusals = self._held.setdefault(replica, (self._clock.now() + HOLD_SECONDS, []))
            refusals.append(self._bind(refuse))

    @override
    def flush(self) -> None:
        """Send the refusals whose transfer has ended or whose deadline has passed. Call it after any change."""
        if not self._held:
            return
        for replica, (until, refusals) in list(self._held.items()):
            if not _changes_hands(replica) or self._clock.now() >= until:
                del self._held[replica]
                for refuse in refusals:
                    refuse()


def _changes_hands(replica: Replica) -> bool:
    """Whether this replica is transferring leadership, or has voted for another and not yet heard that it leads."""
    raft = replica.raft
    has_voted = raft.leader_id == NO_NODE and raft.role is Role.FOLLOWER and raft.vote not in (NO_NODE, replica.node_id)
    return replica.stopped is None and (raft.transferring_to is not None or has_voted)
