"""Redrives and purges messages: all, those that a search finds, or those that a dry run has counted."""

from typing import Final

from quorumlog.console.accounts import Account
from quorumlog.console.arguments import OFFSET_MAX, Arguments, Json, whole_number
from quorumlog.console.errors import invalid, not_found
from quorumlog.console.handlers.operating import guard_of, preview_json, unknown_json
from quorumlog.console.queue_walk import QueueWalk
from quorumlog.console.viewing import View
from quorumlog.core.filters import PARTS
from quorumlog.tools.operations import queue_messages as operations
from quorumlog.tools.operations.queue_messages import Choice
from quorumlog.tools.operations.queue_steps import Steps, Taken

_SEARCH: Final = (*PARTS, "error", "error_text")
_SELECTING: Final = (*_SEARCH, "died_in", "selection")
PARAMETERS: Final = " ".join(("vhost", *_SELECTING, "dry_run", "cursor"))


async def redrive(account: Account, arguments: Arguments, name: str) -> Json:
    """Move a queue's dead letters back into it, or copy them `to` a topic. With `died_in`, `name` holds them."""
    guard = guard_of(arguments)
    walk = _walk(account, arguments)
    result = await operations.redrive_queue(
        account.client,
        guard,
        name,
        arguments.vhost(),
        Choice() if walk is None else _steps(arguments, walk),
        to=arguments.text("to", "") or None,
        limit=arguments.number("limit", 1),
    )
    return {"redriven": result.value.count} | _taken_json(result.value, walk) | preview_json(guard, result)


async def purge(account: Account, arguments: Arguments, name: str) -> Json:
    """Drop the messages that are ready; with `retrying` also those that wait for a retry."""
    guard = guard_of(arguments)
    choice: Choice | Steps
    if arguments.given.keys() & {"partition", "offset"}:
        if _selects(arguments):
            raise invalid("give either an offset, or a filter or selection")
        walk = None
        choice = Choice(offsets=[await _place(account, arguments, name)])
    else:
        walk = _walk(account, arguments)
        choice = Choice() if walk is None else _steps(arguments, walk)
    retrying = arguments.flag("retrying")
    result = await operations.purge_queue(account.client, guard, name, arguments.vhost(), choice, retrying=retrying)
    taken = result.value.taken
    if result.value.is_work_queue:
        details = _taken_json(taken, walk)
    else:
        details = {"selection": None, "more": False} if guard.dry_run else {}
    if result.value.staying:
        details["warnings"] = [result.value.staying]
    if result.unknown:
        details["unknown"] = unknown_json(result.unknown)
    return {"purged": taken.count} | details | preview_json(guard, result)


def _walk(account: Account, arguments: Arguments) -> QueueWalk | None:
    """Return the search for a request's messages. None if it changes all, which needs no search."""
    if not (_selects(arguments) or arguments.flag("dry_run")):
        return None
    view = View(account, arguments)
    view.filter.refuse_empty()
    return QueueWalk(account, view, arguments, counting=True)


def _steps(arguments: Arguments, walk: QueueWalk) -> Steps:
    return Steps(
        walk,
        selects=_selects(arguments),
        counted=arguments.text("selection", ""),
        is_one_step=arguments.has("cursor"),
        died_in=arguments.text("died_in", ""),
    )


def _selects(arguments: Arguments) -> bool:
    """Whether the request is for some messages only. An unset variable in a script must not select all."""
    given = [name for name in _SELECTING if name in arguments.given]
    for name in given:
        texts = arguments.texts(name)
        if not texts or not all(text if name == "key" else text.strip() for text in texts):
            raise invalid(f"{name} is empty", "give it a value; to act on all messages, leave it out")
    if "selection" in given and (arguments.flag("dry_run") or set(given) & set(_SEARCH)):
        raise invalid("a selection takes no filter and no dry_run", "they belong in the request that counts")
    if "cursor" in arguments.given and not arguments.flag("dry_run"):
        raise invalid("cursor needs dry_run")
    return bool(given)


def _taken_json(taken: Taken, walk: QueueWalk | None = None) -> Json:
    """Return the keys beside the count."""
    notice = {"notice": taken.notice} if taken.notice else {}
    if walk is None:
        return notice
    if taken.selection is None:
        return walk.view.unreadable_json() | notice
    return {"selection": str(taken.selection)} | walk.progress() | {"more": taken.more, "staying": taken.staying}


async def retry_dead_letter(account: Account, arguments: Arguments, name: str) -> Json:
    """Move one dead letter out of the queue that holds it."""
    partition, offset = await _place(account, arguments, name)
    to = arguments.text("to", "") or None
    result = await operations.retry_dead_letter(
        account.client, guard_of(arguments), name, arguments.vhost(), partition=partition, offset=offset, to=to
    )
    _require_found(result.value, offset)
    return {"retried": True}


async def delete_dead_letter(account: Account, arguments: Arguments, name: str) -> Json:
    """Drop one dead letter from the queue that holds it."""
    partition, offset = await _place(account, arguments, name)
    guard = guard_of(arguments)
    result = await operations.delete_dead_letter(
        account.client, guard, name, arguments.vhost(), partition=partition, offset=offset
    )
    _require_found(result.value, offset)
    return {"deleted": not guard.dry_run} | _taken_json(result.value) | preview_json(guard, result)


async def _place(account: Account, arguments: Arguments, name: str) -> tuple[int, int]:
    """Return the partition and offset of one message. `queue_id` says in which queue of that name it was listed."""
    if arguments.has("queue_id"):
        queue_id = arguments.text("queue_id")
        await operations.require_same_queue(account.client, guard_of(arguments), name, arguments.vhost(), queue_id)
    return arguments.number("partition") or 0, whole_number("offset", arguments.given.get("offset"), 0, OFFSET_MAX)


def _require_found(taken: Taken, offset: int) -> None:
    if not taken.count:
        raise not_found(f"there is no dead letter at offset {offset}", "it may have been retried or deleted already")
