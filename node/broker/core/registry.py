"""What services register when they are created, so that lower layers can call them without importing them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from quorumlog.node.broker.core.leader import Done
from quorumlog.node.broker.core.peers.routing import Found
from quorumlog.node.metadata.changes import Decision
from quorumlog.node.queues.dead_letters import Route
from quorumlog.node.replica.machine import Machine
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ClusterCommand
from quorumlog.proto.peer_pb2 import AdminRequest

AdminReply = Callable[[bytes | None], None]
"""Gets the encoded response, or None to have the request sent again."""
BatchStore = Callable[[Found, Any, pb.RecordBatch, Done], pb.Error | None]
BeforeDeletion = Callable[[Sequence[pb.Queue], Callable[[pb.Error | None], None]], None]


class Registry:
    """Callbacks that services register. Receivers of peer messages register with `Mailbox` instead."""

    def __init__(self) -> None:
        self.internal_topics: dict[str, Callable[[], Machine]] = {}
        """Makes the state machine of a partition, by topic name."""
        self.admin_requests: dict[int, Callable[[AdminRequest, AdminReply], None]] = {}
        """Runs on the leader of `__cluster`, by kind. May raise DecodeError."""
        self.command_decisions: dict[str, Callable[[ClusterCommand], Decision]] = {}
        """By kind of command. A forwarded one waits for its turn, and is decided again on the leader's metadata."""
        self.produce_checks: list[Callable[[Found, pb.RecordBatch], pb.Error | None]] = []
        """Each may refuse a batch just before it is appended."""
        self.batch_stores: dict[str, BatchStore] = {}
        """Takes a batch that is not appended now, by the field of `PartitionBatch` that holds it."""
        self.dead_letter_routes: list[Callable[[pb.Queue, int], Route | None]] = []
        """For a queue and partition. The first route that is returned counts."""
        self.before_queue_deletion: BeforeDeletion = lambda _, done: done(None)
        """The leader of `__cluster` waits for it, however the queues are deleted. It may refuse."""
