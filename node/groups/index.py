"""Sorts the groups of one `__groups` partition by use, so that routine work need not visit the abandoned ones."""

from collections import OrderedDict
from collections.abc import Callable, Iterable

from quorumlog.common.findings.archives import is_archive_group
from quorumlog.node.groups.group import Group


class GroupIndex:
    """Derived from the state, and never stored. Each group is in either `in_use` or `empty`."""

    def __init__(self, groups: Iterable[Group] = ()) -> None:
        self.in_use: dict[str, Group] = {}
        """The groups with members or an open transaction."""
        self.empty: OrderedDict[str, Group] = OrderedDict()
        """First those that read no topic, then the others in the order of their last use."""
        self.archives: dict[str, Group] = {}
        """Those of either kind to which archivers commit."""
        self._topic_ids: set[bytes] = set()
        """At least the topics that an empty group reads."""
        self._recount_above = 0
        for group in sorted(groups, key=_last_use):
            self.touch(group)

    def touch(self, group: Group) -> None:
        """Note that a group is new or has changed."""
        if is_archive_group(group.name):
            self.archives[group.name] = group
        if group.size or group.transactions.open:
            self.empty.pop(group.name, None)
            self.in_use[group.name] = group
        else:
            self.in_use.pop(group.name, None)
            self.empty[group.name] = group
            self.empty.move_to_end(group.name, last=bool(group.offsets or group.starts))
            self._topic_ids |= group.topic_ids()
            if len(self._topic_ids) > self._recount_above:  # a follower never asks which topics are deleted
                self._topic_ids = set().union(*map(Group.topic_ids, self.empty.values()))
                self._recount_above = 2 * len(self._topic_ids) + len(self.empty)

    def remove(self, name: str) -> None:
        """Note that a group was deleted, which only an empty one can be."""
        del self.empty[name]
        self.archives.pop(name, None)

    def with_deleted_topics(self, exists: Callable[[bytes], object]) -> list[Group]:
        """The groups that read a topic that no longer exists."""
        found = [group for group in self.in_use.values() if not all(map(exists, group.topic_ids()))]
        if deleted := {topic_id for topic_id in self._topic_ids if not exists(topic_id)}:
            stale = [group for group in self.empty.values() if deleted & group.topic_ids()]
            self._topic_ids -= deleted.difference(*map(Group.topic_ids, stale))
            found += stale
        return found


def _last_use(group: Group) -> tuple[int, int]:
    return group.last_active_hour, max((one.committed_at_ms for one in group.offsets.values()), default=0)
