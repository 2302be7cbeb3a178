"""Findings about half messages that nobody resolves, and schedules that cannot run."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from quorumlog.common.findings import finding
from quorumlog.node.metadata.permissions import refusal, topic_need
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.replica.replica import Replica
from quorumlog.node.scheduling.owners import is_suspended, owner_of
from quorumlog.node.security.principals import deleted_user
from quorumlog.proto import client_pb2 as pb

OVERDUE_MS: Final = 60_000
"""A half message is overdue this long after its first check-back was due."""
CHECKERS_SHOWN: Final = 5


def overdue_half_messages(replica: Replica, now_ms: int) -> dict[str, list[int]]:
    """The ages of overdue half messages in milliseconds, by checker."""
    assert replica.partition is not None
    ages: defaultdict[str, list[int]] = defaultdict(list)
    for half in replica.partition.timers.halves.values():
        if now_ms - half.prepared_ms >= half.check_after_ms + OVERDUE_MS:
            ages[half.checker].append(now_ms - half.prepared_ms)
    return ages


def half_message_findings(replicas: Iterable[Replica], now_ms: int) -> Iterator[pb.Finding]:
    """One finding for each checker of each partition that is led here."""
    for replica in replicas:
        for checker, ages_ms in sorted(overdue_half_messages(replica, now_ms).items())[:CHECKERS_SHOWN]:
            yield finding(
                pb.WARNING,
                "HALF_MESSAGES_OVERDUE",
                f"{replica.descriptor.topic}[{replica.descriptor.partition}]",
                f"unresolved half messages for checker {checker!r}: {len(ages_ms)}, "
                f"the oldest prepared {max(ages_ms) // 1000} s ago",
                f"run client.checker({checker!r}, function), and have the function return True or False",
            )


def schedule_findings(catalogue: CatalogueState, replicas: Iterable[Replica]) -> Iterator[pb.Finding]:
    """One finding for each user whose schedules in a led partition are suspended by a revocation or deletion."""
    for replica in replicas:
        assert replica.partition is not None
        topic = replica.descriptor.topic
        names = defaultdict[str, list[str]](list)
        for schedule in replica.partition.timers.schedules.values():
            if is_suspended(catalogue, topic, schedule):
                names[owner_of(catalogue, schedule)].append(schedule.name)
        for owner, suspended in sorted(names.items()):
            why = refusal(catalogue, owner, [topic_need(catalogue, "write", topic)])
            reason = catalogue.security.with_display_name(why.message, owner)
            fix = "delete them, or put them again as another user"
            yield finding(
                pb.WARNING,
                "SCHEDULES_SUSPENDED",
                f"{topic}[{replica.descriptor.partition}]",
                f"suspended schedules: {len(suspended)}, such as {min(suspended)!r}, because {reason}",
                fix if deleted_user(owner) else f"{fix}; or {why.hint}",
            )
