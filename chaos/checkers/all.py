"""Every checker, keyed by the code under which its anomalies are reported."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from quorumlog.chaos.checkers import (
    accounting,
    compaction,
    groups,
    leadership,
    losses,
    metadata,
    order,
    pipeline,
    queues,
    reads,
    register,
    replicas,
    transactions,
    values,
)
from quorumlog.chaos.checkers.anomaly import Checker

CHECKERS: Final[Mapping[str, Checker]] = {
    "K1": losses.lost_writes,
    "K2": values.duplicates,
    "K3": values.inconsistent_offsets,
    "K4": values.aborted_reads,
    "K5": values.phantoms,
    "K6": order.realtime_order,
    "K7": order.program_order,
    "K8": order.torn_batches,
    "K9": reads.skips,
    "K10": reads.stale_reads,
    "K11": reads.past_bounds,
    "K12": losses.lost_reads,
    "K13": leadership.two_leaders,
    "K14": leadership.early_trims,
    "K15": losses.not_drained,
    "K16": replicas.divergences,
    "K17": replicas.sequence_gaps,
    "K18": replicas.zombies,
    "K19": values.wrong_acknowledgements,
    "K23": values.circles,
    **transactions.CHECKERS,
    "K28": register.group_registers,
    "K29": groups.fenced_commits,
    "K30": groups.double_owners,
    "K31": groups.commit_skips,
    "K32": groups.redeliveries,
    "K33": metadata.decisions,
    "C1": compaction.wrong_reads,
    "C2": compaction.wrong_conditions,
    "Q1": queues.lost_messages,
    "Q2": queues.unwanted_messages,
    "Q3": queues.forgotten_acks,
    "Q4": queues.wrong_leases,
    "Q5": queues.wrong_timers,
    "Q6": queues.wrong_order,
    "M1": accounting.lost_messages,
    "M2": accounting.lost_records,
    "M3": accounting.lost_results,
    "M4": accounting.wrong_messages,
    "M5": accounting.stuck_messages,
    "M6": accounting.excess_copies,
    "M7": accounting.reordered_reads,
    "M8": accounting.skipped_records,
    "P1": pipeline.lost_outputs,
    "P2": pipeline.unwanted_outputs,
}
"""The code K24 is unused. No rule forbids the records of concurrent transactions to interleave."""
