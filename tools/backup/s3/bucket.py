"""A backup folder in a bucket."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from posixpath import dirname

from quorumlog.s3.errors import StoreError
from quorumlog.s3.objects import Objects
from quorumlog.s3.settings import BucketUrl
from quorumlog.tools.backup.s3.lease import REQUEST_SECONDS, Lease
from quorumlog.tools.backup.store import DATA, check_usable

DELETES_PER_RENEWAL = 100


class Bucket:
    """A `Store`. Data files need no lock: their names fix their content."""

    def __init__(self, url: BucketUrl, timeout: float) -> None:
        self.location = str(url)
        self._objects = Objects(url, timeout)
        self._under_lease = Objects(url, min(timeout, REQUEST_SECONDS))
        self._lease = Lease(self._under_lease)
        self._listed: defaultdict[str, dict[str, int]] = defaultdict(dict)
        """By subfolder. One listing serves all partitions."""

    @contextmanager
    def locked(self, *, write: bool) -> Iterator[None]:
        """Readers take no lock, so that read-only keys are enough for them."""
        if not write:
            yield
            return
        check_usable(self)
        with self._lease.held():
            self._listed.clear()
            for path, size in self.scan().items():
                self._listed[dirname(path)][path] = size
            yield

    def names(self) -> list[str]:
        """List the top of the folder."""
        return self._objects.top()

    def sizes(self, subfolder: str) -> dict[str, int]:
        """Return a subfolder's file sizes from the cached listing."""
        return self._listed[subfolder].copy()

    def scan(self) -> dict[str, int]:
        """List all data files."""
        return self._objects.sizes(DATA)

    def read(self, path: str, limit: int) -> tuple[int, bytes] | None:
        """Download a file."""
        found = self._objects.get(path, limit)
        return None if found is None else (found.size, found.data)

    def write(self, path: str, data: bytes, *, replace: bool = False) -> None:
        """Upload a file, unless it is listed with the right size."""
        if (listed := self._listed[dirname(path)]).get(path) != len(data) or replace:
            self._objects.put(path, data)
            listed[path] = len(data)

    def commit(self, path: str, data: bytes) -> None:
        """Never replaces a manifest."""
        if not self._under_lease.put_if(path, data, None, self._lease.renew):
            raise StoreError(f"another command has written {self.location}/{path}", hint="run this one again")

    def delete(self, paths: Sequence[str]) -> None:
        """Delete files while the lock is held. Without it, this could delete the new files of another run."""
        for start in range(0, len(paths), DELETES_PER_RENEWAL):
            self._under_lease.delete(paths[start : start + DELETES_PER_RENEWAL], self._lease.renew)
        for path in paths:
            self._listed[dirname(path)].pop(path, None)
