"""Who may handle a delayed, scheduled or half message.

The owner is the principal that stored it. An empty owner leaves it to all writers, and an empty caller is not checked.
A timer also stores the last deletion of a user of its owner's name. So a later deletion shows that its owner is gone,
even if there is such a user again.
"""

from dataclasses import dataclass

from quorumlog.node.metadata.permissions import permits, refusal, topic_need
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.security.principals import as_deleted, deleted_user
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import HalfMessageState, RecordOwner, StoreTimers

type Owned = pb.Schedule | HalfMessageState | RecordOwner


@dataclass(frozen=True, slots=True)
class Caller:
    """A principal's permissions on the timers of one topic."""

    catalogue: CatalogueState
    topic: str
    name: str

    @property
    def handles_all(self) -> bool:
        """Whether it may handle the timers of every owner."""
        return not self.name or permits(self.catalogue, self.name, topic_need(self.catalogue, "alter", self.topic))

    def handles(self, owner: str) -> bool:
        """Whether it may see, resolve and replace that owner's timers."""
        return owner in ("", self.name) or self.handles_all

    def reads(self, owner: str) -> bool:
        """Whether it may see the record of a timer that it handles."""
        need = topic_need(self.catalogue, "read", self.topic)
        return self.name in ("", owner) or permits(self.catalogue, self.name, need)

    def refusal_of_all(self) -> pb.Error:
        """What it lacks for `handles_all`."""
        return refusal(self.catalogue, self.name, [topic_need(self.catalogue, "alter", self.topic)])

    def refusal(self, target: int | str) -> pb.Error:
        """The error for another user's timer or schedule."""
        error = self.refusal_of_all()
        what = f"schedule {target!r}" if isinstance(target, str) else "the message"
        error.message = f"{what} belongs to another user, and {error.message}"
        return error


def may_write(catalogue: CatalogueState, topic: str, owner: str) -> bool:
    """Whether an owner can still write to the topic."""
    return bool(owner) and permits(catalogue, owner, topic_need(catalogue, "write", topic))


def owner_of(catalogue: CatalogueState, timer: Owned) -> str:
    """The present name of its owner; see `as_deleted`."""
    was_deleted = catalogue.security.disowned_ms.get(timer.owner, 0) > timer.owner_since_ms
    return as_deleted(timer.owner) if was_deleted else timer.owner


def is_suspended(catalogue: CatalogueState, topic: str, schedule: pb.Schedule) -> bool:
    """Whether its owner may not write, or was deleted. That counts also while permissions are off."""
    owner = owner_of(catalogue, schedule)
    return bool(deleted_user(owner)) or (bool(owner) and not may_write(catalogue, topic, owner))


def set_owner(catalogue: CatalogueState, store: StoreTimers, owner: str) -> None:
    """Delayed messages can be millions, so their owner stays in the log, with the record."""
    since_ms = catalogue.security.disowned_ms.get(owner, 0)
    owned: list[Owned] = [*store.halves.values(), *store.schedules.values()]
    for timer in owned:
        timer.owner = owner
        timer.owner_since_ms = since_ms
    if owner and not owned:
        suffix = RecordOwner(owner=owner, owner_since_ms=since_ms).SerializeToString()
        store.records[:] = [record + suffix for record in store.records]


def owner_of_record(catalogue: CatalogueState, record: bytes) -> str:
    """The owner of a delayed message."""
    return owner_of(catalogue, RecordOwner.FromString(record))
