"""What could not be asked. A result lists it under `unknown`, so that a gap never passes for zero."""

from collections.abc import Hashable, Iterable, Sequence

from quorumlog.aio.activity.admin import silent_nodes
from quorumlog.aio.cluster import Cluster
from quorumlog.common.findings import nodes_named
from quorumlog.console.arguments import Json
from quorumlog.util.clock import monotonic


class LastAnswers:
    """Remembers when each node, group or queue last answered one user."""

    def __init__(self) -> None:
        self._answered_at: dict[str, dict[Hashable, float]] = {}
        """By kind and then by name or id, in monotonic seconds."""

    def note(self, kind: str, answered: Iterable[Hashable], missing: Iterable[Hashable], at: float) -> None:
        """Note who has answered. Those that are not `missing` either are forgotten."""
        before = self._answered_at.get(kind, {})
        kept = {key: before[key] for key in missing if key in before}
        self._answered_at[kind] = kept | dict.fromkeys(answered, at)

    def note_one(self, kind: str, answered: Hashable, at: float) -> None:
        """Note an answer, and forget nobody."""
        self._answered_at.setdefault(kind, {})[answered] = at

    def unknown(self, kind: str, missing: Sequence[Hashable], what: str, reason: str) -> list[Json]:
        """Return one entry, or none if nothing is missing. Its age is None if none of the missing ever answered."""
        if not missing:
            return []
        answered_at = self._answered_at.get(kind, {})
        oldest = min((answered_at[key] for key in missing if key in answered_at), default=None)
        return [{"what": what, "reason": reason, "age_seconds": None if oldest is None else monotonic() - oldest}]

    def on_nodes(self, silent: Sequence[int], what: str) -> list[Json]:
        """Return the entry for `what` of the nodes that have not answered."""
        if not silent:
            return []
        reason = "it does not answer" if len(silent) == 1 else "they do not answer"
        return self.unknown("node", silent, f"{what} of {nodes_named(silent)}", reason)

    async def beyond(self, cluster: Cluster, answered: Iterable[int], what: str) -> list[Json]:
        """Note the nodes that have answered a request to all. Return the entry for `what` of the others."""
        heard = set(answered)
        silent = await silent_nodes(cluster, heard)
        self.note("node", heard, silent, monotonic())
        return self.on_nodes(silent, what)
