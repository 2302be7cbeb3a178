"""Follows the source's imports and base classes into other libraries, without importing the source itself."""

import ast
import builtins
from collections.abc import Iterator
from functools import cache
from pkgutil import resolve_name

from tests.tidy.sources import SOURCES, Source, nodes

MODULES = {source.module: source for source in SOURCES}
COMPUTED_BASES = {"quorumlog.node.coordination.engine._SyncObj": "pysyncobj.SyncObj"}
"""Base classes that are neither defined nor imported where they are used."""


def is_ours(path: str) -> bool:
    return path.startswith("quorumlog")


@cache
def imports(source: Source) -> dict[str, str]:
    """The dotted path of each name that the module imports."""
    paths = {}
    for node in nodes(source):
        if isinstance(node, ast.Import):
            for alias in node.names:
                package = alias.name.partition(".")[0]
                paths[alias.asname or package] = alias.name if alias.asname else package
        elif isinstance(node, ast.ImportFrom):
            paths |= {alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names}
    return paths


@cache
def classes(source: Source) -> list[ast.ClassDef]:
    return [node for node in nodes(source) if isinstance(node, ast.ClassDef)]


def methods(definition: ast.ClassDef) -> list[ast.FunctionDef | ast.AsyncFunctionDef]:
    return [node for node in definition.body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]


def is_marked(method: ast.FunctionDef | ast.AsyncFunctionDef) -> bool:
    return "override" in map(ast.unparse, method.decorator_list)


def bases(source: Source, definition: ast.ClassDef) -> Iterator[ast.ClassDef | type]:
    """Our own base classes at any depth, parsed, and the classes of other libraries that they derive from."""
    for base in definition.bases:
        if not isinstance(base, ast.Call):
            yield from _with_bases(source, ast.unparse(base).partition("[")[0])


def _with_bases(source: Source, name: str) -> Iterator[ast.ClassDef | type]:
    first, dot, rest = name.partition(".")
    defined = [definition for definition in classes(source) if definition.name == name]
    if first in imports(source) or f"{source.module}.{name}" in COMPUTED_BASES:
        path = COMPUTED_BASES.get(f"{source.module}.{name}") or imports(source)[first] + dot + rest
        module, _, name = path.rpartition(".")
        if module in MODULES:
            yield from _with_bases(MODULES[module], name)
        elif isinstance(found := resolve_name(path), type):  # not `NamedTuple`, nor an alias from `typing`
            yield found
    elif defined:
        yield defined[0]
        yield from bases(source, defined[0])
    else:
        yield getattr(builtins, name)


def library_bases(source: Source, definition: ast.ClassDef) -> list[type]:
    return [base for base in bases(source, definition) if isinstance(base, type)]
