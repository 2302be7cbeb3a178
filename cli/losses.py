"""`--dry-run` and `--confirm` of the commands that destroy something."""

import argparse
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from quorumlog.cli.output import note, print_json
from quorumlog.common.text import printable
from quorumlog.core.existing import without_units
from quorumlog.tools.notation.descriptions import periods_text
from quorumlog.tools.operations.previews import NotConfirmed, Preview, change_rows, loss_lines

CONFIRM_OPTION = "--confirm {}"


def add_dry_run(
    parser: argparse._ActionsContainer, what: str = "show what it would destroy, and change nothing"
) -> None:
    """Add `--dry-run`."""
    parser.add_argument("-d", "--dry-run", action="store_true", help=what)


def add_guard(parser: argparse.ArgumentParser) -> None:
    """Add `--dry-run` and `--confirm`."""
    add_dry_run(parser)
    add_confirm(parser)


def add_confirm(parser: argparse.ArgumentParser) -> None:
    """Add `--confirm`."""
    parser.add_argument("--confirm", metavar="CODE", help="destroy what a refusal or dry run has listed, and no more")


def require_confirmed(arguments: argparse.Namespace, preview: Preview) -> None:
    """Unless this is a dry run, raises NotConfirmed if the preview shows more than the command may destroy."""
    if not arguments.dry_run:
        with showing_refusal(arguments):
            preview.require(arguments.confirm, CONFIRM_OPTION)


@contextmanager
def showing_refusal(arguments: argparse.Namespace) -> Iterator[None]:
    """Print all losses of a NotConfirmed, whose message has only the first few."""
    try:
        yield
    except NotConfirmed as refusal:
        if arguments.output == "json":
            print_json(refusal.shown)
        else:
            for line in _lines(refusal.shown):
                note(line)
        raise


def _lines(shown: dict[str, Any]) -> list[str]:
    changes = [
        f"change {row['of']}: {row['setting']}: {row['old'] or 'none'} -> {row['new'] or 'none'}"
        for row in change_rows(shown)
    ]
    return [*(f"would {line}" for line in changes + loss_lines(shown)), *shown.get("consequences", ())]


def note_periods(configs: Mapping[str, str]) -> None:
    """Repeat in words the periods of a `--config` that applies to every topic of a copy."""
    if words := periods_text(without_units(configs)):
        note(f"--config is set on every topic{words}")


def losses_json(arguments: argparse.Namespace, preview: Preview | None) -> dict[str, Any]:
    """Return the keys that a dry run adds to a command's JSON."""
    if not arguments.dry_run:
        return {}
    shown = preview.to_json() if preview else {}
    return {"dry_run": True} | shown | ({"exactly": preview.code} if preview and not preview.is_harmless else {})


def print_losses(arguments: argparse.Namespace, preview: Preview | None) -> None:
    """End the text of a dry run."""
    if not arguments.dry_run or preview is None:
        return
    for line in _lines(preview.to_json()):
        print(printable(line))
    if preview.confirmation is not None:
        print(f"that is more than the command names, so it needs {CONFIRM_OPTION.format(preview.confirmation)}")
    elif not preview.is_harmless:
        print(f"to destroy no more than that, add {CONFIRM_OPTION.format(preview.code)}")


def report_losses(arguments: argparse.Namespace, preview: Preview | None, result: dict[str, Any], text: str) -> None:
    """Print a command's result as `--output` says, and in a dry run its losses."""
    if arguments.output == "json":
        print_json(result | losses_json(arguments, preview))
    else:
        print(printable(text))
        print_losses(arguments, preview)


def report_dry_run(arguments: argparse.Namespace, text: str, **fields: object) -> None:
    """For a command that destroys no message, and so has no preview. `text` completes "would"."""
    if arguments.output == "json":
        print_json(fields | {"dry_run": True})
    else:
        print(printable(f"would {text}"))
