"""Polling for a condition that nothing announces. Earlier releases import this too, so it uses no quorumlog."""

import asyncio
import time

WAIT = 30.0


def until(condition, what="the condition", pause=0.02, *, seconds=WAIT):
    """Call `condition` until its result is true, and return that."""
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"not within {seconds:g} s: {what}"
        time.sleep(pause)
    return result


async def until_async(condition, pause=0.001, *, seconds=WAIT):
    """Uses the event loop's clock, which may be virtual."""
    async with asyncio.timeout(seconds):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(pause)
