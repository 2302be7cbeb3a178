"""Picks the names that a release's manual shows. Programs may rely on these; all others change freely."""

import ast
import io
import re
import subprocess
import tarfile
import textwrap

from tests.compat.nodes import RECORDED
from tests.compat.release import HERE

NAMES = RECORDED / "documented-names.txt"
"""Lines as surface.py prints them, and the manual's import statements. record.py writes it."""
SURFACE_DATA = "0.6"
"""The recorded data folder whose node answers the requests of responses.py. It is the last with a single node."""
PROTOBUF_OWNER = re.compile(r"quorumlog\.((\w+\.)?v1\.|proto\.)")
CODE = re.compile(r"```.*?```|`[^`\n]+`", re.DOTALL)
IMPORT = re.compile(r"^ *(from quorumlog[\w.]* import (\([^)]*\)|.*)|import quorumlog.*)", re.MULTILINE)


def manual_of(commit):
    """The text of the pages for users, and of the example programs."""
    command = ["git", "archive", commit, "README.md", "docs", "examples", ":!docs/design", ":!docs/contributors"]
    with tarfile.open(fileobj=io.BytesIO(subprocess.check_output(command, cwd=HERE.parents[1]))) as archive:
        files = {
            one.name: archive.extractfile(one).read().decode() for one in archive if one.name.endswith((".md", ".py"))
        }
    return "\n".join(text if name.endswith(".md") else f"```\n{text}```" for name, text in files.items())


def imports_in(manual):
    """One statement for each name or module that the manual imports."""
    for match in IMPORT.finditer(manual):
        statement = ast.parse(textwrap.dedent(match[0])).body[0]
        prefix = f"from {statement.module} " if isinstance(statement, ast.ImportFrom) else ""
        yield from (f"{prefix}import {alias.name}" for alias in statement.names)


def documented(surface, manual):
    """The lines of `surface`, without the Python names that appear in no code of the manual.

    The rest stays whole: commands, settings, metrics and the HTTP and gRPC APIs have complete references.
    """
    words = set(re.findall(r"\w+", " ".join(CODE.findall(manual))))

    def is_shown(name):
        return name in words or name.startswith(("__", "is:"))  # `with` and `for`, and an exception's base classes

    yield from sorted(set(imports_in(manual)))
    for line in surface:
        owner, _, facts = line.partition(":")
        if not owner.startswith("quorumlog") or PROTOBUF_OWNER.match(owner):
            yield line
        elif all(map(is_shown, owner.removesuffix("()").split("."))):
            yield line if owner.endswith("()") else " ".join([f"{owner}:", *filter(is_shown, facts.split())])
