"""The newest cluster metadata that any node has applied."""

from collections.abc import Callable
from typing import override

from quorumlog.chaos.sim.cluster.watching import Watcher
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID
from quorumlog.node.replica.machine import CommandMachine
from quorumlog.node.replica.replica import Replica
from quorumlog.node.storage.log.entry import EntryHeader

Condition = Callable[[Catalogue], object]


class CommittedMetadata(Watcher):
    """Lets checks compare what a client was told with what is committed."""

    def __init__(self) -> None:
        self.catalogue = Catalogue()
        self.unmet: list[Condition] = []
        """Expected conditions; each is removed at the first commit that meets it."""
        self._index = 0

    def expect(self, condition: Condition) -> None:
        if not condition(self.catalogue):
            self.unmet.append(condition)

    @override
    def on_applied(self, node_id: int, replica: Replica, header: EntryHeader, value: object) -> None:
        if replica.group_id == CLUSTER_GROUP_ID and header.index > self._index:
            assert isinstance(replica.machine, CommandMachine)
            assert isinstance(replica.machine.state_machine, Catalogue)
            self._index = header.index
            self.catalogue = replica.machine.state_machine
            self.unmet = [condition for condition in self.unmet if not condition(self.catalogue)]
