"""Callbacks that services register at creation, so that lower layers can call a service without importing it."""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from quorumlog.node.broker.core.leader import Done, LeaderTerm
from quorumlog.node.broker.core.outcomes import WriteOutcome
from quorumlog.node.broker.core.peers.routing import Found
from quorumlog.node.containment import Owner
from quorumlog.node.metadata.changes import Decision
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.queues.dead_letters import Route
from quorumlog.node.replica.machine import LogMachine
from quorumlog.node.util.tasks import Callback
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ClusterCommand, Receipt
from quorumlog.proto.peer_pb2 import AdminRequest, ForwardedPermit

AdminReply = Callable[[bytes | None], None]
"""The callback that answers an admin request. Pass the encoded response, or None to have the request sent again."""
WriteGuard = Callable[[Topic, LeaderTerm, int], WriteOutcome | None]
"""Gets a led partition of a topic, and the write's `Exempt` flags."""
BatchStore = Callable[[Found, Any, pb.RecordBatch, Done, Receipt | None], pb.Error | None]
BeforeDeletion = Callable[[Sequence[pb.Queue]], Awaitable[pb.Error | None]]
BeforeGrowth = Callable[[Topic, Sequence[pb.Queue]], Awaitable[pb.Error | None]]
MakeRoom = Callable[[Sequence[pb.Queue]], Awaitable[bool]]


class KeyVerdict(NamedTuple):
    """What becomes of a write that a `KeyGate` has held."""

    refusal: pb.Error | None = None
    """None if it may be appended, which must then happen at once."""
    keys: Collection[bytes] = ()
    """With KEY_OUT_OF_ORDER: the keys that are refused."""


class KeyGate:
    """Holds writes back while their keys are checked. This one holds none; see `queues/key_gate.py`."""

    def guards(self, leader: LeaderTerm, topic: Topic) -> bool:
        """Whether the partition's writes must be offered to `holds`. This spares the others decoding their keys."""
        return False

    def holds(
        self,
        leader: LeaderTerm,
        keys: Iterable[bytes | None],
        resume: Callable[[KeyVerdict], None],
        *,
        is_retried: bool,
    ) -> bool:
        """Whether a write must wait. If so, `resume` is called later, in the order of arrival.

        `is_retried`: the node sends it again after a refusal, so it need not hold up others while its keys settle.
        """
        return False


class Registry:
    """Callbacks that services register. Receivers of peer messages register with `Mailbox` instead."""

    def __init__(self) -> None:
        self.internal_topics: dict[str, Callable[[], LogMachine]] = {}
        """Factories for the state machines of internal topics' partitions, by topic name."""
        self.admin_requests: dict[int, Callable[[AdminRequest, AdminReply], None]] = {}
        """Handlers by request kind, run on the leader of `__cluster`. They may raise DecodeError."""
        self.peer_permit: Callable[[ForwardedPermit, Owner], Owner] = lambda _, owner: owner
        """Joins the owner of a forwarded request with the permit that its sender has attached."""
        self.command_decisions: dict[str, Callable[[ClusterCommand], Decision]] = {}
        """Functions that recheck a forwarded command against the leader's metadata, by command kind.

        Such commands are queued with the other metadata changes.
        """
        self.write_guards: list[WriteGuard] = []
        """Checks that may close a topic to a write, whatever its batch holds. Each costs every batch a call."""
        self.produce_checks: list[Callable[[Found, pb.RecordBatch], pb.Error | None]] = []
        """Checks that may refuse a batch just before it is appended."""
        self.key_gate = KeyGate()
        """Each batch passes it before it is judged, and each timer before it fires."""
        self.batch_stores: dict[str, BatchStore] = {}
        """Handlers for batches that become visible later, such as delayed ones, by `PartitionBatch` field name."""
        self.dead_letter_routes: list[Callable[[pb.Queue, int], Route | None]] = []
        """Functions that find a route for a queue partition whose user has named no dead-letter queue."""
        self.before_more_partitions: BeforeGrowth = lambda *_: Callback(lambda done: done(None))
        """Awaited with a topic's queues that are ordered by key, if it has any. An error refuses the partitions."""
        self.before_queue_deletion: BeforeDeletion = lambda _: Callback(lambda done: done(None))
        """A hook that the leader of `__cluster` awaits before any queue deletion. An error cancels the deletion."""
        self.make_room_for_group: Callable[[pb.Error], pb.Error | None] = lambda refusal: refusal
        """Takes the refusal at the limit on consumer groups. Returns None if it deletes an unused one instead."""
        self.make_room_for_queue: MakeRoom = lambda _: Callback(lambda done: done(False))
        """At a limit on queues: deletes an unused share group that has one of these. Returns whether it did."""
        self.may_see_reader: Callable[[pb.ReaderKind.ValueType, str], bool] = lambda _kind, _name: True
        """Whether the user of the current request may learn a reader's name."""
        self.audit: Callable[[str, Mapping[str, object]], None] = lambda _event, _details: None
        """Writes what the cluster has done by itself to the audit log."""
