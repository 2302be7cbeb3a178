"""The audit log: one JSON object per administrative action, refusal or failed login."""

from __future__ import annotations

import json
import logging
from collections import Counter
from datetime import UTC, datetime
from typing import Final

from quorumlog.node.api.context import RequestContext
from quorumlog.node.broker.broker import Broker

log = logging.getLogger("quorumlog.audit")

REFUSALS_PER_SECOND: Final = 20
"""For each principal. Further ones are only counted, so that a client cannot fill the disk."""


class AuditLog:
    """Writes to the logger `quorumlog.audit`, once the node is in a cluster."""

    def __init__(self) -> None:
        self.broker: Broker | None = None
        self._refusals: Counter[str | None] = Counter()

    def record(self, context: RequestContext, event: str, **details: object) -> None:
        """Log an event."""
        self._write(event=event, principal=context.principal, host=context.host, listener=context.listener, **details)

    def refusal(self, context: RequestContext, event: str, **details: object) -> None:
        """Log an event under the rate limit."""
        if self.broker is not None:
            if not self._refusals:
                self.broker.timers.at(self.broker.clock.now() + 1, self._summarize)
            self._refusals[context.principal] += 1
            if self._refusals[context.principal] <= REFUSALS_PER_SECOND:
                self.record(context, event, **details)

    def _summarize(self) -> None:
        for principal, count in self._refusals.items():
            if count > REFUSALS_PER_SECOND:
                self._write(event="suppressed", principal=principal, count=count - REFUSALS_PER_SECOND)
        self._refusals.clear()

    def _write(self, **fields: object) -> None:
        if self.broker is not None:
            time = datetime.fromtimestamp(self.broker.clock.wall_ms() / 1000, UTC).isoformat(timespec="milliseconds")
            log.info("%s", json.dumps({"time": time, "node": self.broker.node_id, **fields}))
