"""What an import will change, and what it leaves out."""

from collections import Counter
from dataclasses import asdict, dataclass, field
from typing import Final, override

from quorumlog.aio.managing.amqp import AmqpTopology
from quorumlog.common.acls import Acl
from quorumlog.errors import QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.definitions.document import Entry, Json

KINDS: Final = ("vhosts", "policies", "exchanges", "queues", "bindings")
"""The kinds of entries, in the order in which they are created."""
ACCESS_KINDS: Final = ("users", "acls", "tags", "permissions", "topic_permissions")
LimitOwner = tuple[str, str]
"""The scope, "vhost" or "user", and the name."""


@dataclass(frozen=True, slots=True)
class Present:
    """What the cluster has. `topics` are the names of topics and work queues that AMQP did not declare."""

    topology: AmqpTopology
    security: pb.SecuritySettings = field(default_factory=pb.SecuritySettings)
    topics: frozenset[str] = frozenset()
    work_queues: frozenset[str] = frozenset()
    limits: dict[LimitOwner, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Omission:
    """An entry of the file, or a part of one, that is not imported."""

    place: str
    name: str
    vhost: str | None
    reason: str

    @classmethod
    def of(cls, entry: Entry, reason: str) -> Omission:
        """Name the entry as its kind is usually named."""
        names = [str(entry.fields[key]) for key in ("name", "user", "source", "destination") if key in entry.fields]
        return cls(entry.place, " -> ".join(names), entry.fields.get("vhost"), reason)

    @override
    def __str__(self) -> str:
        name, vhost = f" {self.name!r}" if self.name else "", f" in vhost {self.vhost!r}" if self.vhost else ""
        return f"{self.place}{name}{vhost}: {self.reason}"


@dataclass(slots=True)
class Plan:
    """A step has the keyword arguments of a method of `client.amqp`."""

    steps: dict[str, list[tuple[Entry, Json]]] = field(default_factory=lambda: {kind: [] for kind in KINDS})
    security: pb.SecuritySettings = field(default_factory=pb.SecuritySettings)
    acls: set[Acl] = field(default_factory=set)
    """All ACLs that the file implies. `security` has only the new ones."""
    limits: dict[LimitOwner, tuple[Entry, int]] = field(default_factory=dict)
    """Each with the entry that sets it. 0 removes one."""
    imported: Counter[str] = field(default_factory=Counter)
    existing: Counter[str] = field(default_factory=Counter)
    skipped: list[Omission] = field(default_factory=list)
    """The entries of which nothing is imported."""
    partial: list[Omission] = field(default_factory=list)
    """The entries that are imported, each with a part that is not."""
    refused: list[Omission] = field(default_factory=list)
    """The entries that the cluster refused while the plan was applied."""
    warnings: list[str] = field(default_factory=list)
    is_unenforced: bool = False
    """Whether the file has users or permissions, and the cluster has permissions off."""

    def check_enforced(self) -> None:
        """Raise QuorumlogError if everyone could use what the file keeps for some."""
        if self.is_unenforced:
            raise QuorumlogError(
                "permissions are off, so the file's users and permissions would restrict nobody; nothing was imported",
                hint="run quorumlog acl enable --admin admin, and import as that user; or, for a cluster that "
                "everyone may use, run quorumlog amqp import --without-users",
            )

    def add(self, kind: str, entry: Entry, arguments: Json) -> None:
        """Add a step."""
        self.steps[kind].append((entry, arguments))
        self.imported[kind] += 1

    def skip(self, entry: Entry, reason: str) -> None:
        """Report an entry that is not imported."""
        self.skipped.append(Omission.of(entry, reason))

    def leave_out(self, entry: Entry, part: str) -> None:
        """Report a part that an imported entry lacks."""
        self.partial.append(Omission.of(entry, part))

    def report(self) -> Json:
        """The outcome, without any hashes."""
        kinds = [*KINDS, *ACCESS_KINDS]
        if self.imported["limits"] or self.existing["limits"]:
            kinds.append("limits")
        return {
            "imported": {kind: self.imported[kind] for kind in kinds},
            "existing": {kind: self.existing[kind] for kind in kinds},
            "skipped": list(map(asdict, self.skipped)),
            "partial": list(map(asdict, self.partial)),
            "refused": list(map(asdict, self.refused)),
            "warnings": self.warnings,
        }
