"""Finding, reading and writing the manual's Markdown."""

import re
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
REFERENCE = ROOT / "docs" / "reference"
FENCE = re.compile(r"^ *```(?P<info>[^\n]*)\n(?P<code>.*?)^ *```", re.MULTILINE | re.DOTALL)


def files(*patterns):
    """Files of the repository, including those not yet added to git."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", *patterns]
    names = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    return sorted(name for name in names if (ROOT / name).exists())


def escape(text):
    """Keep plain text from being read as HTML or emphasis. Code spans stay as they are."""
    return re.sub(r"(`[^`]*`)|[<*]|__", lambda found: found[1] or "".join(f"\\{c}" for c in found[0]), text)


def table(header, rows):
    def line(cells):
        return "| " + " | ".join(escape(" ".join(cell.split())).replace("|", "\\|") for cell in cells) + " |"

    return "\n".join([line(header), "|" + "---|" * len(header), *map(line, rows)]) if rows else ""
