"""Picks about so many events a second, evenly by their number.

Not evenly in time: batches are acknowledged in bursts, and the first of each burst has waited longest.
"""


class Thinning:
    """Goes by the rate of the second before, so all are picked in the first one, and while there are few."""

    def __init__(self, per_second: float, now: float) -> None:
        self._per_second = per_second
        self._since = now
        self._events = 0
        self._share = 1.0
        self._due = 0.0

    def picks(self, now: float) -> bool:
        """Count an event at `now` (monotonic seconds), and return whether it is one of them."""
        self._events += 1
        if now - self._since >= 1.0:
            self._share = min(1.0, self._per_second * (now - self._since) / self._events)
            self._since, self._events = now, 0
        picked, self._due = divmod(self._due + self._share, 1.0)
        return picked > 0
