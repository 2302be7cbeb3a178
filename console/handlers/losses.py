"""`dry_run` and `confirm` of the requests that destroy something."""

from typing import Final

from quorumlog.console.arguments import Json

PARAMETERS: Final = "dry_run confirm"


def with_losses(plan: Json, previewed: Json) -> Json:
    """Join a dry run's own `effects` and `confirmed` with those of its preview."""
    effects = [*previewed["effects"], *plan["effects"]]
    return plan | previewed | {"effects": effects, "confirmed": plan["confirmed"] | previewed["confirmed"]}
