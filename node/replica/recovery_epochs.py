"""An unsafe recovery skips many terms, so a term shows which recovery it follows."""

from __future__ import annotations

from typing import Final

from quorumlog.node.storage.log.raft_log import StoredRaftLog
from quorumlog.raft import (
    NodeId,
    Term,
)

RECOVERED_TERMS: Final = 1 << 20
"""Terms left out, at least, when an operator lets a group go on from one replica. Half of that is more than the voters
left behind can have had elections, and more than that replica can have missed.
"""

RECOVERED_AT_ONCE_MAX: Final = 8
"""Nodes that may be made to go on with one group within one second, and yet in terms that can be told apart."""


def recovered_term(term: Term, node_id: NodeId, wall_ms: int) -> Term:
    """The term in which the group goes on from this replica alone: far above that of an election, and above that of
    an earlier recovery that this replica may not have heard of. The later one is to stand.
    """
    moment = wall_ms // 1000 * RECOVERED_AT_ONCE_MAX + node_id % RECOVERED_AT_ONCE_MAX
    return Term(max(term, moment * RECOVERED_TERMS) + RECOVERED_TERMS)


def is_left_behind(log: StoredRaftLog, term: Term) -> bool:
    """Whether an operator has let the group go on from another replica, and nothing of that is in the log here: no
    number of elections leads from its last entry to `term`.
    """
    if term < RECOVERED_TERMS // 2:
        return False
    last_term = log.term(log.last_index())
    assert last_term is not None, "a log knows the term it ends with"
    return term - last_term >= RECOVERED_TERMS // 2
