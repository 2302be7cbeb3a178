"""Expands `~` in paths that no shell has seen, as in settings files, variables and `--flag=~/x`."""

import os
from pathlib import Path


def user_path(text: str | os.PathLike[str]) -> Path:
    """Expand a leading `~`, unless the path exists as written: release 0.1 created folders of that name."""
    return Path(text if os.path.exists(text) else os.path.expanduser(text))
