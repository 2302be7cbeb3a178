"""The source files, parsed."""

import ast
import tomllib
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PACKAGE_FOLDERS = {
    package: folder
    for package, folder in PROJECT["tool"]["setuptools"]["package-dir"].items()
    if folder != "deploy/systemd"  # has no code
}
"""The folder of `quorumlog`, and of each of its packages that lies elsewhere."""
FOLDERS = sorted({folder.split("/")[0] for folder in PACKAGE_FOLDERS.values()})


@dataclass(frozen=True)
class Source:
    """One hand-written module."""

    name: str
    text: str

    @cached_property
    def tree(self) -> ast.Module:
        """Parsed on first use, because every pytest worker imports this file."""
        return ast.parse(self.text, self.name)

    @property
    def folder(self) -> str:
        return self.name.split("/")[0]

    @property
    def module(self) -> str:
        [(package, folder)] = [one for one in PACKAGE_FOLDERS.items() if self.name.startswith(f"{one[1]}/")]
        return package + self.name.removeprefix(folder).removesuffix(".py").removesuffix("/__init__").replace("/", ".")


SOURCES = [
    Source(path.relative_to(ROOT).as_posix(), path.read_text())
    for folder in FOLDERS
    for path in sorted((ROOT / folder).rglob("*.py"))
    if not path.stem.endswith(("_pb2", "_pb2_grpc"))
]


@cache
def nodes(source: Source) -> list[ast.AST]:
    """Its tree, parents first, which every rule goes through. A third of `ast.walk` would be `Load` and `Store`."""
    found: list[ast.AST] = [source.tree]
    for node in found:
        for field in node._fields:
            child = getattr(node, field)
            if type(child) is list:
                found += [item for item in child if isinstance(item, ast.AST)]
            elif field != "ctx" and isinstance(child, ast.AST):
                found.append(child)
    return found


def dotted(node: ast.expr) -> str:
    """As `ast.unparse`, which is slow, but without the arguments of calls."""
    match node:
        case ast.Name():
            return node.id
        case ast.Attribute():
            return f"{dotted(node.value)}.{node.attr}"
        case ast.Call():
            return f"{dotted(node.func)}()"
    return ast.unparse(node)


@cache
def calls(source: Source) -> list[tuple[int, str, ast.Call]]:
    """Line, dotted text and node of every call."""
    return [(node.lineno, dotted(node.func), node) for node in nodes(source) if isinstance(node, ast.Call)]
