"""Copies of unfinished chords, in a topic without a retention time, so that they outlast a time without workers.

    PREFIX         The chord's *entry*: one member's id and body, from which any worker of the app can watch the chord.
    PREFIX + NAME  A copy of the record with that key in the result topic: the header, `#grown` or a part.

Whoever ends a chord deletes its entry. A copy without an entry is left over, and may be deleted by anybody.
"""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from kombu.utils.encoding import ensure_bytes

from quorumlog.celery.chords import Member, tag_of
from quorumlog.celery.store import Store

TOPIC_SUFFIX = ".chords"
_PREFIX_HEADER = "chord"


@dataclass(slots=True)
class SavedChord:
    """What the topic has of one chord."""

    member: Member | None = None
    """From the entry. None if the chord has ended."""
    copies: dict[bytes, bytes] = field(default_factory=dict)


class SavedChords:
    """The saved chords of one app. Apps can share a result topic, but only a chord's own app can send its body."""

    def __init__(self, backend: Any, store: Store) -> None:
        self._backend = backend
        self._store = store
        with backend.app.connection_for_write() as broker:  # never opened
            self._app_name = json.dumps([backend.app.main, broker.virtual_host]).encode()

    def save(self, member: Member, copies: Mapping[bytes, bytes], *, with_entry: bool) -> None:
        """Store copies of a chord's records. The entry goes first, so that they are never taken for left over."""
        entry = {member.prefix: ensure_bytes(self._backend.encode([member.task_id, member.body]))} if with_entry else {}
        self._store.write_all({**entry, **copies}, {"app": self._app_name, _PREFIX_HEADER: member.prefix})

    def delete(self, keys: Iterable[bytes]) -> None:
        """Delete entries and copies."""
        self._store.write_all(dict.fromkeys(keys), {})

    def read(self) -> dict[bytes, SavedChord]:
        """Return the app's chords by prefix."""
        chords: dict[bytes, SavedChord] = {}
        for key, record in {one.key: one for one in self._store.scan()}.items():
            headers = dict(record.headers)
            if key is None or record.value is None or headers.get("app") != self._app_name:
                continue
            prefix = headers[_PREFIX_HEADER] or b""
            chord = chords.setdefault(prefix, SavedChord())
            if key == prefix:
                task_id, body = self._backend.decode(record.value)
                chord.member = Member(self._backend, body, tag_of(body) or {}, task_id)
            else:
                chord.copies[key] = record.value
        return chords
