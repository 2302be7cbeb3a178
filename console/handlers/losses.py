"""`dry_run` and `confirm` of the requests that destroy something."""

from typing import Final

from quorumlog.aio.managing.losses import Call, ask_losses
from quorumlog.console.accounts import TIMEOUT, Account
from quorumlog.console.arguments import Arguments, Json
from quorumlog.tools.operations.previews import Preview, for_forms

PARAMETERS: Final = "dry_run confirm"


async def check_losses(account: Account, arguments: Arguments, call: Call) -> Json:
    """Return a dry run's keys. Otherwise return none, or raise NotConfirmed if the call destroys more than it may."""
    preview = Preview(call, await ask_losses(account.cluster, call, TIMEOUT))
    if arguments.flag("dry_run"):
        return {"dry_run": True} | for_forms(preview.to_json())
    given = arguments.given.get("confirm")
    preview.require(None if given is None else str(given), "confirm={}")
    return {}


def with_losses(plan: Json, previewed: Json) -> Json:
    """Join a dry run's own `effects` and `confirmed` with those of `check_losses`."""
    effects = [*previewed["effects"], *plan["effects"]]
    return plan | previewed | {"effects": effects, "confirmed": plan["confirmed"] | previewed["confirmed"]}
