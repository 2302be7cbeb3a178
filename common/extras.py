"""Says how to install an extra of the package, which is not on PyPI."""

from typing import Final

WHERE_TO_INSTALL: Final = "in a clone of quorumlog"


def install_command(extra: str) -> str:
    """Return the command, which works only `WHERE_TO_INSTALL`."""
    return f"pip install '.[{extra}]'"


def install_hint(extra: str) -> str:
    """Return the command, and where to run it."""
    return f"{install_command(extra)} {WHERE_TO_INSTALL}"
