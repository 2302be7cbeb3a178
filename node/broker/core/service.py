"""The life cycle that all parts of a broker share."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import TypeVar

from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.metadata.changes import CatalogueChange
from quorumlog.node.replica.replica import Replica
from quorumlog.proto import client_pb2 as pb


class Service:
    """A part of the broker. Its methods are optional hooks: the broker calls only those that a subclass overrides."""

    def on_leader(self, leader: LeaderTerm) -> None:
        """This node has become the leader of a Raft group.

        Called once the term's first entry is applied, and the group's topic is known and not being restored.
        """

    def before_resigning(self, leader: LeaderTerm) -> None:
        """Propose any deferred entries now: leadership is about to be transferred, or the node is about to stop.

        The transfer may fail, in which case this node goes on leading.
        """

    def on_resigned(self, leader: LeaderTerm) -> None:
        """Leadership has ended: the replica was deposed, stopped, replaced or deleted. Called once per `on_leader`."""

    def on_progress(self, replicas: Collection[Replica]) -> None:
        """These replicas have new records, a new log start or another role, or were removed."""

    def on_metadata(self, change: CatalogueChange) -> None:
        """The cluster metadata has changed, and replicas were created or deleted to match it."""

    def tick(self, now: float) -> None:
        """Do periodic work."""

    def flush(self) -> None:
        """Called at the end of an event-loop iteration."""

    def trim_limit(self, replica: Replica, index: int) -> int:
        """Return the index, at most `index`, up to which this service lets the leader trim the log.

        Limits that come from replicated state are in `PartitionMachine`.
        """
        return index

    def release_log(self, leader: LeaderTerm, index: int, size_bytes: int) -> None:
        """Append new copies of what this service still needs from entries up to `index`, so they can be trimmed.

        Called when `PartitionMachine.index_limit` is the only obstacle to the trim, for example because of a pending
        timer. `size_bytes` is the size of the log through `index`.
        """

    def findings(self) -> Iterable[pb.Finding]:
        """Return the problems to report to an operator."""
        return ()

    def describe(self, status: pb.StatusResponse) -> None:
        """Fill in this service's part of the node's status response."""


ServiceT = TypeVar("ServiceT", bound=Service)


class Services:
    """For each method of `Service`, its overrides in the order in which the services were added."""

    def __init__(self) -> None:
        self.on_leader: list[Callable[[LeaderTerm], None]] = []
        self.before_resigning: list[Callable[[LeaderTerm], None]] = []
        self.on_resigned: list[Callable[[LeaderTerm], None]] = []
        self.on_progress: list[Callable[[Collection[Replica]], None]] = []
        self.on_metadata: list[Callable[[CatalogueChange], None]] = []
        self.tick: list[Callable[[float], None]] = []
        self.flush: list[Callable[[], None]] = []
        self.trim_limit: list[Callable[[Replica, int], int]] = []
        self.release_log: list[Callable[[LeaderTerm, int, int], None]] = []
        self.findings: list[Callable[[], Iterable[pb.Finding]]] = []
        self.describe: list[Callable[[pb.StatusResponse], None]] = []

    def add(self, service: ServiceT) -> ServiceT:
        """Add a service, and return it."""
        for name, overrides in vars(self).items():
            if getattr(type(service), name) is not getattr(Service, name):
                overrides.append(getattr(service, name))
        return service
