"""Notes in an archive how its cluster is protected, so that `archive restore` can refuse a more open one."""

from functools import partial
from typing import Final

from quorumlog.archive.store import Store
from quorumlog.tools.archiver.source import Source
from quorumlog.tools.backup.protection import Protection, check_protected, protection_of
from quorumlog.util.threads import in_thread

_MARKERS: Final = {Protection.PERMISSIONS: ".~needs-permissions", Protection.LOGIN: ".~needs-login"}
"""Empty files, the strictest first. They stay, as do the records that were archived under that protection."""


async def store_protection(source: Source, store: Store) -> None:
    """Note the cluster's present protection."""
    protection = await protection_of(source.cluster, source.timeout)
    if protection in _MARKERS:
        await in_thread(partial(store.put_if_absent, _MARKERS[protection], b""))


async def check_restore_target(target: Source, store: Store) -> None:
    """Raise InvalidRequest if the cluster is more open than one from which records were archived."""
    for protection, path in _MARKERS.items():
        if await in_thread(partial(store.read, path, 0, 1)) is not None:
            await check_protected(target.cluster, target.timeout, protection, "the archived cluster")
            return
