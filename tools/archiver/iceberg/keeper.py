"""Decides when a topic's table is updated or withdrawn, and deletes expired files once it no longer lists them."""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING, Final

from quorumlog.archive.names import table_folder
from quorumlog.archive.store import Store
from quorumlog.common.extras import install_hint
from quorumlog.errors import ArchiveError, QuorumlogError
from quorumlog.tools.archiver.duty import Duty
from quorumlog.tools.archiver.iceberg.pointer import read_pointer, withdraw
from quorumlog.util.clock import monotonic, wall_ms
from quorumlog.util.threads import in_thread

if TYPE_CHECKING:
    from quorumlog.tools.archiver.iceberg.table import Table

COMMIT_SECONDS_MIN: Final = 5.0
"""Files that follow one another faster share a commit."""
CHECK_SECONDS: Final = 60.0
"""How often to look for a table that another program has begun or withdrawn, or for a new link."""
FULL_CHECK_SECONDS: Final = 600.0
"""How often to look at partitions that this archiver has not changed, as another may have been killed there."""
QUERY_SECONDS: Final = 30.0
"""How long an expired file stays after the table has dropped it, for the queries that are under way."""


def is_installed() -> bool:
    """Whether tables can be kept."""
    return find_spec("pyiceberg") is not None


class TableKeeper:
    """Keeps a topic's table current if it has one. With `creates`, it gives the topic one.

    A table is withdrawn once its updates have failed for `patience_seconds`, or in a way that no retry cures.
    """

    def __init__(self, store: Store, topic: str, *, creates: bool, patience_seconds: float) -> None:
        self._updating = Duty()
        self._deleting = Duty()
        self._store = store
        self._topic = topic
        self._creates = creates
        self._patience_seconds = patience_seconds
        self._has_table = creates
        """Whether the topic had a table when last seen, or is to get one."""
        self._table: Table | None = None
        self._newest_paths: Mapping[int, str] = {}
        """Each partition's newest file when `keep` was last called."""
        self._changed: set[int] = set()
        """The partitions that have gained or lost files since the table was last current."""
        self._expired: set[str] = set()
        """The expired paths that the table may still list. The archive's readers already ignore them."""
        self._delete_at: dict[str, float] = {}
        """When to delete each expired path that no table lists any more, in monotonic seconds."""
        self._is_outdated = True
        """Whether the table, if there is one, may differ from the files."""
        self._is_withdrawn = False
        """Whether the table was withdrawn since its updates began to fail."""
        self._commit_at = 0.0
        self._full_check_at = 0.0

    @property
    def is_finished(self) -> bool:
        """Whether nothing waits for an attempt."""
        is_updated = not self._is_outdated or self._updating.error is not None
        return is_updated and (not self._delete_at or self._deleting.error is not None)

    def duties(self) -> Iterator[tuple[str, Duty]]:
        """Yield each duty, with what its failure means."""
        table = f"the Iceberg table of {self._topic}"
        if self._has_table:
            yield f"{table} is not kept current", self._updating
        else:
            yield f"the store cannot be asked about {self._topic}", self._updating
        if self._expired or self._delete_at:
            yield f"files of {self._topic} do not expire", self._deleting
        elif self._has_table:
            yield f"{table} may be outdated, and is not withdrawn", self._deleting

    def delete_later(self, partition: int, paths: Sequence[str]) -> None:
        """Take over the deletion of expired files. Threads may call it, but not while `keep` runs."""
        if new := [path for path in paths if path not in self._delete_at]:
            self._expired.update(new)
            self._changed.add(partition)

    def note_deletion(self, partition: int) -> None:
        """Call it after a new mark of `Deletions`."""
        self._changed.add(partition)

    async def keep(self, newest_paths: Mapping[int, str], is_finishing: bool) -> None:
        """Call it in each round, after expiry. `newest_paths` has each partition's newest file."""
        self._changed.update(one for one, path in newest_paths.items() if self._newest_paths.get(one) != path)
        self._newest_paths = newest_paths
        self._is_outdated |= bool(self._changed)
        if self._is_outdated and (is_finishing or self._expired or monotonic() >= self._commit_at):
            self._updating.request()
        if self._updating.is_due:
            self._is_outdated = True
            with self._updating.attempt(CHECK_SECONDS):
                await in_thread(self._update)
        if self._deleting.is_due:
            with self._deleting.attempt():
                await self._release_expired()
                await self._delete_released(is_finishing)

    async def _release_expired(self) -> None:
        """Set a time for the deletion of the expired files if the table is current, or has to be withdrawn."""
        if self._updating.has_failed_for(self._patience_seconds):
            if self._expired or not self._is_withdrawn:
                await in_thread(partial(withdraw, self._store, self._topic))
                self._is_withdrawn = True
        elif self._is_outdated:
            return
        self._delete_at |= dict.fromkeys(self._expired, monotonic() + (QUERY_SECONDS if self._has_table else 0))
        self._expired = set()

    async def _delete_released(self, is_finishing: bool) -> None:
        now = monotonic()
        if due := sorted(path for path, at in self._delete_at.items() if is_finishing or at <= now):
            await in_thread(partial(self._store.delete, due))
            for path in due:
                del self._delete_at[path]

    def _update(self) -> None:
        pointer = read_pointer(self._store, self._topic)
        self._has_table = pointer is not None or self._creates
        if self._has_table:
            is_full = monotonic() >= self._full_check_at
            try:
                table = self._open()
                is_current = table.update(pointer, None if is_full else self._changed, wall_ms())
            except QuorumlogError:
                raise
            except Exception as error:  # whatever happens to the table, archiving goes on
                raise ArchiveError(f"{type(error).__name__}: {error}", hint="check pyiceberg's installation") from error
            self._expired |= table.dropped_copies
            table.dropped_copies.clear()
            self._is_withdrawn = False
            if not is_current:
                return
            self._commit_at = monotonic() + COMMIT_SECONDS_MIN
            if is_full:
                self._full_check_at = monotonic() + FULL_CHECK_SECONDS
        self._changed = set()
        self._is_outdated = False

    def _open(self) -> Table:
        if self._table is None:
            if not is_installed():
                folder = f"{self._store.location}/{table_folder(self._topic)}"
                hint = f"run {install_hint('iceberg')}; to do without the table, delete {folder}"
                raise ArchiveError("it needs pyiceberg", hint=hint)
            from quorumlog.tools.archiver.iceberg.table import Table

            self._table = Table(self._store, self._topic)
        return self._table
