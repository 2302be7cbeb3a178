"""Lists queues, connections and consumers, and closes connections. It follows the rules of `ClientApi`."""

import logging
from collections.abc import Iterator
from functools import partial
from itertools import islice
from math import isfinite
from typing import Final

from quorumlog.common.acls import amqp_resource
from quorumlog.node.api.activity.connections import ClientConnection, shown
from quorumlog.node.api.activity.queues import QueueName, describe_queue, own_name, queue_names
from quorumlog.node.api.client_api import ClientApi, Reply
from quorumlog.node.api.context import RequestContext
from quorumlog.node.broker.broker import Broker
from quorumlog.node.config.budgets import budgets_of
from quorumlog.proto import activity_pb2 as ap
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error

log = logging.getLogger(__name__)

STEP_MAX: Final = 128
"""Items that are described before yielding to the event loop."""
JOBS_PER_ITEM: Final = 10
CONSUMER_JOBS_MAX: Final = 1000
JOBS_MAX: Final = 50_000
"""The most jobs in one response; consumers beyond it are listed without their jobs."""


class ActivityApi:
    """The activity API. Each node answers only for itself."""

    def __init__(self, api: ClientApi) -> None:
        self._api = api

    def describe(self, context: RequestContext, request: ap.ActivityRequest, reply: Reply[ap.ActivityResponse]) -> None:
        """The parts that the request asks for."""
        with self._api.serving(context, "describe_activity") as broker:
            if request.resources:
                self._api.access.check(context, "monitor")
            if request.alarms:
                self._api.access.check(context, "check_health")
            listing = _Listing(self._api, broker, context, request)
        listing.run(reply)

    def close_connection(
        self, context: RequestContext, request: ap.CloseConnectionRequest, reply: Reply[ap.CloseConnectionResponse]
    ) -> None:
        """Close a connection. One that the caller may not see is not found."""
        api = self._api
        number = request.connection_id.rpartition("-")[2]
        with api.serving(context, "close_own_connection") as broker:
            for connection in (one for one in api.connections.current() if str(one.number) == number):
                client = connection.describe(broker.config)
                if client.connection_id == request.connection_id and _is_visible(api, context, connection):
                    if connection.context.principal != context.principal or api.connections.is_shared(connection):
                        api.access.check(context, "close_connection")
                    reason = shown(request.reason) or "closed by an operator"
                    closed = f"the {client.protocol} connection of {client.user!r} from {client.address}"
                    log.info("user %r closes %s: %r", context.principal, closed, reason)
                    connection.close(reason)
                    reply(ap.CloseConnectionResponse(found=True))
                    return
            reply(ap.CloseConnectionResponse())


def _is_visible(api: ClientApi, context: RequestContext, connection: ClientConnection) -> bool:
    return connection.context.principal == context.principal or api.access.allows(context, "monitor")


class _Listing:
    """Builds one response in steps. Its generators yield after each item."""

    def __init__(self, api: ClientApi, broker: Broker, context: RequestContext, request: ap.ActivityRequest) -> None:
        self._api = api
        self._broker = broker
        self._context = context
        self._request = request
        self._only: QueueName | None = None
        if request.HasField("queue"):
            named = request.vhost, request.queue
            self._only = named if request.HasField("vhost") else own_name(broker.catalogue, request.queue)
        self._response = ap.ActivityResponse(
            node_id=api.host.node_id,
            live_nodes=filter(broker.router.is_alive, broker.catalogue.nodes),
            metadata_index=broker.cluster.applied,
            feature_level=broker.catalogue.feature_level,
            cut_off=not broker.context.contact.has_majority,
        )
        self._jobs_left = JOBS_MAX
        self._steps = self._build()

    def run(self, reply: Reply[ap.ActivityResponse]) -> None:
        if self._context.reservation.is_over:
            return
        with self._api.working(self._context):
            if len(list(islice(self._steps, STEP_MAX))) == STEP_MAX:
                self._broker.timers.at(self._broker.clock.now(), partial(self.run, reply))
            else:
                reply(self._response)

    def _build(self) -> Iterator[None]:
        request = self._request
        counts = not self._request.without_counts
        if not self._broker.catalogue.cluster_id:
            self._response.error.CopyFrom(make_error(pb.NOT_YET_AVAILABLE, "this node has no metadata yet"))
            return
        if request.resources:
            self._add_resources()
        if request.resources or request.alarms:
            self._add_alarms()
        if request.queues:
            for name in queue_names(self._broker.catalogue) if self._only is None else [self._only]:
                if self._lists_queue(name) and (queue := describe_queue(self._broker, name, counts=counts)) is not None:
                    self._response.queues.append(queue)
                yield
        for connection in self._api.connections.current() if request.connections or request.consumers else ():
            if request.connections and _is_visible(self._api, self._context, connection):
                yield from self._add_connection(connection)
            if request.consumers and self._lists_consumers_of(connection):
                yield from self._add_consumers(connection)
            yield

    def _add_resources(self) -> None:
        resources = self._response.resources
        gate = self._broker.gate
        config = self._broker.config
        resources.memory_bytes = budgets_of(config).memory_bytes
        resources.disk_free_bytes_min = config.disk_free_bytes_min
        if isfinite(gate.disk_free_bytes):
            resources.disk_free_bytes = max(0, int(gate.disk_free_bytes))

    def _add_alarms(self) -> None:
        resources = self._response.resources
        pool = self._api.pool
        resources.memory_short = pool.held_bytes >= pool.size_bytes_max // 2
        resources.disk_full = self._broker.gate.disk_full is not None

    def _lists_queue(self, name: QueueName) -> bool:
        if self._only not in (None, name) or (self._request.HasField("vhost") and name[0] != self._request.vhost):
            return False
        return self._api.access.allows(self._context, "describe_queue", amqp_resource(*name))

    def _add_connection(self, connection: ClientConnection) -> Iterator[None]:
        account = connection.context.reservation.account
        config = self._broker.config
        described = self._response.connections.add(
            client=connection.describe(self._broker.config),
            connected_ms=connection.connected_ms,
            received_bytes=account.received_bytes,
            sent_bytes=account.sent_bytes,
            tls=config.tls is not None,
        )
        if connection.add_details is not None:
            connection.add_details(described)
        for source in list(connection.consumers):
            for consumer, _ in source():
                described.consumers += bool(consumer.tag)
                yield

    def _add_consumers(self, connection: ClientConnection) -> Iterator[None]:
        for source in list(connection.consumers):
            for consumer, jobs in source():
                if consumer.queue and not consumer.vhost:
                    consumer.vhost, consumer.queue = own_name(self._broker.catalogue, consumer.queue)
                if self._lists_consumer(connection, consumer):
                    consumer.jobs.extend(islice(jobs, min(self._request.jobs, CONSUMER_JOBS_MAX, self._jobs_left)))
                    self._jobs_left -= len(consumer.jobs)
                    consumer.client.CopyFrom(connection.describe(self._broker.config))
                    self._response.consumers.append(consumer)
                yield from [None] * (1 + len(consumer.jobs) // JOBS_PER_ITEM)

    def _lists_consumers_of(self, connection: ClientConnection) -> bool:
        if self._request.HasField("connection_id"):
            return connection.describe(self._broker.config).connection_id == self._request.connection_id
        return not (self._request.HasField("group") and connection.protocol in ("amqp", "mqtt"))  # no groups there

    def _lists_consumer(self, connection: ClientConnection, consumer: ap.Consumer) -> bool:
        if self._request.HasField("group") and consumer.group != self._request.group:
            return False
        if consumer.queue:
            return self._lists_queue((consumer.vhost, consumer.queue))
        whole = self._only is None and not self._request.HasField("vhost")
        if connection.protocol == "mqtt":  # a filter reads no queue or group, so it is as visible as its connection
            is_wanted = self._request.HasField("connection_id") or (whole and self._request.mqtt_filters)
            return is_wanted and _is_visible(self._api, self._context, connection)
        return whole and self._api.access.allows(self._context, "describe_group", consumer.group)
