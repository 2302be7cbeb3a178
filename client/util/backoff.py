"""How long to wait before trying again."""

import random

BASE_SECONDS = 0.02
CAP_SECONDS = 1.0


def full_jitter(failures: int, rng: random.Random, *, base: float = BASE_SECONDS, cap: float = CAP_SECONDS) -> float:
    """Return seconds to wait after `failures` (at least 1) failures in a row.

    "Full jitter": uniform between 0 and an exponential bound, so that clients which failed together do not come back
    together (M. Brooker, "Exponential Backoff And Jitter", AWS Architecture Blog, 2015).
    """
    assert failures >= 1
    bound = min(cap, base * 2.0 ** min(failures - 1, 30))
    return rng.uniform(0.0, bound)


def until_elected(waited: float, rng: random.Random) -> float:
    """Return seconds to wait before asking again who leads, when that has gone on for `waited` seconds.

    Most elections are over in a few hundredths of a second, some take seconds. So the wait is up to a quarter of what
    it has taken so far: a leader is found soon after it is there, and a long wait costs few questions more.
    """
    return rng.uniform(0.0, min(CAP_SECONDS, max(BASE_SECONDS, waited / 4)))
