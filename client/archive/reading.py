"""Reads one Parquet file of an archive, downloading only the byte ranges that are needed.

The file's *metadata*, at its end, is Parquet's. The *footer* is the archive's own description of the file, which is
stored within that metadata. The records are in *row groups*, which can be read one by one.

`parquet` is imported only where it is used, because it needs pyarrow, which is optional.
"""

from quorumlog.archive.footer import damaged
from quorumlog.archive.rows import Rows
from quorumlog.archive.store import Store, Tail

TAIL_BYTES = 32 << 10
"""How much of a file's end is read first. That covers the metadata of all but the largest files."""
_METADATA_BYTES_MAX = 64 << 20
"""A larger size counts as damage, so that a corrupt number cannot cause a huge read."""


class ArchiveFile:
    """A file whose footer was read and verified. Use `open_file`. Raises ArchiveDamaged, and what the store raises."""

    def __init__(self, store: Store, path: str, tail: Tail) -> None:
        from quorumlog.archive import parquet

        self._store = store
        self.path = path
        self.where = f"{store.location}/{path}"
        """Names the file in messages."""
        self.size_bytes = tail.file_bytes
        self._content = tail.data if len(tail.data) == tail.file_bytes else None
        """The whole file, if it is so small that the first read has brought it."""
        metadata_bytes = parquet.metadata_size(tail.data, self.where)
        if metadata_bytes > min(tail.file_bytes, _METADATA_BYTES_MAX):
            raise damaged(self.where, "the size of its metadata is wrong")
        if metadata_bytes > len(tail.data):
            longer = store.read_tail(path, metadata_bytes)
            if longer is None:
                raise FileNotFoundError(path)
            tail = longer
        self._metadata = tail.data[-metadata_bytes:]
        self.footer, extents = parquet.decode_metadata(self._metadata, tail.file_bytes, self.where)
        self._extents = extents
        """For each row group, where its bytes are in the file, and their checksum."""

    def read_row_group(self, number: int) -> Rows | None:
        """Return the records of `footer.row_groups[number]`; None if the file was deleted since it was opened."""
        from quorumlog.archive import parquet

        extent = self._extents[number]
        if self._content is not None:
            data: bytes | None = self._content[extent.start : extent.end]
        else:
            data = self._store.read(self.path, extent.start, extent.end)
        return None if data is None else parquet.decode_row_group(self._metadata, number, extent, data, self.where)


def open_file(store: Store, path: str) -> ArchiveFile | None:
    """Read a file's footer; None if there is no such file."""
    tail = store.read_tail(path, TAIL_BYTES)
    try:
        return None if tail is None else ArchiveFile(store, path, tail)
    except FileNotFoundError:  # it has expired between two reads
        return None
