"""How long a failed message waits for its retries."""

from typing import Final

JITTER: Final = 0.25
"""A backoff is longer by up to this share."""
_DOUBLINGS_MAX: Final = 64


def backoff_ms(first_ms: int, longest_ms: int, failures: int, chance: float) -> int:
    """Return the wait of a message that had failed `failures` times before. `chance` is from 0 to 1."""
    return min(round((first_ms << min(failures, _DOUBLINGS_MAX)) * (1 + JITTER * chance)), longest_ms)


def retry_seconds(max_attempts: int, backoff: tuple[float, float]) -> float:
    """Return about how long the waits between the first attempt and the last take together."""
    first_ms, longest_ms = (round(bound * 1000) for bound in backoff)
    waits = [backoff_ms(first_ms, longest_ms, failures, 0.5) for failures in range(_DOUBLINGS_MAX)]
    return (sum(waits[: max_attempts - 1]) + max(0, max_attempts - 1 - len(waits)) * waits[-1]) / 1000
