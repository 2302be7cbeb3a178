"""Exponential backoff, without a clock: the caller waits."""


def doubled(pause: float, longest: float) -> float:
    """Return the pause that follows `pause` after one more failure."""
    return min(2 * pause, longest)
