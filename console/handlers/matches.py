"""Acts on all that match a search, or with a `selection` only on those that its dry run has shown."""

import asyncio
from collections.abc import Awaitable, Callable
from hashlib import blake2b
from typing import Final

from quorumlog.console.arguments import Arguments, Json
from quorumlog.tools.forms.text import counted

SHOWN_MAX: Final = 2000
CONCURRENT_CALLS: Final = 16

Find = Callable[[int], Awaitable[dict[str, Json]]]
"""Returns up to so many matches: the row that a preview shows of each, by its fingerprint."""
Act = Callable[[Json | None, bool], Awaitable[int]]
"""Acts on one row if it still matches, or with None on all matches, and counts them. Its flag asks for a dry run."""


def fingerprint(*identity: object) -> str:
    """Return a short text that stands for a match. Names may be too long to send back."""
    return blake2b(ascii(identity).encode(), digest_size=12).hexdigest()


async def act_on_matches(arguments: Arguments, verb: str, noun: str, find: Find, act: Act) -> Json:
    """Return the result, which has the count under the key `verb`."""
    if arguments.flag("dry_run"):
        shown = await find(SHOWN_MAX)
        total = await act(None, True) if len(shown) == SHOWN_MAX else len(shown)
        effects = [f"These are the first of {total:,}. Repeat this for the others."] if total > len(shown) else []
        preview = {"changes": [*shown.values()], "effects": effects, "confirmed": {"selection": [*shown]}}
        return {verb: total, "summary": counted(len(shown), noun), **preview}
    if "selection" not in arguments.given:
        done = await act(None, False)
        return {verb: done, "summary": counted(done, noun)}
    selection = set(arguments.texts("selection"))
    # Newer matches may sort before those that were shown.
    rows = [row for key, row in (await find(2 * SHOWN_MAX)).items() if key in selection]
    done = 0
    for first in range(0, len(rows), CONCURRENT_CALLS):
        done += sum(await asyncio.gather(*(act(row, False) for row in rows[first : first + CONCURRENT_CALLS])))
    left = len(selection) - done
    warnings = {"warnings": [f"Changed or gone since the preview, and left alone: {left:,}"]} if left else {}
    return {verb: done, "summary": counted(done, noun), **warnings}
