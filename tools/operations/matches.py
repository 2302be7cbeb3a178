"""Acts on all that match a search, or with a `selection` only on those that a dry run has shown."""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final

from quorumlog.errors import InvalidRequest, NotAuthorized
from quorumlog.tools.operations.action import Guard, Result, check_shown
from quorumlog.tools.operations.previews import Loss, Preview

SHOWN_MAX: Final = 2000

type Find[T] = Callable[[int | None], Awaitable[dict[str, T]]]
"""Returns up to so many matches, or all, by their fingerprints."""
type Act[T] = Callable[[Sequence[T] | None], Awaitable[int]]
"""Acts on these if they still match, or with None on all matches, and counts them. In a dry run it only counts."""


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
    Without `listed`, the code of a dry run stands for all matches: it is refused if they are not the same.
    """
    if guard.dry_run and listed:
        shown = await find(SHOWN_MAX)
        preview = None if loss_of is None else check_shown(guard, rows=[loss_of(shown.values())])
        return Result(Matches(await act(None) if len(shown) == SHOWN_MAX else len(shown), shown), preview)
    if listed and selection is None and (guard.confirm is not None or first is not None):
        raise InvalidRequest("confirm and first need the selection of a dry run", hint="add it, or leave them out")

    def check_all(found: Mapping[str, T]) -> Preview:
        return check_shown(guard, sorted(found), [] if loss_of is None else [loss_of(found.values())])

    if guard.dry_run:
        count = await act(None)
        with suppress(NotAuthorized):  # one may clear retained messages without reading them
            return Result(Matches(count, {}), check_all(await find(None)) if count else None)
        return Result(Matches(count, {}))
    if selection is not None:
        found = await find(2 * SHOWN_MAX)  # newer matches may sort before those that were shown
        if loss_of is not None:
            check_shown(guard, rows=[loss_of(found[key] for key in found.keys() & selection)])
        selected = set(selection[:first])
    elif guard.confirm is not None:
        found = await find(None)
        check_all(found)
        selected = set(found)
    else:
        return Result(Matches(await act(None), {}))
    done = await act([match for key, match in found.items() if key in selected])
    left = len(selected) - done
    warnings = [f"Changed or gone since the preview, and left alone: {left:,}"] if left else []
    return Result(Matches(done, {}), warnings=warnings)
