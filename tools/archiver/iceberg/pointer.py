"""The one file of a table that changes. It names the table's metadata file, so that readers need no catalog.

A table that may be outdated is *withdrawn*: its pointer names a file that does not exist, and queries fail.
Iceberg's Java reader, as in Spark, wants the number N of a file `vN.metadata.json` in the pointer's first line.
If it finds none there, it takes the highest that it can list. So a withdrawn pointer begins with the line -1.
That reader also goes on to N+1 if that exists, though its writer may have lost. So all our numbers are even.

This module needs no pyiceberg, so that every archiver can withdraw a table.
"""

import re
import secrets
from collections.abc import Iterable
from typing import Final, NamedTuple

from quorumlog.archive.names import table_folder
from quorumlog.archive.store import Store

POINTER_NAME: Final = "version-hint.text"
_BYTES_MAX: Final = 1024
_WITHDRAWN: Final = "table-is-not-current"
_NUMBERED: Final = re.compile(r"v([0-9]+)\b")
_CONTENT: Final = re.compile(rf"((?:-1\n)?{_WITHDRAWN}\.[0-9a-f]+\.)?(v?[0-9]+|[0-9]+-[0-9a-f]+)".encode())
"""Release 0.8 wrote no line -1, and numbered no versions."""


class Pointer(NamedTuple):
    """A pointer as it was read. No content is ever written twice, so an equal one proves that nobody has written."""

    content: bytes
    version: str
    """The name of the metadata file, without its suffix. Empty if the content is damaged."""
    is_current: bool


def metadata_folder(topic: str) -> str:
    """Return the folder that has all of a table's own files."""
    return f"{table_folder(topic)}/metadata"


def read_pointer(store: Store, topic: str) -> Pointer | None:
    """Return None if the topic has no table."""
    content = store.read(_path(topic), 0, _BYTES_MAX)
    if content is None:
        return None
    if (match := _CONTENT.fullmatch(content)) is None:
        return Pointer(content, version="", is_current=False)
    name = match[2].decode()
    return Pointer(content, f"v{name}" if name.isdigit() else name, is_current=match[1] is None)


def next_version(names: Iterable[str]) -> str:
    """Return the name for a current version. It is above all of these versions and files."""
    highest = max((int(match[1]) for name in names if (match := _NUMBERED.match(name))), default=0)
    return f"v{highest + 2 - highest % 2}"


def move_pointer(store: Store, topic: str, old: Pointer | None, version: str, *, is_current: bool) -> bool:
    """Point to a version; a current one is from `next_version`. Return False if the pointer is no longer `old`."""
    content = version.removeprefix("v") if is_current else f"-1\n{_WITHDRAWN}.{secrets.token_hex(8)}.{version}"
    if old is None:
        return store.put_if_absent(_path(topic), content.encode())
    return store.replace(_path(topic), old.content, content.encode())


def withdraw(store: Store, topic: str) -> bool:
    """Make queries fail until the table's next commit, and fail the commits under way. Return whether there is one."""
    while (pointer := read_pointer(store, topic)) is not None:
        if move_pointer(store, topic, pointer, pointer.version, is_current=False):
            return True
    return False


def _path(topic: str) -> str:
    return f"{metadata_folder(topic)}/{POINTER_NAME}"
