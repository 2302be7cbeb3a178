"""Reports routes that widen a user's access. The search grows with users times routes, so it runs in steps."""

from collections.abc import Iterator
from itertools import islice
from typing import Final, override

from quorumlog.common.findings import finding
from quorumlog.node.amqp.route_reach import RouteReach
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.proto import client_pb2 as pb

FIRST_STEPS: Final = 2000
STEPS_PER_TICK: Final = 200
SHOWN_MAX: Final = {pb.WARNING: 20, pb.INFO: 3}


class RouteReview(Service):
    """The leader of `__cluster` searches when it is asked after a change, and reports the last result meanwhile."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self._versions = 0, 0, 0
        self._search: Iterator[pb.Finding | None] | None = None
        self._found: list[pb.Finding] = []
        self._result: list[pb.Finding] = []

    @override
    def findings(self) -> Iterator[pb.Finding]:
        catalogue = self._context.catalogue
        if not (catalogue.security.enabled and self._context.cluster.decides):
            return
        versions = catalogue.security.version, catalogue.catalogue_version, catalogue.amqp.version
        if self._search is None and versions != self._versions:
            self._search = RouteReach(catalogue).findings()
            self._versions = versions
            self._found = []
            self._advance(FIRST_STEPS)
        for severity, count in SHOWN_MAX.items():
            yield from islice((one for one in self._result or self._found if one.severity == severity), count)
        if self._search is not None:
            message = "the check for routes that widen a user's access is still running, so its findings may be old"
            yield finding(pb.INFO, "ROUTE_CHECK_RUNNING", "routes", message, "run quorumlog doctor again in a minute")

    @override
    def tick(self, now: float) -> None:
        self._advance(STEPS_PER_TICK)

    def _advance(self, steps: int) -> None:
        if self._search is not None:
            try:
                taken = list(islice(self._search, steps))
            except Exception:
                self._search = None
                self._versions = (0, 0, 0)  # or it would pass for a finished search
                raise
            self._found += filter(None, taken)
            if len(taken) < steps:
                self._search = None
                self._result = self._found
