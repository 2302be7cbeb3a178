"""Commits the versions of one topic's table.

A commit reads the pointer, then the archive, writes files with new names, and moves the pointer if it is unchanged.
So a killed or overtaken writer leaves only files that nothing names, and later commits delete those.
"""

import json
import os
import secrets
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field
from functools import partial
from posixpath import basename
from typing import Final
from uuid import uuid4

from quorumlog.archive.deletions import Deletions
from quorumlog.archive.footer import FORMAT_VERSION, MILLISECONDS_VERSION
from quorumlog.archive.history import History
from quorumlog.archive.lives import read_lives
from quorumlog.archive.names import list_partitions, table_folder
from quorumlog.archive.store import Store
from quorumlog.tools.archiver.iceberg import encoding
from quorumlog.tools.archiver.iceberg.contents import Change, Coverage, Entry, Excerpts, chains_of, find_change
from quorumlog.tools.archiver.iceberg.encoding import Commit, ManifestFile, Period
from quorumlog.tools.archiver.iceberg.pointer import (
    POINTER_NAME,
    Pointer,
    metadata_folder,
    move_pointer,
    next_version,
)

COMMIT_FILES: Final = 2000
"""About how many files one commit adds at most, so that a large archive's first table does not hold up archiving."""
COMMIT_EXCERPT_BYTES: Final = 64 << 20
"""The same for the size of its copies."""
PARTITION_FILES_MIN: Final = 4
MANIFEST_ENTRIES_MAX: Final = 1000
"""A commit writes a period's last manifest again, with the new entries. This bounds what that costs."""
RETIRED_MS: Final = 300_000
"""How long the files of a replaced version stay, for the queries that have begun with it."""
_THREADS: Final = 8
_METADATA_SUFFIX: Final = ".metadata.json"
_EXCERPT_SUFFIX: Final = ".excerpt"
"""A Parquet file. With the usual suffix, a query of `**/*.parquet` would find its records twice."""
_FILE_BYTES_MAX: Final = 64 << 20


@dataclass(slots=True)
class _State:
    """What a version's metadata file tells the next commit. Names are those in the table's folder."""

    root: str
    table_id: str
    file_version: int = FORMAT_VERSION
    """The format of the files that it lists."""
    sequence: int = 0
    last_numbered: str = ""
    """No pointer has named a version above this one, such as `v8`. That file may be deleted by now."""
    manifest_list: str = ""
    coverage: dict[int, Coverage] = field(default_factory=dict)
    """By partition."""
    excerpts: list[str] = field(default_factory=list)
    """The copies that it lists in place of the archive's files."""
    retired_at_ms: dict[str, int] = field(default_factory=dict)
    """Since when each file is known to be of no further use."""


class _Unusable(Exception):
    """A file of the table is missing or damaged, so the table must be built again."""


class Table:
    """One topic's table. Methods block, and raise QuorumlogError. Use it from one thread at a time."""

    def __init__(self, store: Store, topic: str) -> None:
        self._store = store
        self._topic = topic
        self._folder = metadata_folder(topic)
        self._root = store.location if "://" in store.location else os.path.realpath(store.location)
        self._last_offsets: dict[str, dict[int, tuple[int, int]]] = {}
        """For the manifests seen so far, by partition: the lowest and highest last offset of their entries.

        So expiry reads only the manifests from which it drops something.
        """
        self.dropped_copies: set[str] = set()
        """The paths of the copies that this object's commits have dropped. The caller deletes them, and clears it."""

    def update(self, pointer: Pointer | None, partitions: Collection[int] | None, now_ms: int) -> bool:
        """Commit what has changed in these partitions, or with None, in all. `pointer` must have just been read.

        Return whether the table is current. If not, more files wait, or another archiver was faster: call it again.
        """
        names = set(self._store.names(self._folder)) - {POINTER_NAME}
        if pointer is not None and pointer.version:
            try:
                state, manifests = self._load(pointer.version, names)
                return self._update(pointer, state, manifests, names, partitions, now_ms)
            except _Unusable:
                pass
        return self._update(pointer, _State(self._root, str(uuid4())), [], names, None, now_ms)

    def _load(self, version: str, names: set[str]) -> tuple[_State, list[ManifestFile]]:
        state = self._read(version + _METADATA_SUFFIX, _parse_state)
        manifests = self._read(state.manifest_list, encoding.decode_manifest_list)
        has_moved = state.root != self._root
        is_of_0_8 = state.file_version == MILLISECONDS_VERSION
        if has_moved or is_of_0_8 or not names.issuperset([*map(_name, manifests), *state.excerpts]):
            raise _Unusable
        return state, manifests

    def _update(
        self,
        pointer: Pointer | None,
        old: _State,
        manifests: list[ManifestFile],
        names: set[str],
        partitions: Collection[int] | None,
        now_ms: int,
    ) -> bool:
        commit = Commit.begin(self._root, old.sequence + 1)
        was_current = pointer is not None and pointer.is_current and old.sequence > 0
        changes = self._find_changes(commit, old.coverage, partitions if was_current else None)
        coverage = old.coverage | {partition: change.coverage for partition, change in changes.items()}
        self._store.delete(
            [self._path(name) for name, at_ms in old.retired_at_ms.items() if name in names and _is_due(at_ms, now_ms)]
        )
        if was_current and coverage == old.coverage:
            return True
        manifests, dropped = self._write_manifests(commit, manifests, changes)
        added = [basename(entry.path) for change in changes.values() for entry in change.added]
        excerpts = [name for name in (*old.excerpts, *added) if name.endswith(_EXCERPT_SUFFIX) and name not in dropped]
        # Whoever wrote any other file of this listing has lost, if this commit wins.
        unused = names.difference(map(_name, manifests), excerpts)
        numbered = next_version([*names, old.last_numbered])
        retired_at_ms = {name: old.retired_at_ms.get(name, now_ms) for name in sorted(unused)}
        list_path = self._write(commit, ".list.avro", commit.manifest_list(manifests))
        state = _State(
            root=self._root,
            table_id=old.table_id,
            sequence=commit.sequence,
            last_numbered=numbered,
            manifest_list=basename(list_path),
            coverage=coverage,
            excerpts=excerpts,
            retired_at_ms={name: at_ms for name, at_ms in retired_at_ms.items() if not _is_due(at_ms, now_ms)},
        )
        text = json.dumps(asdict(state), separators=(",", ":"))
        metadata = commit.metadata(table_folder(self._topic), state.table_id, list_path, text, now_ms)
        is_complete = all(change.is_complete for change in changes.values())
        if is_complete:
            is_first = self._store.put_if_absent(self._path(numbered + _METADATA_SUFFIX), metadata)
            has_won = is_first and move_pointer(self._store, self._topic, pointer, numbered, is_current=True)
        else:
            # It gets no number, so that no reader can find it.
            version = basename(self._write(commit, _METADATA_SUFFIX, metadata)).removesuffix(_METADATA_SUFFIX)
            has_won = move_pointer(self._store, self._topic, pointer, version, is_current=False)
        if has_won:
            self.dropped_copies.update(self._path(name) for name in old.excerpts if name in dropped)
        return has_won and is_complete

    def _find_changes(
        self, commit: Commit, coverage: Mapping[int, Coverage], partitions: Collection[int] | None
    ) -> dict[int, Change]:
        """Look at these partitions, and at those that a new link has changed."""
        lives = read_lives(self._store, self._topic)
        lives.check_links(self._store)
        if not lives.chains:
            return dict.fromkeys(coverage, Change(Coverage(), kept=range(0), added=[], is_complete=True))
        life = lives.owner_of(lives.chains[-1])
        if partitions is None:
            stored = (partition for chain in lives.chains for partition in list_partitions(self._store, chain))
            partitions = {*stored, *coverage}
        deletions = Deletions(self._store, self._topic)
        histories = {}
        for number in {*partitions, *coverage}:
            stages = lives.stages(life, number)
            histories[number] = History(self._store, stages, number, deletions.deleted_below(stages[0].chain, number))
        due = [
            one for one, history in histories.items() if one in partitions or chains_of(history) != coverage[one].chains
        ]
        files_max = max(PARTITION_FILES_MIN, COMMIT_FILES // max(_THREADS, len(due)))  # one thread reads a partition
        excerpts = Excerpts(partial(self._write, commit, _EXCERPT_SUFFIX), COMMIT_EXCERPT_BYTES)

        def change_of(partition: int) -> Change:
            return find_change(histories[partition], coverage.get(partition, Coverage()), files_max, excerpts)

        with ThreadPoolExecutor(_THREADS) as pool:
            return dict(zip(due, pool.map(change_of, due), strict=True))

    def _write_manifests(
        self, commit: Commit, manifests: list[ManifestFile], changes: Mapping[int, Change]
    ) -> tuple[list[ManifestFile], set[str]]:
        """Return the manifests of the new version, and the names of the files that it no longer lists."""
        kept = {partition: change.kept for partition, change in changes.items() if change.kept is not None}
        entries: defaultdict[Period, list[Entry]] = defaultdict(list)
        for change in changes.values():
            for entry in change.added:
                entries[encoding.period_of(entry)].append(entry)
        shrinking = {manifest for manifest in manifests if kept and self._loses_entries(manifest, kept)}
        changing = {*entries, *map(encoding.period_of_manifest, shrinking)}
        result = []
        dropped = set()
        for manifest in manifests:
            period = encoding.period_of_manifest(manifest)
            has_room = (manifest.added_files_count or 0) < MANIFEST_ENTRIES_MAX
            if manifest in shrinking or (has_room and period in changing):
                for entry in self._entries(manifest):
                    if entry.partition not in kept or entry.last_offset in kept[entry.partition]:
                        entries[period].append(entry)
                    else:
                        dropped.add(basename(entry.path))
            else:
                result.append(manifest)
        for period, listed in entries.items():
            listed.sort(key=lambda entry: (entry.max_timestamp_ms, entry.start))  # so that they expire together
            for start in range(0, len(listed), MANIFEST_ENTRIES_MAX):
                part = listed[start : start + MANIFEST_ENTRIES_MAX]
                result.append(self._write_manifest(commit, period, part))
        self._last_offsets = {
            name: self._last_offsets[name] for name in map(_name, result) if name in self._last_offsets
        }
        return result, dropped

    def _write_manifest(self, commit: Commit, period: Period, entries: list[Entry]) -> ManifestFile:
        path = self._new_path(commit, ".avro")
        manifest, data = commit.manifest(path, period, entries)
        self._store.put_if_absent(path, data)
        self._last_offsets[_name(manifest)] = _last_offsets(entries)
        return manifest

    def _loses_entries(self, manifest: ManifestFile, kept: Mapping[int, range]) -> bool:
        name = _name(manifest)
        if name not in self._last_offsets:
            self._last_offsets[name] = _last_offsets(self._entries(manifest))
        return any(
            partition in kept and not (lowest in kept[partition] and highest in kept[partition])
            for partition, (lowest, highest) in self._last_offsets[name].items()
        )

    def _entries(self, manifest: ManifestFile) -> list[Entry]:
        entries = self._read(_name(manifest), partial(encoding.decode_manifest, self._root, manifest))
        if len(entries) != manifest.added_files_count:  # Avro does not notice a cut between two entries
            raise _Unusable
        return entries

    def _read[T](self, name: str, decode: Callable[[bytes], T]) -> T:
        data = self._store.read(self._path(name), 0, _FILE_BYTES_MAX)
        if data is None:
            raise _Unusable
        try:
            return decode(data)
        except Exception as error:  # pyiceberg has no error of its own for bad input
            raise _Unusable from error

    def _write(self, commit: Commit, suffix: str, data: bytes) -> str:
        path = self._new_path(commit, suffix)
        self._store.put_if_absent(path, data)
        return path

    def _new_path(self, commit: Commit, suffix: str) -> str:
        return self._path(f"{commit.sequence:05}-{secrets.token_hex(8)}{suffix}")

    def _path(self, name: str) -> str:
        return f"{self._folder}/{name}"


def _parse_state(metadata: bytes) -> _State:
    fields = json.loads(encoding.decode_state(metadata))
    coverage = {
        int(partition): Coverage(tuple(map(tuple, chains)), *offsets)
        for partition, (chains, *offsets) in fields.pop("coverage").items()
    }
    fields.setdefault("file_version", MILLISECONDS_VERSION)
    return _State(**fields, coverage=coverage)


def _name(manifest: ManifestFile) -> str:
    return basename(manifest.manifest_path)


def _is_due(retired_at_ms: int, now_ms: int) -> bool:
    return now_ms - retired_at_ms >= RETIRED_MS


def _last_offsets(entries: Iterable[Entry]) -> dict[int, tuple[int, int]]:
    offsets = defaultdict(list)
    for entry in entries:
        offsets[entry.partition].append(entry.last_offset)
    return {partition: (min(last), max(last)) for partition, last in offsets.items()}
