"""Imports what a flag names as `MODULE:NAME`."""

import pkgutil
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

from quorumlog.cli.errors import CommandFailed, UsageError


def load(flag: str, name: str, hint: str) -> Any:
    """Look in the current folder, then on Python's path. Raises UsageError or CommandFailed."""
    module, _, attribute = name.partition(":")
    if not all(part.isidentifier() for part in f"{module}.{attribute}".split(".")):
        raise UsageError(f"{flag} {name} is not MODULE:NAME", hint)
    if sys.path[:1] != [folder := str(Path.cwd())]:
        sys.path.insert(0, folder)
    try:
        found = pkgutil.resolve_name(f"{module}:")
    except Exception as error:
        if isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}."):
            raise UsageError(f"there is no module {module} in this folder or on Python's path", hint) from None
        traceback.print_exc()
        raise CommandFailed(f"cannot import {module}: {error}") from error
    for part in attribute.split("."):
        found = getattr(found, part, None)
    if found is None:
        raise UsageError(f"{module} has no {attribute}", hint)
    return found


def load_function(flag: str, name: str, hint: str) -> Callable[..., Any]:
    """Like `load`, for something that can be called."""
    function: Callable[..., Any] = load(flag, name, hint)
    if not callable(function):
        raise UsageError(f"{flag} {name} is not a function", hint)
    return function
