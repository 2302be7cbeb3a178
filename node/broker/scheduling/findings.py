"""The finding about half messages that nobody resolves."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from quorumlog.node.replica.replica import Replica
from quorumlog.proto import client_pb2 as pb

OVERDUE_MS: Final = 60_000
"""After the first check-back was due."""
CHECKERS_SHOWN: Final = 5


def overdue_half_messages(replica: Replica, now_ms: int) -> dict[str, list[int]]:
    """Their ages in milliseconds, by checker."""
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
            yield pb.Finding(
                severity=pb.WARNING,
                subject=f"{replica.descriptor.topic}[{replica.descriptor.partition}]",
                message=f"unresolved half messages for checker {checker!r}: {len(ages_ms)}, "
                f"the oldest prepared {max(ages_ms) // 1000} s ago",
                fix=f"run client.checker({checker!r}, function), and have the function return True or False",
            )
