"""Between a request and an operation of `tools/operations/`: its guard, and the common keys of its result."""

from collections.abc import Sequence
from typing import Any

from quorumlog.console.accounts import TIMEOUT
from quorumlog.console.arguments import Arguments, Json
from quorumlog.tools.operations.action import Guard, Result, Unknown
from quorumlog.tools.operations.previews import for_forms


def guard_of(arguments: Arguments) -> Guard:
    """Read `dry_run` and `confirm`, of which a route may lack either."""
    confirm = arguments.given.get("confirm")
    return Guard(TIMEOUT, dry_run=arguments.flag("dry_run"), confirm=None if confirm is None else str(confirm))


def preview_json(guard: Guard, result: Result[Any]) -> Json:
    """Return the keys that a dry run adds; none for a real run."""
    if not guard.dry_run:
        return {}
    return {"dry_run": True} | (for_forms(result.preview.offer(guard.confirm)) if result.preview else {})


def deletion_json(guard: Guard, result: Result[bool]) -> Json:
    """For an operation whose value says whether it existed. A page asks no question about what is not `found`."""
    if not guard.dry_run:
        return {"deleted": result.value}
    return {"deleted": False, "found": result.value} | preview_json(guard, result)


def with_losses(plan: Json, previewed: Json) -> Json:
    """Join a dry run's own `effects` and `confirmed` with those of its preview."""
    effects = [*previewed["effects"], *plan["effects"]]
    return (
        {"changes": []}
        | plan
        | previewed
        | {"effects": effects, "confirmed": plan["confirmed"] | previewed["confirmed"]}
    )


def warnings_json(result: Result[Any]) -> Json:
    """Return the key `warnings`, if there are any. A failure is one of them, because the change is made."""
    warnings = [*([str(result.failure)] if result.failure else []), *result.warnings]
    return {"warnings": warnings} if warnings else {}


def notice_json(result: Result[Any]) -> Json:
    """Return the key `notice`, if there are notes."""
    return {"notice": "\n".join(result.notes)} if result.notes else {}


def unknown_json(unknown: Sequence[Unknown]) -> list[Json]:
    """Return the entries of `unknown`. Unlike a sample, an operation remembers no earlier answer."""
    return [{**entry, "age_seconds": None} for entry in unknown]
