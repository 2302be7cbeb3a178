"""Paths as users write them: with a `~` that no shell has expanded, or a URL in place of a path."""

import os
import re
from argparse import ArgumentTypeError
from pathlib import Path

# One slash is enough, because scripts normalize paths. One letter would be a Windows drive.
_REMOTE = re.compile(r"\s*([A-Za-z][\w+.:-]+:/|[\w.-]+@[\w.-]+:(?!\d))")


def is_remote(text: str) -> bool:
    """Whether this is a URL, or an address as scp takes it."""
    return _REMOTE.match(text) is not None


def path_argument(text: str) -> Path:
    """The type of every command-line argument that names a file or folder."""
    if is_remote(text):
        raise ArgumentTypeError(  # without the rest, which may have a password
            f"{text.partition(':')[0]}:... is a URL or remote address, and only local paths are supported; "
            "use a local path and copy with another tool, or put ./ before a local name"
        )
    return user_path(text)


def user_path(text: str | os.PathLike[str]) -> Path:
    """Expand a leading `~`, unless the path exists as written: release 0.1 created folders of that name."""
    return Path(text if os.path.exists(text) else os.path.expanduser(text))
