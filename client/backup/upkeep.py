"""What `backup create` does about earlier backups: it verifies a share of their files, and prunes the oldest."""

import asyncio
from collections.abc import Collection, Iterable

from quorumlog.backup.folder import Folder, is_data_file, size_of
from quorumlog.backup.remote import OnProgress, for_each
from quorumlog.backup.rotation import Rotation
from quorumlog.util.clock import wall_ms


async def verify_old_files(folder: Folder, on_progress: OnProgress, *, everything: bool = False) -> Rotation:
    """Read the files that are due, or `everything`. `folder` remembers the damaged ones, which the run copies again.

    Returns the *rotation*, which records when each file was last found intact, and so decides which are due.
    """
    sizes = {name: size for name, size in (await asyncio.to_thread(folder.sizes)).items() if is_data_file(name)}
    rotation = await asyncio.to_thread(folder.load_rotation)
    due = rotation.advance(sizes, wall_ms())
    due.update(name for name, size in sizes.items() if size != size_of(name))  # a file's name states its true size
    damaged = await _read_and_find_damaged(folder, due, on_progress)
    # If a file that was intact before is damaged now, the disk may have lost more, so read all the others too.
    if everything or not damaged.isdisjoint(rotation.verified_on):
        await _read_and_find_damaged(folder, sizes.keys() - due, on_progress)
    return rotation


async def _read_and_find_damaged(folder: Folder, names: Collection[str], on_progress: OnProgress) -> set[str]:
    """Read these files, and return those that are unusable."""
    total_bytes = max(1, sum(map(size_of, names)))
    read_bytes = 0

    async def read(name: str) -> None:
        nonlocal read_bytes
        await asyncio.to_thread(folder.problem_of, name)  # `folder` remembers the result, for `is_damaged`
        read_bytes += size_of(name)
        on_progress(f"verifying old files: {read_bytes / total_bytes:.0%}", read_bytes)

    await for_each(sorted(names), read)
    return set(filter(folder.is_damaged, names))


def prune(folder: Folder, keep: int | None, in_use: Iterable[int] = ()) -> list[str]:
    """Delete the backups before the newest `keep` intact ones, then unused data files. Returns warnings.

    A backup counts as intact unless a file of it is missing, has the wrong size, or was read and found damaged. The
    backups `in_use` stay in any case. If `keep` is None, all backups stay.
    """
    sizes = folder.sizes()
    # Choose the backups that stay. The check before deleting reads files, and may find new damage: then choose again.
    # `folder` remembers that damage, so the next round keeps more backups.
    while True:
        old = folder.numbers()  # the loop below takes out the backups that stay, the newest first
        needed: set[str] = set()  # the data files of the backups that stay
        files: set[str] = set()  # after the loop, those of the oldest backup that stays
        warnings = []
        intact = 0
        while old and intact != keep:
            number = old.pop()
            files = folder.load(number).files  # raises if unreadable: any file may belong to it
            needed |= files
            suspects = [name for name in files if folder.is_damaged(name) or sizes.get(name) != size_of(name)]
            problem = folder.first_problem(suspects)
            if problem:
                uncounted = ", and does not count toward --keep" if keep else ""
                warnings.append(f"backup {number} is damaged{uncounted}: {problem}")
            else:
                intact += 1
        if _is_safe_to_delete(folder, files, old):
            break
    for number in sorted(set(old).intersection(in_use)):
        old.remove(number)
        needed |= folder.load(number).files
        warnings.append(f"backup {number} is kept beyond --keep, because a restore from it is unfinished")
    folder.delete(old, needed)
    return warnings


def _is_safe_to_delete(folder: Folder, kept_files: set[str], old: Iterable[int]) -> bool:
    """Whether the `old` backups can be deleted without losing one that is in better shape than the kept backup.

    `kept_files` are the files of the oldest backup that stays. This reads those of them that some old backup lacks.
    The others need no check, because damage to a shared file spoils both backups alike.
    """
    unshared: set[str] = set()
    for number in old:
        unshared |= kept_files - folder.files_if_readable(number)
    return not folder.first_problem(unshared)
