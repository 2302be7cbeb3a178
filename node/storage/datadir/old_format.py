"""The first step of migrating stored data: a data folder gets a format that older programs refuse to open.

A cluster keeps its feature level until that is raised, so a folder may be at any level. This version serves only from
level 14 on. Raising the level is final, so the operator has to ask for it. The new format records that request: a node
that is killed half-way goes on at its next start. The second step is in `broker/controller/migration.py`.
"""

from contextlib import closing
from typing import Final

from quorumlog.node.errors import NodeError, StorageCorrupt
from quorumlog.node.storage.datadir.files import FileSystem
from quorumlog.node.storage.datadir.identity import (
    Identity,
    IdentityState,
    check_identity,
    load_identity,
    save_identity,
)
from quorumlog.raft.types import NodeId

MIGRATED_FORMAT: Final = 16
"""The data format of feature level 14, which only 0.8 and later releases open."""


class MigrationNeeded(NodeError):
    """The data folder is below the feature level at which this version serves, and nobody has asked to migrate it."""

    def __init__(self, folder: str) -> None:
        super().__init__(
            f"data folder {folder} is below feature level 14, and was not changed. To migrate it, which cannot be "
            "undone, stop all nodes, and start each with --migrate or QUORUMLOG_MIGRATE=true; on hosts, run "
            "`deploy/quorumlog-host upgrade . --migrate` in the new clone. With release 0.8, you can instead run "
            "`quorumlog cluster upgrade` first, and then upgrade without a stop"
        )


def old_identity(files: FileSystem, node_id: NodeId, cluster_id: bytes | None) -> Identity | None:
    """The folder's identity if it needs the migration, or else None. Writes nothing, and needs no lock.

    Raises WrongDataFolder, FormatTooNew, StorageFailed.
    """
    try:
        identity = load_identity(files)
    except StorageCorrupt:  # opening the folder moves such data aside
        return None
    if identity is None or identity.state is IdentityState.WAITING or identity.oldest_version >= MIGRATED_FORMAT:
        return None
    check_identity(identity, node_id, cluster_id, files.describe())
    return identity


def require_new_format(files: FileSystem, node_id: NodeId, cluster_id: bytes | None, *, migrate: bool) -> None:
    """Call this before `open_node`. With `migrate`, an old folder gets the new format, durably. Blocks.

    Raises MigrationNeeded for an old folder without `migrate`, StorageLocked, and what `old_identity` raises.
    """
    if old_identity(files, node_id, cluster_id) is None:
        return
    if not migrate:
        raise MigrationNeeded(files.describe())
    files.lock()
    with closing(files):
        # Read it again, because an old program may have run until the lock was taken.
        if (identity := old_identity(files, node_id, cluster_id)) is not None:
            save_identity(files, identity.requiring(MIGRATED_FORMAT))
