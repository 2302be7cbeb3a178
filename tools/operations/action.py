"""What every operation takes and returns."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from quorumlog.aio.client import Client
from quorumlog.aio.managing.losses import Call, ask_losses
from quorumlog.errors import QuorumlogError
from quorumlog.tools.operations.previews import Loss, NotConfirmed, Preview

type Unknown = Mapping[str, str]
"""`what` could not be found out, and the `reason`."""


@dataclass(frozen=True, slots=True)
class Guard:
    """How far an operation may go."""

    timeout: float
    """Seconds for each call to the cluster."""
    dry_run: bool = False
    """Check and preview, but change nothing."""
    confirm: str | None = None
    """The code of a preview or refusal, which allows the losses that it has shown, and no more."""
    confirm_option: str = "confirm={}"
    """How the user gives that code, for hints."""


@dataclass(frozen=True, slots=True)
class Result[T]:
    """What an operation has found or done; in a dry run, what it would do."""

    value: T
    preview: Preview | None = None
    """What it destroys. None for an operation that cannot destroy more than it names."""
    warnings: Sequence[str] = ()
    """What the user probably does not intend, or should act on."""
    notes: Sequence[str] = ()
    """What explains the value, and needs no action."""
    unknown: Sequence[Unknown] = ()
    """What is missing from the value, so that a gap never passes for zero."""
    failure: QuorumlogError | None = None
    """Set if a script must not go on, although there is a value to show. A command exits with this error."""


async def check_losses(
    client: Client, guard: Guard, call: Call, warnings: Sequence[str] = (), consequences: Sequence[str] = ()
) -> Preview:
    """Ask what a call would destroy. Unless this is a dry run, raises NotConfirmed if that is more than it may.

    A refusal carries `warnings` as notes, so that the user reads them before confirming.
    """
    preview = Preview(call, await ask_losses(client._cluster, call, guard.timeout), consequences=consequences)
    try:
        if not guard.dry_run:
            preview.require(guard.confirm, guard.confirm_option)
    except NotConfirmed as refusal:
        for warning in warnings:
            refusal.add_note(f"warning: {warning}")
        raise
    return preview


def check_shown(guard: Guard, subject: object = None, rows: Sequence[Loss] = ()) -> Preview:
    """Like `check_losses`, for an action that the nodes do not preview. See `Preview` for the arguments."""
    preview = Preview(Call(), rows, subject)
    if not guard.dry_run:
        preview.require(guard.confirm, guard.confirm_option)
    return preview
