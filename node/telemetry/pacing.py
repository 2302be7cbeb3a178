"""Walks over thousands of things on the loop that hold nothing up."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from typing import Final, TypeVar

T = TypeVar("T")

ITEMS_PER_TURN: Final = 128


async def paced(items: Iterable[T]) -> AsyncIterator[T]:
    """The items as they are now, with turns of the loop between them: one may be gone by the time it is reached."""
    for position, item in enumerate(list(items), 1):
        yield item
        if position % ITEMS_PER_TURN == 0:
            await asyncio.sleep(0)
