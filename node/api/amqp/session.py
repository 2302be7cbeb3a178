"""The AMQP operations of the API. They work on any node. Their coroutines run on `util/tasks.py`."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Concatenate, Final

from quorumlog.common.acls import amqp_resource
from quorumlog.common.amqp.arguments import DELAYED, default_type
from quorumlog.common.amqp.bindings import Binding
from quorumlog.node.amqp import streams
from quorumlog.node.amqp.arguments import log_unapplied, set_exchange_arguments, set_queue_arguments
from quorumlog.node.amqp.decisions import is_declared
from quorumlog.node.amqp.equivalence import check_same_queue
from quorumlog.node.amqp.errors import AmqpError, ReplyCode, from_error, not_found
from quorumlog.node.amqp.leavers_routes import stopped_by_deletion
from quorumlog.node.amqp.message import AmqpMessage
from quorumlog.node.amqp.policies import check_policy
from quorumlog.node.amqp.routing import REPLY_TO, Queue, RouteTarget, vhost_tag
from quorumlog.node.amqp.stream_consumers import StreamOptions
from quorumlog.node.api.activity.connections import holder_name
from quorumlog.node.api.amqp.access import AmqpAccess
from quorumlog.node.api.amqp.cut_off import CutOffGuard
from quorumlog.node.api.client_api import ClientApi, Reply
from quorumlog.node.api.context import RequestContext, RequestRejected
from quorumlog.node.api.quotas import UserLimiter, limiter_of
from quorumlog.node.broker.amqp.cluster import Abandoned
from quorumlog.node.broker.amqp.direct import DirectConsumer, DirectSubscription, Take, Write
from quorumlog.node.broker.amqp.publisher import RunDone
from quorumlog.node.broker.amqp.streams.cursor import StreamCursor
from quorumlog.node.broker.consuming.locator import TIMEOUT_SECONDS
from quorumlog.node.broker.consuming.subscription import Subscription
from quorumlog.node.broker.core.cluster.propagation import PROPAGATION_SECONDS
from quorumlog.node.broker.core.resources.permits import Permit
from quorumlog.node.metadata.amqp_topology import SERVER_NAMED, TOPICS_EXCHANGE
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.util.tasks import uninterrupted
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import decode_table, encode_table, split_table, to_text
from quorumlog.proto.errors import with_name
from quorumlog.proto.internal_pb2 import AmqpRequest
from quorumlog.proto.relay_pb2 import Request

OWNER_WAIT_SECONDS: Final = 3.0
"""How long a declaration waits for the silent node of a transient queue, before it replaces the queue."""


def _request[**P, T](
    method: Callable[Concatenate[AmqpSession, P], Awaitable[T]],
) -> Callable[Concatenate[AmqpSession, P], Awaitable[T]]:
    """Give each call a permit of its own. The checks that the method makes then follow it through every wait."""

    def run(session: AmqpSession, /, *arguments: P.args, **keywords: P.kwargs) -> Awaitable[T]:
        permit = session._access.permit(partial(session._access.check_vhost, ReplyCode.ACCESS_REFUSED))
        return session._cluster.within(permit, method(session, *arguments, **keywords))

    return run


class AmqpSession:
    """One authenticated connection to a virtual host. Use it within `ClientApi.working`. Methods raise AmqpError,
    or Refused if the metadata cannot catch up or a permission is lost during a wait.
    """

    def __init__(self, api: ClientApi, context: RequestContext, vhost: str) -> None:
        try:
            self._broker = api.admit_with_metadata(context, "amqp_connect")
        except RequestRejected as rejected:
            raise from_error(rejected.error) from None
        self.vhost = vhost
        self._api = api
        self._context = context
        self._service = self._broker.parts.amqp
        self._cluster = self._service.cluster
        self._catalogue = self._broker.catalogue
        self._access = AmqpAccess(api, context, vhost, self._cluster.routes)
        self.connection_id = self._cluster.new_id()
        self.drops = self._cluster.drops
        self.spiller = self._service.spiller
        self.cut_off = CutOffGuard(self._broker)
        self._owns_queues = False
        self._reply_addresses: set[str] = set()
        self._transient_read: set[int] = set()
        self._watcher: Callable[[], None] | None = None
        self._service.server.connections.add(self.connection_id)

    def watch_permissions(self, on_changed: Callable[[], None]) -> None:
        """Register a callback for each change of users or ACLs, until `close`."""
        self._watcher = on_changed
        self._api.access.watchers[on_changed] = self._context

    def check_login(self) -> None:
        """Fail if the login has ended, or the user may no longer wait for direct replies."""
        if not self._api.access.is_current(self._context):
            self._access.check("amqp_connect")
        if self._reply_addresses:
            self._access.check_vhost(ReplyCode.NOT_ALLOWED)

    def check_consumer(self, queue: Queue) -> None:
        """Fail if a running consumer has lost its permission."""
        if self._api.access.enabled:
            self._access.queue("consume", queue.name)
            self._check_sources(queue)

    def consumer_permit(self, queue: Queue) -> Permit:
        """The permit that each delivery needs. Call it right after `readable_queue`."""
        return self._access.permit(partial(self.check_consumer, queue))

    def _check_sources(self, queue: Queue) -> None:
        """Only this connection can have bound its exclusive queue, so it needs what that took."""
        if queue.definition.connection_id and self._api.access.enabled:
            self._access.exchange("consume_exchange", *self._catalogue.amqp.sources_of(self.vhost, queue.name))

    async def _is_repeated(self, request: AmqpRequest) -> bool:
        """Clients declare all that they use, so repeating a declaration needs no permission to make it."""
        if not self._api.access.enabled:
            return False
        await self._cluster.metadata.try_current()
        if request.HasField("bind"):
            return self._catalogue.amqp.has(Binding.of(request.bind)) and not self._is_suspended(request.bind)
        return is_declared(self._catalogue.amqp, request)

    def _is_suspended(self, binding: pb.AmqpBinding) -> bool:
        key = Binding.of(binding)
        return self._catalogue.amqp.has(key) and not self._cluster.routes.permissions.binding_is_active(key)

    @property
    def disk_full(self) -> bool:
        """Whether publishers must wait."""
        return self._broker.gate.disk_full is not None

    def limiter(self) -> UserLimiter | None:
        """The user's token buckets; None if it has no quota."""
        return limiter_of(self._api, self._context.principal)

    def new_name(self, prefix: str) -> str:
        """A unique name for a queue or a consumer."""
        return f"{prefix}{self._cluster.rng.getrandbits(96):024x}"

    async def open(self) -> None:
        """Check the virtual host. A node that has just restarted first catches up with the bindings."""
        await self.cut_off.admit()
        await self._cluster.metadata.try_current(since=self._cluster.clock.now() - PROPAGATION_SECONDS)
        if self.vhost not in self._catalogue.amqp.vhosts or not self._api.access.allows_vhost(
            self._context, self.vhost
        ):
            await self._cluster.metadata.current(TIMEOUT_SECONDS)
        self._access.check_vhost(ReplyCode.NOT_ALLOWED)
        if self.vhost not in self._catalogue.amqp.vhosts:
            hint = with_name("create it: quorumlog amqp create-vhost NAME", self.vhost)
            raise AmqpError(ReplyCode.NOT_ALLOWED, f"vhost {self.vhost!r} not found; {hint}")

    async def close(self) -> None:
        """Delete the connection's exclusive queues."""
        self.cut_off.close()
        transient = self._catalogue.amqp.transient.values() if self._owns_queues else ()
        if owned := [queue for queue in transient if queue.connection_id == self.connection_id]:
            await self._cluster.discard(owned)
        if self._watcher is not None:
            self._api.access.watchers.pop(self._watcher, None)
            self._watcher = None
        self._service.server.connections.discard(self.connection_id)

    @_request
    async def set_policy(self, policy: pb.AmqpPolicy, replaces: pb.AmqpPolicy | None = None) -> None:
        """Add or replace a policy. One that it `replaces` must be unchanged, and may have another name."""
        check_policy(policy)
        self._access.check_all(self._access.policy_steps(decode_table(policy.definition)))
        self._access.set_maker(policy)
        await self._access.record_maker(policy.maker)
        policy.vhost = self.vhost
        await self._cluster.change(AmqpRequest(set_policy=policy, replaces=replaces))

    @_request
    async def delete_policy(self, name: str) -> None:
        """Delete a policy, if it exists."""
        self._access.check_all(self._access.policy_steps({}))
        await self._cluster.change(AmqpRequest(delete_policy=pb.AmqpPolicy(vhost=self.vhost, name=name)))

    @_request
    async def declare_exchange(
        self, exchange: pb.AmqpExchange, arguments: bytes, *, passive: bool, abandoned: Abandoned | None = None
    ) -> None:
        """Create an exchange, or check that it exists."""
        if not passive:
            set_exchange_arguments(exchange, arguments)
        needed = [] if passive else self._access.new_exchange_steps(exchange)
        self._access.check_visible(self._access.exchange_steps("describe_exchange", exchange.name), needed)
        exchange.vhost = self.vhost
        if not passive:
            if exchange.HasField("alternate") or exchange.type == DELAYED:
                self._access.set_maker(exchange)
            request = AmqpRequest(declare_exchange=exchange)
            if not await self._is_repeated(request):
                self._access.check_all(needed)
                await self._access.record_maker(exchange.maker)
                await self._cluster.change(request, abandoned)
        elif (self.vhost, exchange.name) not in self._catalogue.amqp.exchanges:
            await self._cluster.metadata.current(TIMEOUT_SECONDS)
            if (self.vhost, exchange.name) not in self._catalogue.amqp.exchanges:
                raise not_found("exchange", self.vhost, exchange.name)

    @_request
    async def delete_exchange(self, name: str, *, if_unused: bool) -> None:
        """Delete an exchange, if it exists."""
        self._access.exchange("delete_exchange", name)
        exchange = pb.AmqpExchange(vhost=self.vhost, name=name)
        await self._cluster.change(AmqpRequest(delete_exchange=exchange, if_unused=if_unused))

    @_request
    async def change_binding(self, binding: pb.AmqpBinding, *, bound: bool, abandoned: Abandoned | None = None) -> None:
        """Bind or unbind a queue or an exchange."""
        access = self._access
        binding.vhost = self.vhost
        name = binding.destination
        source = access.exchange_steps("bind_source", binding.source)
        described = access.exchange_steps("describe_exchange", binding.source)
        if not bound and self._is_suspended(binding):  # a subscriber that has lost the source can clean up
            source = []
            described = []
        if not binding.to_exchange:
            described += access.queue_steps("describe_queue", name)
        access.check_visible(described, source + access.destination_steps(binding))
        access.routing_key("read", binding.source, binding.routing_key)
        queue = None if binding.to_exchange else await self._find_queue(name)
        if await self._is_repeated(AmqpRequest(bind=binding) if bound else AmqpRequest(unbind=binding)):
            return
        access.routing_key("read", binding.source, binding.routing_key)  # again, after the waits
        access.check_all(source + access.destination_steps(binding))
        if self._api.access.enabled:
            exclusive = queue is not None and bool(queue.definition.connection_id)
            binding.maker = self._api.access.maker(self._context, even_administrator=exclusive)
            if bound:
                await access.record_maker(binding.maker)
        else:
            binding.maker = self._catalogue.amqp.maker_of(Binding.of(binding))
        await self._cluster.change(AmqpRequest(bind=binding) if bound else AmqpRequest(unbind=binding), abandoned)

    async def _find_queue(self, name: str, operation: str = "describe_queue") -> Queue | None:
        queue = self._cluster.routes.queue(self.vhost, name)
        if queue is None or queue.definition.connection_id not in (0, self.connection_id):
            await self._cluster.metadata.current(TIMEOUT_SECONDS)
            queue = self._cluster.routes.queue(self.vhost, name)
        self._access.queue(operation, name)
        if queue is not None and queue.definition.connection_id not in (0, self.connection_id):
            raise self._locked(name)
        return queue

    def _locked(self, name: str) -> AmqpError:
        message = f"cannot obtain exclusive access to locked queue {name!r} in vhost {self.vhost!r}"
        return AmqpError(
            ReplyCode.RESOURCE_LOCKED, f"{message}: another connection owns it, or the exclusive flag differs"
        )

    def _set_arguments(self, wanted: pb.AmqpQueue, arguments: bytes, exclusive: bool) -> None:
        """The default type stays out of the declared arguments, or Terraform would replace the queue."""
        of_vhost = "quorum" if self.vhost in self._catalogue.amqp.quorum_vhosts else "classic"
        kind = default_type(of_vhost, durable=wanted.durable, auto_delete=wanted.auto_delete, exclusive=exclusive)
        # until 0.10: when a node of 0.8 applies a policy, it takes the type from the declared arguments
        must_declare = self._catalogue.feature_level < FeatureLevel.UNDECLARED_TYPES
        if must_declare and kind != "classic" and "x-queue-type" not in split_table(arguments):
            arguments += encode_table({"x-queue-type": kind})
        set_queue_arguments(wanted, arguments, kind)

    @_request
    async def declare_queue(
        self, wanted: pb.AmqpQueue, arguments: bytes, *, exclusive: bool, abandoned: Abandoned | None = None
    ) -> tuple[int, int]:
        """Create a queue, or check the existing one. Returns the numbers of its ready messages and consumers.

        If `wanted` has no name, it is given one.
        """
        if wanted.name.startswith("amq."):
            raise AmqpError(ReplyCode.ACCESS_REFUSED, f"queue name {wanted.name!r} contains reserved prefix 'amq.*'")
        cluster = self._cluster
        name = wanted.name or self.new_name(SERVER_NAMED)
        wanted.vhost = self.vhost
        wanted.name = name
        self._set_arguments(wanted, arguments, exclusive)
        if wanted.stream:
            streams.check_flags(wanted, exclusive=exclusive)
        if exclusive:
            wanted.connection_id = self.connection_id
            wanted.durable = False
            self._owns_queues = True
        if exclusive or (wanted.auto_delete and not wanted.durable):
            wanted.node_id = cluster.node_id
            wanted.process_id = cluster.process_id
        self._access.check_visible(
            self._access.queue_steps("describe_queue", name), self._access.new_queue_steps(wanted)
        )
        if b"x-dead-letter-exchange" in wanted.arguments or name.startswith(SERVER_NAMED):
            self._access.set_maker(wanted)
        if self._api.access.allows(self._context, "create_queue", amqp_resource(self.vhost, name)):
            await self._replace_if_orphaned(name)
        else:
            await self._find_queue(name)  # it may just have been made through another node
        while True:
            if created := cluster.routes.queue(self.vhost, name) is None:
                self._access.check_all(self._access.new_queue_steps(wanted))
                await self._access.record_maker(wanted.maker)
                wanted.queue_id = cluster.new_id()
                await cluster.change(AmqpRequest(declare_queue=wanted), abandoned)
            if (queue := await self._find_queue(name)) is not None:
                if queue.definition.connection_id != wanted.connection_id:
                    raise self._locked(name)
                if (self.vhost, name) in self._catalogue.amqp.queues:  # a queue made through gRPC keeps its policy
                    check_same_queue(wanted, queue.definition)
                elif wanted.stream:
                    raise streams.name_taken(name)
                log_unapplied(wanted, queue.definition)
                if counts := await cluster.call(queue, Request(describe=True)):
                    return counts.messages, counts.consumers
            if created:  # and deleted at once, as by a very short x-expires
                return 0, 0

    async def _replace_if_orphaned(self, name: str) -> None:
        """A client whose node has died reconnects elsewhere, and declares its transient queues again."""
        cluster = self._cluster
        deadline = cluster.clock.now() + OWNER_WAIT_SECONDS
        while (queue := cluster.routes.queue(self.vhost, name)) and queue.node_id:
            if cluster.is_alive(queue.node_id) and not cluster.liveness.is_stopping(queue.node_id):
                # It may have restarted, and is about to delete the queue, or have died unnoticed.
                is_locked = queue.definition.connection_id not in (0, self.connection_id)
                if not is_locked or cluster.clock.now() >= deadline + TIMEOUT_SECONDS or await cluster.is_served(queue):
                    return
            elif cluster.clock.now() >= deadline:
                await cluster.change(AmqpRequest(delete_queues=pb.AmqpTopology(queues=[queue.definition])))
                return
            await cluster.sleep(0.1)

    async def describe_queue(self, name: str) -> tuple[int, int]:
        """The numbers of ready messages and consumers."""
        return await self._call("describe_queue", name, Request(describe=True))

    async def purge_queue(self, name: str) -> int:
        """Drop the ready messages, and return their number."""
        return (await self._call("purge_queue", name, Request(purge=True)))[0]

    @_request
    async def _call(self, operation: str, name: str, request: Request) -> tuple[int, int]:
        queue = await self._find_queue(name, operation)
        if queue and queue.definition.stream and request.purge:
            raise streams.not_supported("queue.purge", name, "limit it with a policy, or delete it")
        if queue is not None:
            asked = self._cluster.call(queue, request)
            if counts := await (uninterrupted(asked) if request.purge else asked):
                return counts.messages, counts.consumers
        raise not_found("queue", self.vhost, name)

    @_request
    async def delete_queue(self, name: str, *, if_unused: bool, if_empty: bool) -> int:
        """Delete a queue, if it exists. Returns the number of its ready messages."""
        if (queue := await self._find_queue(name, "delete_queue")) is None:
            return 0
        if if_unused or if_empty:
            counts = await self._cluster.call(queue, Request(describe=True))
        else:
            counts = await self._cluster.count_if_possible(queue)
        if counts is None:
            return 0
        if (if_unused and counts.consumers) or (if_empty and counts.messages):
            why = "in use" if if_unused and counts.consumers else "not empty"
            raise AmqpError(ReplyCode.PRECONDITION_FAILED, f"queue {name!r} in vhost {self.vhost!r} {why}")
        await self._cluster.change(AmqpRequest(delete_queues=pb.AmqpTopology(queues=[queue.definition])))
        return counts.messages

    def sender_of(self, message: AmqpMessage) -> str | None:
        """The user-id that the message may carry."""
        claimed = message.properties.get("user-id")
        return to_text(claimed) if claimed is not None and self._access.may_impersonate() else self._context.principal

    def route(self, message: AmqpMessage, keys: list[bytes], received_at: float) -> list[RouteTarget] | None:
        """A message's targets. None if they may be out of date: `sync`, then ask again."""
        name = to_text(message.exchange)
        self._access.publish(name, keys, self._catalogue)
        if not self._cluster.metadata.is_current(received_at):
            return None
        exchange = self._catalogue.amqp.exchanges.get((self.vhost, name))
        if exchange is not None and exchange.definition.internal:
            raise AmqpError(
                ReplyCode.ACCESS_REFUSED, f"cannot publish to internal exchange {name!r} in vhost {self.vhost!r}"
            )
        if targets := self._cluster.routes.route(self.vhost, name, message, keys):
            self._check_targets(name, message, keys, targets)
            return targets
        # A new binding waits for this node. A queue or topic that was made through another protocol does not.
        by_bindings = exchange is not None and name not in ("", TOPICS_EXCHANGE)
        if not by_bindings and self._cluster.metadata.synced_at < received_at:
            return None
        if exchange is None:
            raise not_found("exchange", self.vhost, name)
        return []

    def stopped_route(self, message: AmqpMessage, keys: list[bytes]) -> pb.Error | None:
        """For a message without targets: the refusal, if it would have some but for the deletion of a user."""
        name = to_text(message.exchange)
        if self._api.access.enabled and self._cluster.routes.without_deletions.route(self.vhost, name, message, keys):
            return stopped_by_deletion(name)
        return None

    def _check_targets(
        self, exchange: str, message: AmqpMessage, keys: list[bytes], targets: list[RouteTarget]
    ) -> None:
        if exchange and exchange != TOPICS_EXCHANGE and self._api.access.enabled:
            self._access.topics(targets)
            self._access.named_destinations(exchange, message, keys)

    def publish_permit(self, message: AmqpMessage, keys: list[bytes], targets: list[RouteTarget]) -> Permit:
        """The permit of a publish. Call it right after `route`."""
        # A copy of the body waits in the record, and only that one is counted.
        head = AmqpMessage(message.exchange, message.routing_key, b"", message.properties, b"")

        def check() -> None:
            self._access.publish(exchange := to_text(head.exchange), keys, self._catalogue)
            self._check_targets(exchange, head, keys, targets)

        return self._access.permit(check)

    async def sync(self, since: float) -> None:
        """Catch up with the topology as of that time."""
        self.cut_off.waiting_publishes += 1
        try:
            await self._cluster.metadata.current(TIMEOUT_SECONDS, since=since)
        finally:
            self.cut_off.waiting_publishes -= 1

    def publish(
        self, targets: list[RouteTarget], record: pb.Record, channel: int, permit: Permit, done: Reply[pb.Error | None]
    ) -> None:
        """Store a record in the targets that `route` gave. `done` is called later, after the commits."""
        drained = {target for target in targets if target.node_id and self._drains(target)}
        self._service.publisher.publish(targets, record, self.connection_id + channel, done, drained, permit)

    def publish_run(
        self, target: RouteTarget, records: list[pb.Record], channel: int, permit: Permit, done: RunDone
    ) -> None:
        """Like `publish`, for several small records to one replicated target."""
        self._service.publisher.publish_run(target, records, self.connection_id + channel, done, permit)

    def _drains(self, target: RouteTarget) -> bool:
        return isinstance(target, Queue) and (
            target.definition.connection_id == self.connection_id or target.definition.queue_id in self._transient_read
        )

    async def readable_queue(self, name: str) -> Queue:
        """The queue for basic.consume or basic.get."""
        if (queue := await self._find_queue(name, "consume")) is None:
            raise not_found("queue", self.vhost, name)
        self._check_sources(queue)
        self.cut_off.on_read(queue)
        return queue

    def consumer_timeout_ms(self, queue: Queue, asked_ms: int | None) -> int:
        """How long a delivery may stay unacknowledged: the queue's limit, else the consumer's, else the node's.

        A policy changes that for running consumers too.
        """
        arguments = (self._cluster.routes.current(queue.definition) or queue).arguments
        default_ms = asked_ms or 1000 * self._broker.config.amqp_consumer_timeout_seconds
        return int(arguments.get("x-consumer-timeout", default_ms))

    def fair_policy(self, queue: Queue) -> pb.QueuePolicy | None:
        """The present settings of a fair queue; None for any other."""
        stored = self._catalogue.queues.get(queue.definition.stored_as)
        return stored.policy if stored is not None and stored.policy.fair_by_key else None

    def partitions_of(self, queue: Queue) -> int:
        """The present number of partitions; 0 if the queue was deleted."""
        current = self._cluster.routes.current(queue.definition)
        return 0 if current is None else current.partitions

    def subscribe(
        self,
        queue: Queue,
        partition: int,
        notify: Reply[Subscription],
        *,
        consuming: bool,
        exclusive: bool,
        priority: int,
        permit: Permit,
        client_name: str = "",
    ) -> Subscription:
        """Begin to read a queue that `readable_queue` gave."""
        memory = self._context.reservation
        kind = DirectSubscription if consuming and queue.node_id == self._cluster.node_id else Subscription
        added = kind(
            self._cluster,
            queue,
            partition,
            memory,
            notify,
            consuming=consuming,
            exclusive=exclusive,
            priority=priority,
            permit=permit,
        )
        added.holder_name = holder_name(client_name, self._context)
        self._broker.parts.subscriptions.readers.append(added)
        if queue.node_id and not queue.definition.connection_id:
            existing = self._cluster.catalogue.amqp.transient.keys()
            self._transient_read = (existing & self._transient_read) | {queue.definition.queue_id}
        return added

    def read_stream(self, queue: Queue, options: StreamOptions, notify: Reply[StreamCursor]) -> StreamCursor:
        """Like `subscribe`, for a stream."""
        cursor = StreamCursor(
            self._cluster, self._service.stream_fetches, queue, options, self._context.reservation, notify
        )
        self._broker.parts.subscriptions.readers.append(cursor)
        return cursor

    def allow_direct_delivery(
        self, source: Subscription | StreamCursor, no_ack: bool, take: Take, write: Write
    ) -> None:
        """Let messages bypass the inbox, where the source can do that."""
        if isinstance(source, DirectSubscription):
            self._service.direct.add(DirectConsumer(source, no_ack, take, write))
        elif isinstance(source, StreamCursor):
            source.send_direct = partial(self._service.direct.send, take, write)

    def add_unread(self, size_bytes: int) -> None:
        """Count deliveries that wait in the connection's output; negative when they have left it."""
        self._cluster.relay.memory.unread_bytes += size_bytes
        self._context.reservation.mark_undelivered(size_bytes)

    async def on_consuming(self, queue: Queue) -> None:
        """A consumer has started. A later leader needs to know that, to apply auto-delete."""
        if queue.topic_id and queue.definition.auto_delete and not queue.definition.had_consumer:
            await self._cluster.change(AmqpRequest(mark_consumed=queue.definition))

    async def on_cancelled(self, queue: Queue) -> None:
        """A consumer has stopped. Waits for auto-delete, which the queue's node applies before it describes it."""
        if queue.definition.auto_delete:
            await self._cluster.call(queue, Request(describe=True))

    def open_reply_address(self, deliver: Reply[pb.Record]) -> str:
        """Receive direct replies at a new address."""
        self._access.check("inbox")
        self._access.check_vhost(ReplyCode.ACCESS_REFUSED)
        address = self.new_name(f"{REPLY_TO}.{self._cluster.node_id}.") + f".{vhost_tag(self.vhost)}"
        self._reply_addresses.add(address)
        self._service.server.reply_consumers[address] = deliver
        return address

    def close_reply_address(self, address: str) -> None:
        """Drop further replies."""
        self._reply_addresses.discard(address)
        self._service.server.reply_consumers.pop(address, None)
