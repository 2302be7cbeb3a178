"""Lets a service find out whether it may read the registry, without a refusal in the audit log and in `doctor`."""

from typing import Final

from quorumlog.aio.cluster import Cluster
from quorumlog.aio.managing.security import Step, refused_steps
from quorumlog.errors import NotAuthorized, QuorumlogError
from quorumlog.proto.names import SCHEMAS_TOPIC
from quorumlog.util.clock import monotonic

REMEMBER_SECONDS: Final = 10.0


class ReadPermission:
    """The permission of one client's user to read the registry's topic."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._obstacle: QuorumlogError | None = None
        self._valid_until = 0.0

    async def check(self, timeout: float) -> None:
        """Raise NotAuthorized, whether the topic exists or not.

        Raises other QuorumlogErrors if the cluster does not answer.
        """
        if monotonic() >= self._valid_until:
            self._obstacle = await self._ask(timeout)
            self._valid_until = monotonic() + REMEMBER_SECONDS
        if self._obstacle is not None:
            raise self._obstacle.with_traceback(None)

    async def _ask(self, timeout: float) -> QuorumlogError | None:
        refused = await refused_steps(self._cluster, [Step("fetch", SCHEMAS_TOPIC)], timeout)
        return NotAuthorized(f"the user may not read topic {SCHEMAS_TOPIC!r}") if refused else None
