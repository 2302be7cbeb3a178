"""Keeps a slow chord's records from expiring, and fails a chord that will never end.

The result topic deletes records after `result_expires`. So each process watches the unfinished chords whose members it
has received or run, and *renews* their records, by writing them again before they expire. A chord that ends within a
third of `result_expires` is never renewed.

A Celery *chord* runs several tasks, its *members*, and then one more task, its *body*. Its records are the *header*,
which lists the members, a *part* with the result of each member that has ended, and `#sent` once the body was sent or
the chord has failed. The processes coordinate through three more keys:

    #renewal  When its records were last written again, and when it fails.
    #held     When a worker last had a member that was waiting or running.
    #scan     When a process last began to search the whole topic for its records.

A missing part looks the same whether its member is still in a queue, or it has expired while no process watched. So
only time tells that a chord is lost: it fails when no worker has had a member for too long.
"""

import json
import logging
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, Protocol
from weakref import WeakSet

from quorumlog.celery.chords import SENT, Member
from quorumlog.celery.store import Store, through_outages
from quorumlog.errors import Retriable
from quorumlog.records import Record
from quorumlog.util.clock import wall_ms

PATIENCE_EXPIRIES = 30
"""A chord fails when no worker has held one of its members for this many times `result_expires`."""
_RENEWAL = b"#renewal"
_HELD = b"#held"
_SCAN = b"#scan"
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


class ChordKeeper:
    """Watches the unfinished chords of one process and result topic. Its thread runs only while there are any."""

    def __init__(self, store: Store, expires_seconds: float) -> None:
        self._store = store
        self._expires_ms = int(expires_seconds * 1000)
        self._interval_ms = self._expires_ms // 3
        """A chord is due for renewal this long after the last one."""
        self._watched: dict[bytes, _Watched] = {}
        """By the prefix of the chord's keys."""
        self._has_thread = False
        self._lock = threading.Lock()
        """Guards the keys of `_watched`, their `received`, and `_has_thread`."""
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
                if not self._watched:
                    self._has_thread = False
                    return

    def tend(self) -> None:
        """Forget the chords that have ended, and renew or fail the others when that is due. Errors are only logged."""
        try:
            self._forget_ended()
            self._report_held()
            self._renew_if_due()
        except Exception as error:  # noqa: BLE001 - the next tick tries again
            if not self._stopped.is_set():
                _log.warning("cannot keep the results of unfinished chords from expiring: %s", error)

    def _watched_chords(self) -> list[_Watched]:
        with self._lock:
            return list(self._watched.values())

    def _forget(self, chord: _Watched) -> None:
        with self._lock:
            self._watched.pop(chord.member.prefix, None)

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
                self._forget(chord)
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
            self._store.renew([sent])
            chord.renewed_ms = now_ms
        else:
            self._forget(chord)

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
        stored, held = self._store.read([prefix + _RENEWAL, prefix + _HELD])
        is_late = now_ms - chord.renewed_ms > self._expires_ms
        has_any_record = bool(stored or held or records)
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
            through_outages("renew a chord", partial(self._store.renew, records), Retriable)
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
                "chord %s is older than result_expires (%g s). If one of its tasks ended longer ago than that, the "
                "result is lost and the body never runs: raise result_expires",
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


def _time_of(record: Record | None) -> int:
    """Return the time in `#held` or `#scan`, or 0 without the record."""
    return 0 if record is None else int(record.value or b"")


def _renewal_of(record: Record) -> _Renewal:
    return _Renewal(*json.loads(record.value or b""))
