"""Keeps the turns of the loop short. Requests of all streams may be handled in one turn, and until that is over
nobody else is answered, and nothing of a call that has ended is freed."""

from __future__ import annotations

import asyncio
from typing import Final

from quorumlog.node.broker.core.resources.request_memory import Account
from quorumlog.node.clock import Clock

COSTLY_SECONDS: Final = 0.05
FORGIVEN_SECONDS: Final = 5.0


class Throttle:
    """A connection whose requests have taken `COSTLY_SECONDS` of one turn is costly for a while. After such work all
    costly connections pause for as long as it took; the others never do."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self._this_turn: dict[Account, float] = {}
        self._paused_until = 0.0

    def is_paused(self, account: Account) -> bool:
        """Whether its next request has to wait."""
        return self.clock.now() < min(self._paused_until, account.costly_until)

    def on_worked(self, account: Account, began: float) -> None:
        """The loop has worked for it from then until now."""
        if not self._this_turn:
            asyncio.get_running_loop().call_soon(self._this_turn.clear)
        now = self.clock.now()
        seconds = self._this_turn[account] = self._this_turn.get(account, 0.0) + now - began
        if seconds >= COSTLY_SECONDS:
            account.costly_until = now + FORGIVEN_SECONDS
            self._paused_until = max(self._paused_until, now + seconds)
