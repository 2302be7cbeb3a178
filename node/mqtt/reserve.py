"""The rule that keeps one user from taking all sessions, retained messages or shared subscriptions."""

from __future__ import annotations

from typing import Final, NamedTuple

USER_SHARE_MAX: Final = 0.9
"""The part of a limit that one user gets while nobody else has any."""
_OWN_PER_FREE_SQUARED: Final = 90
"""USER_SHARE_MAX over the square of what that leaves. A whole number, so that all replicas decide alike."""


class UserShare(NamedTuple):
    """What one user takes of a limit."""

    user: bytes
    """Empty for those without a known login."""
    number: int
    """How many sessions, messages, filters or subscriptions it has."""
    share: float
    """1 would be the whole limit."""


def leaves_reserve(*, total: float, own: float, limit: float) -> bool:
    """Whether a user may hold `own` of `total`.

    The more it has, the more it must leave free: a tenth of the limit with 90% of it, and a hundredth with 0.9%.
    So the user who has most is stopped first, and the others go on into the reserve. Each of them leaves a reserve in
    turn, so it takes dozens of faulty devices with a login each to lock out a new one.
    """
    free = limit - total
    return free >= 0 and own * limit <= _OWN_PER_FREE_SQUARED * free * free
