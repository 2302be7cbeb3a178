"""The backups of a folder, each with the state of its files."""

from collections.abc import Iterator
from typing import Literal, NamedTuple

from quorumlog.tools.backup.folder import Backup, Folder, size_of
from quorumlog.tools.backup.store import BackupError


class Listed(NamedTuple):
    """`backup` is None if it cannot be read. A `complete` one has all its files, whose content was not checked."""

    number: int
    backup: Backup | None
    state: Literal["complete", "verified", "damaged"]
    problem: str = ""


def list_backups(folder: Folder, *, verify: bool) -> Iterator[Listed]:
    """Oldest first. Needs no lock: a backup that is pruned meanwhile is left out."""
    numbers, sizes = folder.numbers(), folder.sizes()
    for number in numbers:
        try:
            backup = folder.load(number)
            suspects = [name for name in backup.files if verify or sizes.get(name) != size_of(name)]
            problem = folder.first_problem(suspects)
        except BackupError as error:
            backup, problem = None, error.message
        if not problem:
            yield Listed(number, backup, "verified" if verify else "complete")
        elif number in folder.numbers():
            yield Listed(number, backup, "damaged", problem)
