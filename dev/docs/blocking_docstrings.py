"""Copies `Args:` sections from the asyncio client into the blocking calls that are written out.

Editors read docstrings from the source, so they would not see a copy that is made at run time.
"""

import ast
import inspect
import textwrap

import quorumlog.aio
from dev.docs.markdown import ROOT


def sources():
    """What each file of the blocking client should contain."""
    return {path: with_arguments(path.read_text()) for path in sorted((ROOT / "client/sync").glob("*.py"))}


def with_arguments(source):
    lines = source.splitlines(keepends=True)
    for function, twin in reversed(list(twins(ast.parse(source), quorumlog.aio))):
        arguments = [one for one in (inspect.getdoc(twin) or "").split("\n\n") if one.startswith("Args:")]
        if arguments and (own := ast.get_docstring(function)):
            kept = [one for one in own.split("\n\n") if not one.startswith("Args:")]
            text = "\n\n".join(sorted(kept + arguments, key=lambda one: one.startswith("Raises:")))
            node = function.body[0]
            lines[node.lineno - 1 : node.end_lineno] = [textwrap.indent(f'"""{text}\n"""\n', " " * node.col_offset)]
    return "".join(lines)


def twins(parent, scope):
    """Each public function, with the one of the same name in `scope`."""
    for node in parent.body:
        match node:
            case ast.ClassDef(name) if hasattr(scope, name):
                yield from twins(node, getattr(scope, name))
            case ast.FunctionDef(name) if name[0] != "_" and hasattr(scope, name):
                yield node, getattr(scope, name)
