"""What records of long runs have in common: which code they stand for.

They are files of the repository, so that runs add up over time and places. A line begins with a hash of the folders in
COUNTED, and with the commit; as long as the hash is what it was, a run need not be done again. Records depend on other
code as well (broker, metadata, driver, client): only the commit tells which state of that a run has seen.
"""

from __future__ import annotations

import hashlib
import subprocess
from pathlib import Path
from typing import Final

COUNTED: Final = ("raft", "node/storage", "node/replica", "node/groups")
"""Folders whose change makes earlier runs worthless."""
RECORD_OF_SEEDS: Final = "chaos/long-run.txt"
RECORD_OF_RUNS: Final = "chaos/long-run.jsonl"
"""Of the simulator, and of real processes."""


def code_hash(root: Path) -> str:
    """A hash of the code that a run stands for, 16 characters."""
    total = hashlib.sha256()
    for folder in COUNTED:
        for path in sorted((root / folder).rglob("*.py")):
            total.update(path.relative_to(root).as_posix().encode() + b"\0" + path.read_bytes() + b"\0")
    return total.hexdigest()[:16]


def commit_of(root: Path) -> str:
    """The commit that is checked out, and whether files differ from it; a record that grows is no difference."""
    git = ["git", "-C", str(root)]
    found = subprocess.run([*git, "describe", "--always", "--abbrev=12"], capture_output=True, text=True, check=False)
    if found.returncode:
        return "unknown"
    others = [f":(exclude,top){name}" for name in (RECORD_OF_SEEDS, RECORD_OF_RUNS)]
    differs = subprocess.run([*git, "diff", "--quiet", "HEAD", "--", ":(top)", *others], check=False).returncode
    return found.stdout.strip() + ("-dirty" if differs else "")
