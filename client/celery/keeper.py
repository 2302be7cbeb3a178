"""Keeps a slow chord's records from expiring, and fails a chord that will never end.

The result topic deletes records after `result_expires`. So each process watches the unfinished chords whose members it
has run, and writes their records again in time. The processes take turns through the chord's record `#renewal`.
A chord that ends within a third of `result_expires` is never written again.

A missing part looks the same whether its member is still to run, or it has expired while no process watched. So only
time tells that a chord is lost: it fails when no member has ended for too long.
"""

import json
import logging
import threading
from collections.abc import Collection
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from quorumlog.celery.chords import CLAIM, SENT, Member
from quorumlog.celery.store import Store, through_outages
from quorumlog.errors import Retriable
from quorumlog.records import Record
from quorumlog.util.clock import wall_ms

PATIENCE_EXPIRIES = 30
"""A chord fails when none of its members has ended for so many times `result_expires`."""
_RENEWAL = b"#renewal"
_TICK_SECONDS_MAX = 5.0

_log = logging.getLogger("quorumlog")


class _Renewal(NamedTuple):
    """The latest time that a chord's records were written again."""

    at_ms: int
    records: int
    """How many the chord had."""
    progressed_ms: int
    """When that number was last seen to change."""
    patience_ms: int
    """How long after `progressed_ms` the chord fails."""


@dataclass(slots=True)
class _Watched:
    """A chord that had not ended when this process last looked."""

    member: Member
    """One that this process has run."""
    seen_ms: int
    """When this process began to watch."""
    renewed_ms: int
    """As far as this process knows, none of its records is older."""
    looked_ms: int
    """When this process last asked whether it has ended."""
    failed_ms: int | None = None
    """When this process failed it. It then renews `#sent`, so that late members do not fail it again."""


class ChordKeeper:
    """One for each process and result topic. Its thread runs only while it watches a chord."""

    def __init__(self, store: Store, expires_seconds: float) -> None:
        self._store = store
        self._expires_ms = int(expires_seconds * 1000)
        self._interval_ms = self._expires_ms // 3
        self._watched: dict[bytes, _Watched] = {}
        """By the prefix of the chord's keys."""
        self._has_thread = False
        self._lock = threading.Lock()
        """Guards the keys of `_watched`, and `_has_thread`."""
        self._stopped = threading.Event()

    def watch(self, member: Member) -> None:
        """Keep the chord of a member that has stored its part."""
        now_ms = wall_ms()
        sent_ms = min(member.sent_ms or now_ms, now_ms)
        with self._lock:
            self._watched.setdefault(member.prefix, _Watched(member, now_ms, sent_ms, now_ms))
            if not self._has_thread:
                self._has_thread = True
                threading.Thread(target=self._run, name="quorumlog-chords", daemon=True).start()

    def forget(self, prefix: bytes) -> None:
        """Stop watching a chord that has ended."""
        with self._lock:
            self._watched.pop(prefix, None)

    def stop(self) -> None:
        """End the thread."""
        self._stopped.set()

    def _run(self) -> None:
        while not self._stopped.wait(min(self._expires_ms / 10_000, _TICK_SECONDS_MAX)):
            self.tend()
            with self._lock:
                if not self._watched:
                    self._has_thread = False
                    return

    def tend(self) -> None:
        """Forget the chords that have ended, and renew or fail the others when that is due. Errors are only logged."""
        try:
            self._look()
            self._renew_if_due()
        except Exception as error:  # noqa: BLE001 - the next tick tries again
            if not self._stopped.is_set():
                _log.warning("cannot keep the results of unfinished chords from expiring: %s", error)

    def _all(self) -> list[_Watched]:
        with self._lock:
            return list(self._watched.values())

    def _look(self) -> None:
        """Ask about each chord at doubling intervals, and before renewing it."""
        now_ms = wall_ms()
        chords = [
            one
            for one in self._all()
            if one.failed_ms is None
            and (now_ms - one.looked_ms >= one.looked_ms - one.seen_ms or now_ms - one.renewed_ms >= self._interval_ms)
        ]
        if not chords:
            return
        sent = self._store.read([one.member.prefix + SENT.encode() for one in chords])
        renewals = self._store.read([one.member.prefix + _RENEWAL for one in chords])
        for chord, has_ended, renewal in zip(chords, sent, renewals, strict=True):
            chord.looked_ms = now_ms
            if has_ended is not None:
                self.forget(chord.member.prefix)
            elif renewal is not None:
                chord.renewed_ms = _renewal_of(renewal).at_ms

    def _renew_if_due(self) -> None:
        now_ms = wall_ms()
        chords = self._all()
        if all(now_ms - one.renewed_ms < self._interval_ms for one in chords):
            return
        # The names of a chord's parts are known only at its end, so this reads the whole topic. Chords that will soon
        # be due share the read.
        due = {one.member.prefix: one for one in chords if now_ms - one.renewed_ms >= self._interval_ms // 2}
        for prefix, records in self._records_of(due).items():
            self._renew(due[prefix], records)

    def _records_of(self, prefixes: Collection[bytes]) -> dict[bytes, dict[bytes, Record]]:
        """Return the latest records of these chords, by prefix and by the rest of their key."""
        found: dict[bytes, dict[bytes, Record]] = {prefix: {} for prefix in prefixes}
        lengths = {len(prefix) for prefix in prefixes}
        for record in self._store.scan():
            key = record.key or b""
            for length in lengths:
                if key[:length] in found:
                    found[key[:length]][key[length:]] = record
        return found

    def _renew(self, chord: _Watched, records: dict[bytes, Record]) -> None:
        now_ms = wall_ms()
        prefix = chord.member.prefix
        sent = records.get(SENT.encode())
        if sent is not None or chord.failed_ms is not None:
            if sent and chord.failed_ms and now_ms < chord.failed_ms + PATIENCE_EXPIRIES * self._expires_ms:
                self._store.renew([sent])
                chord.renewed_ms = now_ms
            else:
                self.forget(prefix)
            return
        records.pop(CLAIM.encode(), None)  # the order of claims decides who sends the body
        stored = records.pop(_RENEWAL, None)
        previous = self._first_renewal(chord, now_ms) if stored is None else _renewal_of(stored)
        if previous is None:
            self.forget(prefix)
            return
        progressed_ms = previous.progressed_ms if len(records) == previous.records else now_ms
        renewal = _Renewal(now_ms, len(records), progressed_ms, previous.patience_ms)
        offset = self._store.write(prefix + _RENEWAL, json.dumps(renewal))  # first, so that other processes wait
        if now_ms - progressed_ms < renewal.patience_ms:
            through_outages("renew a chord", partial(self._store.renew, list(records.values())), Retriable)
        elif chord.member.give_up(self._cause(now_ms - progressed_ms), offset):
            chord.failed_ms = now_ms
        else:
            self.forget(prefix)
        chord.renewed_ms = now_ms

    def _first_renewal(self, chord: _Watched, now_ms: int) -> _Renewal | None:
        """Return what stands in for a renewal that is not stored, or None if the chord may have ended long ago."""
        patience_ms = PATIENCE_EXPIRIES * self._expires_ms
        unwatched_ms = now_ms - chord.renewed_ms
        if unwatched_ms > self._expires_ms:
            _log.warning(
                "chord %s is older than result_expires (%g s). If one of its tasks ended longer ago than that, the "
                "result is lost and the body never runs: raise result_expires",
                chord.member.run,
                self._expires_ms / 1000,
            )
            if chord.member.is_redelivered:
                return None
            patience_ms = min(patience_ms, 2 * unwatched_ms)
        return _Renewal(chord.renewed_ms, 0, now_ms, patience_ms)

    def _cause(self, idle_ms: int) -> str:
        return (
            f"no task of the chord has ended for {idle_ms / 1000:.0f} s, and result_expires is "
            f"{self._expires_ms / 1000:g} s. The others were lost, are too slow, or their results have expired: "
            "raise result_expires"
        )


def _renewal_of(record: Record) -> _Renewal:
    return _Renewal(*json.loads(record.value or b""))
