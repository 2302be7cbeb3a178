"""An archive's identity, which gives its consumer group a name that no other archive has.

Each archive holds back the trims of the others by its commits, so two must never share a group. The name has two parts.
A random id in the store tells apart two stores of one name. A hash of the place tells a copy from its original.

0.7 used only the hash. An archive from then keeps that group, unless another store has claimed it by its reports.
"""

import hashlib
import secrets
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from quorumlog.aio.managing.groups import Groups
from quorumlog.archive.location import Location
from quorumlog.archive.names import list_topics
from quorumlog.archive.store import ID_BYTES, ID_PATH, Store, is_archive, read_archive_id
from quorumlog.common.findings.archives import GROUP_PREFIX, Report
from quorumlog.descriptions import TopicDescription
from quorumlog.tools.archiver import stops
from quorumlog.tools.archiver.progress import ArchiveGroup
from quorumlog.tools.archiver.source import Source, logs_of
from quorumlog.util.threads import in_thread

_OWN_GROUP_PATH: Final = ".~own-group"
"""An empty file. Without it, the archive uses the group of 0.7."""


class Identity(NamedTuple):
    """`archive_id` is empty until an archiver of 0.8 has started."""

    archive_id: str
    place_hash: str
    has_own_group: bool

    @property
    def group(self) -> str:
        """The consumer group to which all archivers of this archive commit."""
        return GROUP_PREFIX + self.place_hash + (f"-{self.archive_id}" if self.has_own_group else "")


def read_identity(store: Store, location: Location) -> Identity:
    """Read what the store says. Blocks."""
    place = str(location.resolve() if isinstance(location, Path) else location)
    place_hash = hashlib.sha256(place.encode(errors="surrogateescape")).hexdigest()[:8]
    if not (archive_id := read_archive_id(store)):
        return Identity("", place_hash, has_own_group=False)
    return Identity(archive_id, place_hash, has_own_group=store.read(_OWN_GROUP_PATH, 0, 1) is not None)


async def choose_identity(source: Source, store: Store, location: Location, topics: Sequence[str]) -> Identity:
    """Return the identity with which to archive these topics. It changes nothing; see `store_identity`."""
    stored = await in_thread(partial(read_identity, store, location))
    if stored.has_own_group:
        return stored
    chosen = stored._replace(archive_id=stored.archive_id or secrets.token_hex(ID_BYTES))
    if not stored.archive_id and not await in_thread(partial(is_archive, store)):
        await _check_not_vanished(source, store, stored.group, topics)
        return chosen._replace(has_own_group=True)
    commits = await ArchiveGroup(source, stored.group).fetch()
    claims = {Report.from_metadata(commit.metadata).archive_id for commit in commits}
    is_shared = bool(claims - {"", chosen.archive_id})
    # A cluster without commits may be waiting for a restore, which brings that group back.
    has_used_group = bool(commits or stored.archive_id or await in_thread(partial(list_topics, store)))
    return chosen._replace(has_own_group=is_shared or not has_used_group)


async def store_identity(store: Store, identity: Identity) -> bool:
    """Call it before the first commit. Returns False if another archiver was faster; then choose again."""
    if identity.has_own_group:  # first, so that nobody finds the id without it
        await in_thread(partial(store.put_if_absent, _OWN_GROUP_PATH, b""))
    return await in_thread(partial(store.put_if_absent, ID_PATH, identity.archive_id.encode()))


async def _check_not_vanished(source: Source, store: Store, place_group: str, topics: Sequence[str]) -> None:
    """An empty place may be a disk that is not mounted. Raise if an archive of this name has trimmed records."""
    described = (await source.topics(topics)).values()
    logs = [log for topic in described if isinstance(topic, TopicDescription) for log in logs_of(topic)]
    for group in await Groups(source.cluster).list(timeout=source.timeout):
        if group.group.startswith(place_group):
            for log, end in (await ArchiveGroup(source, group.group).committed(logs)).items():
                if end.path and (await source.offsets(log)).start > 0:
                    raise stops.vanished(store.location, end.path, group.group)
