"""Reads a queue from a cursor, within the bounds of one request."""

import re
from collections.abc import AsyncGenerator
from typing import Final

from quorumlog.aio.cluster import Deadline
from quorumlog.aio.queueing.queue_calls import RemoteQueue
from quorumlog.aio.queueing.search import PAGE_MESSAGES, records_of
from quorumlog.common.text import folded
from quorumlog.console.accounts import TIMEOUT, Account
from quorumlog.console.arguments import OFFSET_MAX, Arguments, Json, whole_number
from quorumlog.console.search import BYTES_MAX, RECORDS_MAX, SECONDS_MAX
from quorumlog.console.viewing import View
from quorumlog.records import Record
from quorumlog.tools.operations.messages.deaths import Death, Deaths

GROUP_CHARACTERS: Final = 200
_IDS: Final = re.compile(r"\b[0-9a-f]{8}(?:-?[0-9a-f]{4}){3,}\b|\b0x[0-9a-f]{6,}|\d{4,}", re.IGNORECASE)


class QueueWalk:
    """A cursor is `partition:offset`. A count or download adds `:end`, so that it finishes while the queue grows."""

    def __init__(self, account: Account, view: View, arguments: Arguments, *, counting: bool) -> None:
        partition, _, rest = arguments.text("cursor", "0:0").partition(":")
        offset, _, end = rest.partition(":")
        self._partition = whole_number("a cursor's partition", partition)
        self._offset = whole_number("a cursor's offset", offset, 0, OFFSET_MAX)
        self._end = whole_number("a cursor's end", end or 0, 0, OFFSET_MAX)
        self.more = True
        """Whether the queue may have further messages."""
        self.view = view
        self._client = account.client
        self._deaths: Deaths | None = None
        """Set once `matches` has been given the queue."""
        self._counting = counting
        self._error = _first_line(arguments.text("error", ""))
        self._died_in = arguments.text("died_in", "")
        self._error_text = folded(arguments.text("error_text", ""))
        self._state = arguments.choice("state", ("all", "retrying"))
        self.selects = bool(view.filter or self._state != "all" or self._error or self._error_text or self._died_in)
        self._scanned = 0
        self._bound_reached = False

    async def matches(
        self, queue: RemoteQueue, page_size: int = PAGE_MESSAGES
    ) -> AsyncGenerator[tuple[Record, int | None]]:
        """Yield matches with the times of their arrival, up to a bound. Another call continues."""
        bound = Deadline(SECONDS_MAX)
        last = self._scanned + RECORDS_MAX
        scanned_bytes = 0
        self._bound_reached = False
        self._deaths = self._deaths or Deaths(self._client, queue.queue.name)
        self.more = self._partition < queue.partitions
        while self.more and not self._bound_reached:
            peeked = await queue.peek(self._partition, self._offset, page_size, Deadline(TIMEOUT))
            await self.view.prepare(records := records_of(queue.queue.topic, self._partition, peeked))
            await self._deaths.prepare(records)
            if self._counting:
                self._end = self._end or peeked.end_offset
            for record, appended_ms in zip(records, peeked.appended_ms, strict=True):
                self._offset = record.offset + 1
                self._scanned = self._scanned + 1
                if self._has_state(record) and self._in_group(record) and self.view.filter.matches(record):
                    yield record, appended_ms
            if not records or 0 < self._end <= self._offset:
                self._partition = self._partition + 1
                self._offset = 0
                self._end = 0
                self.more = self._partition < queue.partitions
            scanned_bytes += peeked.ByteSize()
            self._bound_reached = self._scanned >= last or scanned_bytes >= BYTES_MAX or bound.passed

    def death_of(self, record: Record) -> Death | None:
        """Return the death of a match, if it is a dead letter."""
        assert self._deaths is not None
        return self._deaths.of(record)

    def _has_state(self, record: Record) -> bool:
        return self._state == "all" or (record.state is not None and record.state.status == self._state)

    def _in_group(self, record: Record) -> bool:
        if not (self._error or self._error_text or self._died_in):
            return True
        if (death := self.death_of(record)) is None or self._died_in not in ("", death.queue):
            return False
        group = group_of(death)
        return self._error in ("", group) and any(self._error_text in folded(one) for one in (group, death.error))

    def progress(self) -> Json:
        """Return the keys that every response of a walk has."""
        return {
            "cursor": f"{self._partition}:{self._offset}" + (f":{self._end}" if self._end else ""),
            "more": self.more,
            "scanned": self._scanned,
            "bound_reached": self.more and self._bound_reached,
            **self.view.unreadable_json(),
        }


def group_of(death: Death) -> str:
    """Return what the dead letters of one cause share. Ids become `#`; short numbers stay, as statuses do."""
    return _first_line(death.error) or _first_line(death.reason) or "unknown"


def _first_line(error: str) -> str:
    return _IDS.sub("#", error.strip().partition("\n")[0][:GROUP_CHARACTERS]).strip()
