"""Tells of the readers that were ended to make room at a limit: in the log, the audit log, `doctor` and counters."""

import logging
from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple, override

from quorumlog.common.findings import finding
from quorumlog.common.findings.holds import KIND_NAMES, reader_named
from quorumlog.common.text import first_few
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.proto import client_pb2 as pb

SHOWN_SECONDS: Final = 24 * 3600.0
SHOWN_MAX: Final = 1000

log = logging.getLogger(__name__)


class _Release(NamedTuple):
    at: float
    reader: str
    records: int


class ReleaseReports(Service):
    """The releases that this node has made since it started."""

    def __init__(self, context: BrokerContext) -> None:
        self.readers = 0
        self.records = 0
        """How many unread records those readers had."""
        self._context = context
        self._latest: deque[_Release] = deque(maxlen=SHOWN_MAX)

    def report(self, kind: pb.ReaderKind.ValueType, name: str, records: int) -> None:
        """Call this once the reader is gone."""
        reader = reader_named(kind, name)
        self.readers += 1
        self.records += records
        self._latest.append(_Release(self._context.clock.now(), reader, records))
        log.warning("ended the unused %s with %d unread records, because a limit is reached", reader, records)
        details = {"kind": KIND_NAMES[kind], "name": name, "records": records}
        self._context.registry.audit("reader_released", details)

    @override
    def findings(self) -> Iterator[pb.Finding]:
        """The releases of the last day."""
        since = self._context.clock.now() - SHOWN_SECONDS
        if recent := [one for one in reversed(self._latest) if one.at >= since]:
            readers = first_few([f"{one.reader} ({one.records:,} unread records)" for one in recent])
            yield finding(
                pb.WARNING,
                "READERS_RELEASED",
                self._context.node_id,
                f"a limit was reached, so it ended unused readers to make room: {readers}",
                "none, unless one of them returns; this warning ends after a day. "
                "A program that takes a new group name at each start should delete its group when it ends",
            )
