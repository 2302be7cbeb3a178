"""Picks about so many events a second, evenly by their number.

Not evenly in time: batches are acknowledged in bursts, and the first of each burst has waited longest.
"""


class Thinning:
    """Goes by the rate of the second before, and picks at most twice as many when that leaps."""

    def __init__(self, per_second: float, now: float) -> None:
        self._per_second = per_second
        self._since = now
        self._events = self._picked = 0
        self._share = 1.0
        self._due = 0.0

    def picks(self, now: float) -> bool:
        """Count an event at `now` (monotonic seconds), and return whether it is one of them."""
        self._events += 1
        if now - self._since >= 1.0:
            self._share = min(1.0, self._per_second * (now - self._since) / self._events)
            self._since, self._events, self._picked = now, 0, 0
        self._due += self._share
        if self._due < 1.0:
            return False
        self._due -= 1.0
        self._picked += 1
        return self._picked <= 2 * self._per_second
