"""The finding about transactions that hold readers back."""

from collections.abc import Iterable, Iterator
from typing import Final

from quorumlog.common.findings import finding
from quorumlog.node.replica.machine import CommandMachine
from quorumlog.node.replica.replica import Replica
from quorumlog.node.transactions.state import TransactionsState
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import TransactionState

OLD_SECONDS: Final = 30
SHOWN_MAX: Final = 5


def transaction_findings(replicas: Iterable[Replica], now_ms: int) -> Iterator[pb.Finding]:
    """One finding for each of the oldest transactions that are coordinated here."""
    machines = (one.machine.state_machine for one in replicas if isinstance(one.machine, CommandMachine))
    states = [state for machine in machines if isinstance(machine, TransactionsState) for state in machine.unfinished()]
    for state in sorted(states, key=lambda state: state.started_ms)[:SHOWN_MAX]:
        is_open = state.phase == TransactionState.OPEN
        seconds = (now_ms - (state.started_ms if is_open else state.updated_ms)) // 1000
        if seconds >= OLD_SECONDS:
            phase = TransactionState.Phase.Name(state.phase).lower()
            yield finding(
                pb.WARNING,
                "TRANSACTION_UNFINISHED",
                f"transaction {state.transactional_id!r}",
                f"it has been {phase} for {seconds} s, and read_committed consumers of its partitions wait",
                f"wait for its timeout of {state.timeout_ms / 1000:g} s, or run quorumlog transaction abort ID"
                if is_open
                else "one of its partitions or groups needs a leader: see quorumlog transaction list",
            )
