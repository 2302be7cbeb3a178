"""What a handler works with: the definition of its API, and one request in progress."""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from quorumlog.common.acls import OPERATIONS, WILDCARD
from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.context import RequestContext
from quorumlog.node.api.discovery import ListenerEndpoint, live_endpoints
from quorumlog.node.api.kafka.cluster import KafkaClusterApi
from quorumlog.node.api.kafka.racks import FollowerRedirects
from quorumlog.node.api.refusals import Refusal
from quorumlog.node.clock import Clock
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.listeners.kafka.codec import Message
from quorumlog.node.listeners.kafka.fetch.sessions import KafkaFetchSessions
from quorumlog.node.listeners.kafka.produce.first_batches import FirstBatches
from quorumlog.node.listeners.kafka.produce.refusals import Refusals
from quorumlog.node.listeners.kafka.response_errors import refusals_in
from quorumlog.node.listeners.kafka.share.sessions import ShareSessions
from quorumlog.node.net.connection import BaseConnection
from quorumlog.node.security.principals import TokenLogin
from quorumlog.proto.batch import BatchLimits

_FIRST_OPERATION_CODE: Final = 2
_ON_ANY_RESOURCE: Final = ("describe", "describe-configs", "alter-configs")
_OPERATIONS: Final = {
    "topic": (*_ON_ANY_RESOURCE, "read", "write", "create", "delete", "alter"),
    "group": (*_ON_ANY_RESOURCE, "read", "delete"),
    "cluster": (*_ON_ANY_RESOURCE, "create", "alter", "cluster-action", "idempotent-write"),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Api:
    """One Kafka API. `request` and `response` are layouts, see `layout.py`."""

    key: int
    name: str
    versions: tuple[int, int]
    """The lowest and the highest supported version."""
    flexible_from: int | None
    request: str
    response: str
    handle: Callable[[Call], None]
    pipelined: bool = False
    """Start a request while earlier ones of the same API are unanswered, so that they share a wait, as for a sync."""

    def is_flexible(self, version: int) -> bool:
        """Whether that version has compact lengths and tagged fields."""
        return self.flexible_from is not None and version >= self.flexible_from


@dataclass(slots=True)
class KafkaNodeState:
    """What all Kafka connections of a node share."""

    api: ClientApi
    config: NodeConfig
    clock: Clock
    limits: BatchLimits
    fetch_sessions: KafkaFetchSessions
    share_sessions: ShareSessions
    auto_created_at: deque[float] = field(default_factory=deque)
    first_batches: FirstBatches = field(default_factory=FirstBatches)


@dataclass(slots=True)
class SaslState:
    """Who a connection belongs to: its certificate's principal, until it logs in."""

    principal: str | None
    login: bytes = field(default=b"", repr=False)
    token: TokenLogin | None = None
    token_refused: bool = False
    """A refused token is counted at once, as a client may disconnect before the error. The errors that follow are
    not.
    """
    next_step: Callable[[Call], None] | None = None
    """Set while an exchange is under way."""
    raw: bool = False
    """After version 0 of the handshake, tokens travel without Kafka's headers."""
    failure: str = ""
    """Closes the connection, once the client has been told."""


@dataclass(slots=True)
class ClientState:
    """What the requests of one connection share."""

    sasl: SaslState
    software: str = ""
    requests_read: int = 0
    refusals: Refusals = field(default_factory=Refusals)
    redirects: FollowerRedirects = field(default_factory=FollowerRedirects)
    metadata_delayed_at: float = float("-inf")
    overdue: bool = False
    """The node is cut off, and closes the connection rather than leave the client without a leader once more."""
    has_closed: bool = False
    """Whether the connection has ended."""
    share_member: bool = False
    """Whether it carries a share consumer's heartbeats."""
    share_leave_number: int = 0
    """The `Call.number` of its latest heartbeat that leaves the group, known as soon as that is read."""


@dataclass(slots=True, eq=False)
class Call:
    """One request. If its handler raises RequestRejected or ProtocolError, the connection is closed."""

    node: KafkaNodeState
    client: ClientState
    connection: BaseConnection
    context: RequestContext
    definition: Api
    version: int
    correlation_id: int
    client_id: str
    request: Message
    number: int
    """Counts the requests of the connection, from 1."""
    size_bytes: int
    began: float
    on_cancel: Callable[[], None] | None = None
    """Called if the connection ends before the reply."""
    blocks_pipeline: bool = False
    """While set, later requests of a pipelined API wait."""
    done: bool = False
    response: Message | None = None

    @property
    def api(self) -> ClientApi:
        """The node's operations."""
        return self.node.api

    @property
    def client_host(self) -> str:
        """The client's IP address."""
        return self.connection.link.host

    @property
    def from_librdkafka(self) -> bool:
        """Whether the client is built on librdkafka, which handles some errors unlike other clients."""
        return any(name in self.client.software for name in ("rdkafka", "confluent-kafka"))

    @property
    def from_java(self) -> bool:
        """Whether the client is Apache Kafka's own."""
        return self.client.software == "apache-kafka-java"

    def brokers(self, grace_seconds: float = 0.0) -> dict[int, ListenerEndpoint]:
        """The live nodes, with their addresses for the listener that this client came through."""
        return live_endpoints(self.api, self.context, grace_seconds)

    @property
    def cluster(self) -> KafkaClusterApi:
        """The operations on replicas and leaders, for this caller."""
        return KafkaClusterApi(self.api, self.context)

    def authorized_operations(self, resource_type: str, name: str = WILDCARD) -> int:
        """What the caller may do with a resource that it may describe, as a set of bits."""
        held = [
            one for one in _OPERATIONS[resource_type] if self.api.access.holds(self.context, one, resource_type, name)
        ]
        return sum(1 << (_FIRST_OPERATION_CODE + OPERATIONS.index(one)) for one in held) if "describe" in held else 0

    def reply(self, response: Message | None) -> None:
        """Finish the request; None sends nothing. Safe in any callback, and ignored once the call is done."""
        if not self.done:
            self.done = True
            self.response = response
            self.on_cancel = None
            self.connection.wake()

    def count_refusals(self, response: Message) -> None:
        """Record the errors in a response."""
        if self.client.sasl.token_refused:
            return
        for reason, message in refusals_in(self.definition.response, response, self.request.get("group_id") or ""):
            refusal = Refusal("kafka", self.definition.name, reason)
            self.api.refusals.add(refusal, self.context, self.client_id, message, self.node.clock)

    def defer(self, action: Callable[[], None]) -> None:
        """Run `action` soon, unless the call is done by then."""
        self.connection.defer(lambda: None if self.done else action())

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        """Run `action` later, unless the call is done by then."""
        self.connection.link.call_later(seconds, partial(self.defer, action))

    def run(self, steps: Iterator[float | None]) -> None:
        """Run long work without blocking the event loop. It yields None where it may pause, or seconds to sleep."""
        for seconds in steps:
            if seconds is not None:
                self.after(seconds, partial(self.run, steps))
                return
            if self.connection.out_of_time:
                self.defer(partial(self.run, steps))
                return

    def then[T](self, action: Callable[[T], None]) -> Callable[[T], None]:
        """Wrap a callback so that it runs outside the broker, as part of the connection's work."""
        return lambda result: self.defer(partial(action, result))
