"""Finding, reading and writing the manual's Markdown."""

import re
import subprocess
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
REFERENCE = ROOT / "docs" / "reference"
FENCE = re.compile(r"^ *```(?P<info>[^\n]*)\n(?P<code>.*?)^ *```", re.MULTILINE | re.DOTALL)


def files(*patterns, untracked=True):
    """Files of the repository that match a pattern. `:!` before a pattern or folder excludes it."""
    excluded = [pattern[2:] + end for pattern in patterns if pattern.startswith(":!") for end in ("", "/*")]
    included = [pattern + end for pattern in patterns for end in ("", "/*")]
    return sorted(
        name
        for name in _all_files(untracked)
        if any(fnmatchcase(name, one) for one in included) and not any(fnmatchcase(name, one) for one in excluded)
    )


@cache
def _all_files(untracked):
    command = ["git", "ls-files", "--cached", *(["--others", "--exclude-standard"] if untracked else [])]
    with suppress(OSError, subprocess.CalledProcessError):
        if (ROOT / ".git").exists():
            names = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
            return [name for name in names if (ROOT / name).exists()]
    # An unpacked archive, or no git.
    lines = (ROOT / ".gitignore").read_text().splitlines()
    return list(_walk(ROOT, [".git", *(line.strip("/") for line in lines)]))


def _walk(folder, ignored):
    for path in folder.iterdir():
        if not any(fnmatchcase(path.name, pattern) for pattern in ignored):
            yield from _walk(path, ignored) if path.is_dir() else [path.relative_to(ROOT).as_posix()]


def escape(text):
    """Keep plain text from being read as HTML or emphasis. Code spans stay as they are."""
    return re.sub(r"(`[^`]*`)|[<*]|__", lambda found: found[1] or "".join(f"\\{c}" for c in found[0]), text)


def table(header, rows):
    def line(cells):
        return "| " + " | ".join(escape(" ".join(cell.split())).replace("|", "\\|") for cell in cells) + " |"

    return "\n".join([line(header), "|" + "---|" * len(header), *map(line, rows)]) if rows else ""
