"""Decides when a temporary `Consume` group has ended."""

from __future__ import annotations

from collections import defaultdict
from math import inf
from typing import Final

from quorumlog.node.broker.groups import GroupsHandler
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.proto import client_pb2 as pb

REOPEN_SECONDS: Final = 30.0
"""How long a temporary group waits for a stream that has broken, or whose node has stopped, to be opened again."""
CHECK_SECONDS: Final = 0.5


class TemporaryGroups:
    """Watches the temporary groups that this node coordinates. A new coordinator begins the wait anew."""

    def __init__(self, catalogue: CatalogueState, groups: GroupsHandler) -> None:
        self._catalogue = catalogue
        self._groups = groups
        self._topics: dict[str, list[str]] = {}
        """By group, the topics that it reads through temporary queues."""
        self._listed_version = -1
        """The version of the cluster metadata from which `_topics` was made."""
        self._ends_at: dict[str, float] = {}
        """For each group without members: when it ends, in seconds of the monotonic clock."""
        self._check_at = -inf
        """When `ended` next looks at the groups."""

    def on_stream(self, group: str, *, is_done: bool) -> None:
        """A stream has joined or left. If its client is done, the group need not wait for it."""
        if is_done:
            self._ends_at[group] = -inf
            self._check_at = -inf
        else:
            self._ends_at.pop(group, None)

    def ended(self, now: float) -> dict[str, list[str]]:
        """By group, the topics whose temporary queues are due for deletion. They are named until they are gone."""
        if now < self._check_at:
            return {}
        self._check_at = now + CHECK_SECONDS
        self._list_topics()
        empty = filter(self._is_empty_here, self._topics)
        self._ends_at = {group: self._ends_at.get(group, now + REOPEN_SECONDS) for group in empty}
        return {group: self._topics[group] for group, ends_at in self._ends_at.items() if now >= ends_at}

    def _list_topics(self) -> None:
        if self._listed_version == self._catalogue.catalogue_version:
            return
        self._listed_version = self._catalogue.catalogue_version
        self._topics = defaultdict(list)
        for queue in self._catalogue.queues.values():
            if queue.temporary:
                self._topics[queue.group].append(queue.topic)

    def _is_empty_here(self, group: str) -> bool:
        coordinator = self._groups.coordinator_of(group)
        if isinstance(coordinator, pb.Error):
            return False
        return coordinator.is_share_group(group) and coordinator.refuse_unless_empty(group) is None
