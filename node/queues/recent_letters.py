"""Counts the dead letters of the last hour, so that new ones stand out from those that are kept."""

from __future__ import annotations

from collections import Counter
from typing import Final

MINUTES: Final = 60


class RecentLetters:
    """Of one partition of a queue, in its leader's memory."""

    def __init__(self) -> None:
        self._by_minute: dict[int, Counter[str]] = {}

    def add(self, reason: str, now: float) -> None:
        if (minute := int(now // 60)) not in self._by_minute:
            self._by_minute = self._recent(now) | {minute: Counter()}
        self._by_minute[minute][reason] += 1

    def by_reason(self, now: float) -> Counter[str]:
        return sum(self._recent(now).values(), Counter())

    def _recent(self, now: float) -> dict[int, Counter[str]]:
        return {minute: counts for minute, counts in self._by_minute.items() if minute > now // 60 - MINUTES}
