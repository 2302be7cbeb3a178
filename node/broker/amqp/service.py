"""The AMQP parts of a broker, put together. Every node has them, also one without an AMQP port."""

from collections.abc import Iterable
from itertools import islice
from typing import Final, override

from quorumlog.common.amqp.arguments import DELAYED_PREFIX
from quorumlog.node.broker.amqp.cluster import Cluster
from quorumlog.node.broker.amqp.direct import DirectConsumers
from quorumlog.node.broker.amqp.findings import unread_findings
from quorumlog.node.broker.amqp.publisher import AmqpPublisher
from quorumlog.node.broker.amqp.server import AmqpServer
from quorumlog.node.broker.amqp.streams.cursor import StreamCursor
from quorumlog.node.broker.amqp.streams.server import StreamServer
from quorumlog.node.broker.amqp.streams.shared_fetch import ReadPosition, SharedFetch
from quorumlog.node.broker.amqp.transient import TransientQueues
from quorumlog.node.broker.consuming.server import ConsumerServer
from quorumlog.node.broker.consuming.service import Subscriptions
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.peers.relay import TICK_SECONDS
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.produce.internal_producer import InternalProducer
from quorumlog.node.broker.queues.service import QueuesHandler
from quorumlog.node.config.budgets import budgets_of
from quorumlog.node.queues.dead_letters import Route
from quorumlog.node.storage.datadir.files import FileSystem
from quorumlog.proto import client_pb2 as pb

FINDINGS_MAX: Final = 20
SWEEP_SECONDS: Final = 1.0
TRANSIENT_SHARE: Final = 16
"""Transient queues get this fraction of `memory_bytes`."""


class AmqpService(Service):
    """It does nothing, and sends nothing to peers, until AMQP is used."""

    def __init__(
        self,
        context: BrokerContext,
        files: FileSystem,
        process_id: int,
        queues: QueuesHandler,
        streams: StreamServer,
        producer: InternalProducer,
        subscriptions: Subscriptions,
    ) -> None:
        cluster = Cluster(context, process_id)
        self.cluster = cluster
        memory_bytes = budgets_of(context.config).memory_bytes
        self.publisher = AmqpPublisher(cluster, producer)
        self.direct = DirectConsumers(context.relay.memory)
        self._transient = TransientQueues(
            context, files, cluster, self.publisher, self.direct, memory_bytes // TRANSIENT_SHARE
        )
        self.spiller = self._transient.spiller
        self.consumers = ConsumerServer(
            cluster, lambda source: queues.find(source, lambda _: None), self._transient, context.liveness.is_stopping
        )
        """Serves the consumers of every protocol. It is created here because it needs the transient queues."""
        self.server = AmqpServer(cluster, self.consumers, queues, self._transient, streams)
        self._subscriptions = subscriptions
        self._letter_routes = queues.letter_routes
        self.stream_fetches: dict[ReadPosition, SharedFetch] = {}
        self.refuses_until = 0.0
        """See `CutOffGuard`."""
        context.registry.dead_letter_routes.append(self._dead_letter_route)
        self._tick_at = 0.0
        self._sweep_at = 0.0
        self._version = 0

    def _dead_letter_route(self, native: pb.Queue, partition: int) -> Route | None:
        definition = self.cluster.catalogue.amqp.replicated.get(native.name)
        if definition is not None and definition.name.startswith(DELAYED_PREFIX):
            return self.publisher.delayed.route_for(definition)
        if definition is None or not (queue := self.cluster.routes.current(definition)):
            return None
        return self.publisher.dead_letter_route(queue, self._letter_routes.implicit(native, partition))

    @override
    def findings(self) -> Iterable[pb.Finding]:
        """This node's consumers and transient queues, and suspended routes, which one node reports for all."""
        yield from unread_findings(self.cluster.node_id, self.cluster.relay.memory)
        yield from islice(self._transient.findings(), FINDINGS_MAX)
        if self.cluster.metadata_group.decides:
            yield from islice(self.cluster.routes.permissions.findings(), FINDINGS_MAX)

    @override
    def flush(self) -> None:
        """End an event-loop iteration."""
        if self._version != self.cluster.catalogue.amqp.version:
            self._version = self.cluster.catalogue.amqp.version
            self._transient.drop_deleted()
            self.server.follow_policies()
        self.direct.flush()
        self._transient.flush()

    @override
    def tick(self, now: float) -> None:
        """Do the periodic work."""
        if now >= self._tick_at:
            self._tick_at = max(self._tick_at + TICK_SECONDS, now)
            self._transient.free_drained()
        if now >= self._sweep_at:
            self._sweep_at = now + SWEEP_SECONDS
            self.direct.forget_ended()
            self._transient.recount()
            self._transient.forget_deleted_sources(now)
            for subscription in self._subscriptions.readers if self.cluster.catalogue.amqp.streams else ():
                if isinstance(subscription, StreamCursor):
                    subscription.sweep()
            self.server.sweep()
