"""Acts on all that match a search, or with a `selection` only on those that a dry run has shown."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final

from quorumlog.errors import InvalidRequest
from quorumlog.tools.operations.action import Guard, Result, check_shown
from quorumlog.tools.operations.previews import Loss

SHOWN_MAX: Final = 2000
CONCURRENT_CALLS: Final = 16

type Find[T] = Callable[[int], Awaitable[dict[str, T]]]
"""Returns up to so many matches, by their fingerprints."""
type Act[T] = Callable[[T | None], Awaitable[int]]
"""Acts on one if it still matches, or with None on all matches, and counts them. In a dry run it only counts."""


@dataclass(frozen=True, slots=True)
class Matches[T]:
    """What was acted on, or would be."""

    count: int
    shown: Mapping[str, T]
    """The first of them, in a dry run that was asked to list them. Their keys make a `selection`."""


def fingerprint(*identity: object) -> str:
    """Return a short text that stands for a match. Names may be too long to send back."""
    return blake2b(ascii(identity).encode(), digest_size=12).hexdigest()


async def act_on_matches[T](
    guard: Guard,
    find: Find[T],
    act: Act[T],
    *,
    listed: bool,
    selection: Sequence[str] | None,
    first: int | None = None,
    loss_of: Callable[[Iterable[T]], Loss] | None = None,
) -> Result[Matches[T]]:
    """With `listed`, a dry run shows the matches. With `selection`, a real run leaves all others alone.

    `loss_of` counts the messages that go with some matches. A confirmation bounds that count for the whole
    selection, even if this call acts on only the `first` so many of it.
    """
    if guard.dry_run and listed:
        shown = await find(SHOWN_MAX)
        preview = None if loss_of is None else check_shown(guard, rows=[loss_of(shown.values())])
        return Result(Matches(await act(None) if len(shown) == SHOWN_MAX else len(shown), shown), preview)
    if selection is None and (guard.confirm is not None or first is not None):
        raise InvalidRequest("confirm and first need the selection of a dry run", hint="add it, or leave them out")
    if guard.dry_run or selection is None:
        return Result(Matches(await act(None), {}))
    found = await find(2 * SHOWN_MAX)  # newer matches may sort before those that were shown
    if loss_of is not None:
        check_shown(guard, rows=[loss_of(found[key] for key in found.keys() & selection)])
    selected = set(selection[:first])
    matches = [match for key, match in found.items() if key in selected]
    done = 0
    for start in range(0, len(matches), CONCURRENT_CALLS):
        done += sum(await asyncio.gather(*map(act, matches[start : start + CONCURRENT_CALLS])))
    left = len(selected) - done
    warnings = [f"Changed or gone since the preview, and left alone: {left:,}"] if left else []
    return Result(Matches(done, {}), warnings=warnings)
