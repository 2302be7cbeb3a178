"""Keeps a slow chord's records from expiring, and fails a chord that will never end.

The result topic deletes records after `result_expires`. So each process watches the unfinished chords whose members it
has received or run, and *renews* their records, by writing them again before they expire. A chord that ends within a
third of `result_expires` is never renewed.

A Celery *chord* runs several tasks, its *members*, and then one more task, its *body*. Its records are the *header*,
which lists the members, a *part* with the result of each member that has ended, and `#sent` once the body was sent or
the chord has failed. The processes coordinate through four more keys:

    #renewal  When its records were last written again, and when it fails.
    #held     When a worker last had a member that was waiting or running.
    #scan     When a process last began to search the whole topic for its records.
    #adopted  When a worker last found it among the saved chords.

So that a chord also outlasts a time without workers, each process *saves* what it has stored of a chord that is still
unfinished at its first look; see `saved_chords.py`. Every worker *adopts* its app's saved chords, at its start and then
regularly: it puts back the records that have expired, and watches the chord like its own.

A missing part looks the same whether its member is still in a queue, or it has expired while no process watched. So
only time tells that a chord is lost: it fails when no worker has had a member for too long.
"""

import json
import logging
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, Protocol
from weakref import WeakSet

from quorumlog.celery.chords import SENT, Member
from quorumlog.celery.saved_chords import SavedChord, SavedChords
from quorumlog.celery.store import Store, through_outages
from quorumlog.errors import Retriable
from quorumlog.records import Record
from quorumlog.util.clock import wall_ms

PATIENCE_EXPIRIES = 30
"""A chord fails when no worker has held one of its members for this many times `result_expires`."""
_RENEWAL = b"#renewal"
_HELD = b"#held"
_SCAN = b"#scan"
_ADOPTED = b"#adopted"
_TICK_SECONDS_MAX = 5.0

_log = logging.getLogger("quorumlog")


class ReceivedTask(Protocol):
    """What the keeper needs of Celery's `Request`."""

    acknowledged: bool


class _Renewal(NamedTuple):
    """The value of `#renewal`: the latest renewal of a chord, and how long the chord may go without progress."""

    at_ms: int
    record_count: int
    """How many records the chord had."""
    progressed_ms: int
    """When `record_count` was last seen to change, or a worker last held a member."""
    patience_ms: int
    """How long after `progressed_ms` the chord fails."""


@dataclass(slots=True)
class _Watched:
    """A chord that had not ended when this process last looked."""

    member: Member
    """A member that this process has received or run; preferably the one whose message has the chord's header."""
    seen_ms: int
    """When this process began to watch."""
    renewed_ms: int
    """When the chord was last renewed, or else sent, as far as this process knows."""
    looked_ms: int
    """When this process last checked whether the chord has ended."""
    held_ms: int
    """When this process last wrote `#held`, or else when the chord was sent."""
    received: WeakSet[ReceivedTask] = field(default_factory=WeakSet)
    """The members that this process has received. Weak, as those of a lost connection are never acknowledged."""
    failed_ms: int | None = None
    """When this process failed the chord. It then renews `#sent`, so that late members do not fail the chord again."""
    unsaved: dict[bytes, bytes] = field(default_factory=dict)
    """The records that this process has stored, and not yet saved."""
    saved_keys: set[bytes] = field(default_factory=set)
    """The entry and the copies that this process has saved or adopted. It deletes them when the chord has ended."""


class ChordKeeper:
    """Watches the unfinished chords of one process and result topic. Its thread runs only while it has work."""

    def __init__(self, store: Store, saved: SavedChords, expires_seconds: float) -> None:
        self._store = store
        self._saved = saved
        self._expires_ms = int(expires_seconds * 1000)
        self._interval_ms = self._expires_ms // 3
        """A chord is due for renewal this long after the last one."""
        self._watched: dict[bytes, _Watched] = {}
        """By the prefix of the chord's keys."""
        self._adopt_at_ms: int | None = None
        """When to read the saved chords next. None except in a worker's main process."""
        self._has_thread = False
        self._has_warned = False
        """Whether it has logged that the saved chords cannot be used."""
        self._lock = threading.Lock()
        """Guards the keys of `_watched`, their `received` and `unsaved`, and `_has_thread`."""
        self._stopped = threading.Event()

    def watch(self, member: Member, received: ReceivedTask | None = None) -> None:
        """Keep the chord of a member that has stored its part, or that this process has just `received`."""
        now_ms = wall_ms()
        sent_ms = min(member.sent_ms or now_ms, now_ms)
        with self._lock:
            new = _Watched(member, seen_ms=now_ms, renewed_ms=sent_ms, looked_ms=now_ms, held_ms=sent_ms)
            chord = self._watched.setdefault(member.prefix, new)
            if member.has_header:
                chord.member = member
            if received is not None:
                chord.received.add(received)
            chord.unsaved |= member.written
            self._start_thread()

    def start_adopting(self) -> None:
        """Watch the app's saved chords too, from now on."""
        with self._lock:
            self._adopt_at_ms = wall_ms()
            self._start_thread()

    def note_end(self, member: Member) -> None:
        """Delete the entry of a chord whose `#sent` this process has written. Unlike that, it would never expire."""
        with self._using_saved():
            through_outages("end a chord", partial(self._saved.delete, [member.prefix]), Retriable)

    def save_before_exit(self) -> None:
        """Save what no tick has saved yet."""
        with suppress(Retriable):  # the exit must not wait for the cluster to return
            self._save()

    def _start_thread(self) -> None:
        if not self._has_thread:
            self._has_thread = True
            threading.Thread(target=self._run, name="quorumlog-chords", daemon=True).start()

    def stop(self) -> None:
        """End the thread."""
        self._stopped.set()

    def _run(self) -> None:
        tick_seconds = min(self._expires_ms / 10_000, _TICK_SECONDS_MAX)  # a tenth of result_expires
        while not self._stopped.wait(tick_seconds):
            self.tend()
            with self._lock:
                if not self._watched and self._adopt_at_ms is None:
                    self._has_thread = False
                    return

    def tend(self) -> None:
        """Forget the chords that have ended, and renew or fail the others when that is due. Errors are only logged."""
        try:
            self._forget_ended()
            self._save()
            self._adopt_if_due()
            self._report_held()
            self._renew_if_due()
        except Exception as error:  # noqa: BLE001 - the next tick tries again
            if not self._stopped.is_set():
                _log.warning("cannot keep the results of unfinished chords from expiring: %s", error)

    @contextmanager
    def _using_saved(self) -> Iterator[None]:
        """Go on without saved chords if their topic or a body is refused: running chords do not need it."""
        try:
            yield
        except Retriable:
            raise
        except Exception as error:  # noqa: BLE001 - the app's serializer may raise anything
            if not self._has_warned:
                self._has_warned = True
                _log.error("chords cannot be saved, so they may not outlast a time without workers: %s", error)

    def _save(self) -> None:
        """Save the records that this process has stored since the last tick, and the entry of each new chord."""
        for chord in self._watched_chords():
            member = chord.member
            is_new = member.prefix not in chord.saved_keys
            with self._lock:
                copies = dict(chord.unsaved)
            if not (is_new or copies) or self._has_sent(member):
                continue
            with self._using_saved():
                chord.saved_keys |= {member.prefix, *copies}
                try:
                    self._saved.save(member, copies, with_entry=is_new)
                except Retriable:
                    if is_new:
                        chord.saved_keys.discard(member.prefix)
                    raise
                if is_new and self._has_sent(member):  # its `note_end` may have come before our entry
                    self._saved.delete([member.prefix])
            with self._lock:
                for key in copies:
                    chord.unsaved.pop(key, None)

    def _has_sent(self, member: Member) -> bool:
        return self._store.read([member.prefix + SENT.encode()])[0] is not None

    def _adopt_if_due(self) -> None:
        if self._adopt_at_ms is None or wall_ms() < self._adopt_at_ms:
            return
        with self._using_saved():
            for prefix, chord in self._saved.read().items():
                if chord.member is None:
                    self._saved.delete(chord.copies)
                elif chord.member.is_over():
                    self._saved.delete([prefix, *chord.copies])
                else:
                    self._adopt(chord.member, chord)
        self._adopt_at_ms = wall_ms() + self._interval_ms

    def _adopt(self, member: Member, saved: SavedChord) -> None:
        """Put back the chord's expired records, end it if that completes it, and watch it."""
        present = self._store.read(list(saved.copies)) if saved.copies else []
        copies = zip(saved.copies.items(), present, strict=True)
        self._store.renew({key: value for (key, value), record in copies if record is None})
        member.end_if_complete(self._store.write(member.prefix + _ADOPTED, str(wall_ms())))
        self.watch(member)
        with self._lock:
            self._watched[member.prefix].saved_keys |= {member.prefix, *saved.copies}

    def _watched_chords(self) -> list[_Watched]:
        with self._lock:
            return list(self._watched.values())

    def _forget(self, chord: _Watched) -> None:
        with self._lock:
            self._watched.pop(chord.member.prefix, None)

    def _forget_as_ended(self, chord: _Watched) -> None:
        with self._using_saved():
            self._saved.delete(sorted(chord.saved_keys))  # the entry is first
        self._forget(chord)

    def _holds_member(self, chord: _Watched) -> bool:
        """Whether a member of the chord waits or runs in this process: it is received, and not yet acknowledged."""
        with self._lock:
            return any(not one.acknowledged for one in chord.received)

    def _is_check_due(self, chord: _Watched, now_ms: int) -> bool:
        """Whether to look up now if a chord has ended.

        That is done before a renewal, and whenever the chord has been watched twice as long as at the last lookup. So
        a quick chord is soon forgotten, and a slow one costs few lookups.
        """
        has_doubled = now_ms - chord.looked_ms >= chord.looked_ms - chord.seen_ms
        return chord.failed_ms is None and (has_doubled or now_ms - chord.renewed_ms >= self._interval_ms)

    def _forget_ended(self) -> None:
        """Forget the chords that have ended, and learn of the renewals that other processes have made."""
        now_ms = wall_ms()
        chords = [chord for chord in self._watched_chords() if self._is_check_due(chord, now_ms)]
        if not chords:
            return
        sent_records = self._store.read([one.member.prefix + SENT.encode() for one in chords])
        renewals = self._store.read([one.member.prefix + _RENEWAL for one in chords])
        for chord, sent, renewal in zip(chords, sent_records, renewals, strict=True):
            chord.looked_ms = now_ms
            if sent is not None and not self._holds_member(chord):
                self._forget_as_ended(chord)
            elif renewal is not None:
                chord.renewed_ms = max(chord.renewed_ms, _renewal_of(renewal).at_ms)

    def _report_held(self) -> None:
        """Write `#held` for each chord of which this process holds a slow member.

        The header is stored too, because a renewal needs it to find the parts.
        """
        now_ms = wall_ms()
        for chord in self._watched_chords():
            if now_ms - chord.held_ms >= self._interval_ms // 2 and self._holds_member(chord):
                chord.member.store_header()
                self._store.write(chord.member.prefix + _HELD, str(now_ms))
                chord.held_ms = now_ms

    def _renew_if_due(self) -> None:
        """If any chord is due for renewal, renew all that are at least halfway to being due."""
        now_ms = wall_ms()
        chords = self._watched_chords()
        if all(now_ms - one.renewed_ms < self._interval_ms for one in chords):
            return
        to_scan = []  # chords whose keys are not known, so that only a scan of the topic finds their records
        for chord in chords:
            if now_ms - chord.renewed_ms < self._interval_ms // 2:  # those that will soon be due can share a scan
                continue
            (sent,) = self._store.read([chord.member.prefix + SENT.encode()])
            if sent is not None or chord.failed_ms is not None:
                self._renew_sent_or_forget(chord, sent)
            elif (records := chord.member.look_up_records()) is not None:
                self._renew(chord, records)
            elif self._takes_turn_to_scan(chord):
                to_scan.append(chord)
        if to_scan:
            found = self._scan(to_scan)
            for chord in to_scan:
                self._renew(chord, list(found[chord.member.prefix].values()))

    def _renew_sent_or_forget(self, chord: _Watched, sent: Record | None) -> None:
        """Renew the `#sent` of an ended chord while a member may still finish. Otherwise forget the chord.

        Without `#sent`, a late member would take the chord for lost, and fail it.
        """
        now_ms = wall_ms()
        has_failed_lately = chord.failed_ms and now_ms < chord.failed_ms + PATIENCE_EXPIRIES * self._expires_ms
        if sent is not None and (has_failed_lately or self._holds_member(chord)):
            self._store.renew(_values_of([sent]))
            chord.renewed_ms = now_ms
        else:
            self._forget_as_ended(chord)

    def _takes_turn_to_scan(self, chord: _Watched) -> bool:
        """Whether this process should scan for the chord. All that watch it find it due at once, and one is enough."""
        key = chord.member.prefix + _SCAN
        (last_scan,) = self._store.read([key])
        if wall_ms() - _time_of(last_scan) < self._interval_ms // 2:
            return False
        self._store.write(key, str(wall_ms()))
        return True

    def _scan(self, chords: Sequence[_Watched]) -> dict[bytes, dict[bytes, Record]]:
        """Read the whole topic, and return the latest header and parts of these chords, by prefix and by key."""
        members = {one.member.prefix: one.member for one in chords}
        found: dict[bytes, dict[bytes, Record]] = {prefix: {} for prefix in members}
        lengths = {len(prefix) for prefix in members}
        for record in self._store.scan():
            key = record.key or b""
            for length in lengths:
                prefix = key[:length]
                if prefix in members and members[prefix].is_kept(key):
                    found[prefix][key] = record
        return found

    def _renew(self, chord: _Watched, records: Sequence[Record]) -> None:
        """Write the header and the parts again, or fail the chord if it has waited too long."""
        now_ms = wall_ms()
        prefix = chord.member.prefix
        stored, held, adopted = self._store.read([prefix + _RENEWAL, prefix + _HELD, prefix + _ADOPTED])
        is_late = now_ms - chord.renewed_ms > self._expires_ms
        has_any_record = bool(stored or held or adopted or records)
        if is_late and not has_any_record:
            # This process was paused for so long that all has expired, perhaps a `#sent` too. So do not fail the chord.
            self._forget(chord)
            return
        previous = self._first_renewal(chord, now_ms) if stored is None else _renewal_of(stored)
        # Progress is a change in the number of records, or else a worker's report that it holds a member.
        has_changed = len(records) != previous.record_count
        progressed_ms = now_ms if has_changed else max(previous.progressed_ms, _time_of(held))
        renewal = _Renewal(now_ms, len(records), progressed_ms, previous.patience_ms)
        # Write this first, so that other processes do not start a renewal of their own.
        offset = self._store.write(prefix + _RENEWAL, json.dumps(renewal))
        if now_ms - progressed_ms < renewal.patience_ms:
            through_outages("renew a chord", partial(self._store.renew, _values_of(records)), Retriable)
        elif chord.member.give_up(self._cause(now_ms - progressed_ms), last_write_offset=offset):
            chord.failed_ms = now_ms
        else:  # the chord has ended meanwhile, or another process is ending it
            self._forget(chord)
        chord.renewed_ms = now_ms

    def _first_renewal(self, chord: _Watched, now_ms: int) -> _Renewal:
        """Return the values to start from when the chord has no `#renewal`. Warns if its parts may have expired."""
        patience_ms = PATIENCE_EXPIRIES * self._expires_ms
        unwatched_ms = now_ms - chord.renewed_ms
        if unwatched_ms > self._expires_ms:
            _log.warning(
                "chord %s had no worker for longer than result_expires (%g s). It fails if a worker was killed before "
                "it had saved a result of the chord",
                chord.member.chord_name,
                self._expires_ms / 1000,
            )
            # A part may be lost already, so fail sooner: after twice the time that the chord went without renewal.
            patience_ms = min(patience_ms, 2 * unwatched_ms)
        return _Renewal(at_ms=chord.renewed_ms, record_count=0, progressed_ms=now_ms, patience_ms=patience_ms)

    def _cause(self, idle_ms: int) -> str:
        return (
            f"no task of the chord has run for {idle_ms / 1000:.0f} s, and result_expires is "
            f"{self._expires_ms / 1000:g} s. The others were lost, wait in a queue, or have expired results: "
            "raise result_expires"
        )


def _values_of(records: Sequence[Record]) -> dict[bytes, bytes | None]:
    return {record.key or b"": record.value for record in records}


def _time_of(record: Record | None) -> int:
    """Return the time in `#held` or `#scan`, or 0 without the record."""
    return 0 if record is None else int(record.value or b"")


def _renewal_of(record: Record) -> _Renewal:
    return _Renewal(*json.loads(record.value or b""))
