"""The databases in `quarantine/` as they are read: through twins, because RocksDB changes whatever it opens."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Final

from quorumlog.node.storage.database import DATABASE_NAME, DatabaseFolder, StorageOpener
from quorumlog.node.storage.files import DataFolder
from quorumlog.node.storage.judging import QUARANTINE_NAME

TWINS_NAME: Final = "retrieving"
"""The folder of them all, in the data folder."""


class Twins:
    """The quarantine of a data folder on a disk; see `broker.quarantine.Quarantine`."""

    def __init__(self, data: Path, opener: StorageOpener) -> None:
        self._data = data
        self._opener = opener

    def folders(self) -> list[str]:
        """See Quarantine."""
        databases = self._data.glob(f"{QUARANTINE_NAME}/*/{DATABASE_NAME}/")
        return sorted(str(path.parent.relative_to(self._data)) for path in databases)

    def twin(self, folder: str) -> DatabaseFolder:
        """See Quarantine. Tables and logs take no room: RocksDB deletes them, and never changes them."""
        files = DataFolder(self._data / TWINS_NAME / Path(folder).name)
        twin = DatabaseFolder(files, self._opener)
        twin.path.mkdir()
        for file in (self._data / folder / DATABASE_NAME).iterdir():
            if file.suffix in (".sst", ".log"):
                os.symlink(file.absolute(), twin.path / file.name)
            elif file.is_file():
                shutil.copyfile(file, twin.path / file.name)
        return twin

    def free_bytes(self) -> int:
        """See Quarantine."""
        return shutil.disk_usage(self._data).free

    def drop_twins(self) -> None:
        """See Quarantine."""
        shutil.rmtree(self._data / TWINS_NAME, ignore_errors=True)
