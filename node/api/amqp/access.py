"""The permissions of AMQP operations.

As in RabbitMQ, a route is checked when it is declared, and a publisher needs only its exchange. The default exchange
and ql.topics reach every queue and topic, so there the destination is checked instead. Stored routes are checked
again as messages pass, in `node/amqp/route_permissions.py`.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from quorumlog.common.acls import DEFAULT_VHOST_PREFIX, WILDCARD, AmqpResource, amqp_resource
from quorumlog.common.amqp.arguments import ALTERNATE, DELAYED, DELAYED_PREFIX
from quorumlog.node.amqp.errors import AmqpError, ReplyCode, from_error, from_rejection
from quorumlog.node.amqp.message import AmqpMessage
from quorumlog.node.amqp.route_permissions import Source, hide_maker, is_private, routes_by_name
from quorumlog.node.amqp.routing import REPLY_TO, Delay, Queue, Routes, RouteTarget
from quorumlog.node.api.authorization import Authorizer, Step
from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.context import RequestContext, RequestRejected
from quorumlog.node.api.filtering import keep
from quorumlog.node.api.permits import RequestPermit
from quorumlog.node.metadata.amqp_topology import SERVER_NAMED, TOPICS_EXCHANGE
from quorumlog.node.metadata.permissions import has_patterns
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.security.grants import DECLARE_PASSIVELY, REDECLARE
from quorumlog.node.util.tasks import Callback
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import decode_table, to_text
from quorumlog.proto.errors import make_error

ROUTES_MAX: Final = 64
KEY_BYTES_MAX: Final = 255
"""With ROUTES_MAX, it bounds what a connection remembers."""


class AmqpAccess:
    """Checks the permissions of one connection. Methods raise AmqpError."""

    def __init__(self, api: ClientApi, context: RequestContext, vhost: str, routes: Routes) -> None:
        self._api = api
        self._context = context
        self._vhost = vhost
        self._routes = routes
        self._published: set[tuple[str, bytes]] = set()
        self._has_patterns = False
        self._versions: tuple[object, ...] = ()

    def check(self, operation: str, *resources: str) -> None:
        """Check the login, the node, and the operation on these resources."""
        try:
            self._api.admit(self._context, operation, *resources)
        except RequestRejected as rejected:
            raise from_rejection(rejected.error) from None

    def check_all(self, steps: list[Step]) -> None:
        """Check several steps. An operation without steps still needs some permission in the virtual host."""
        self.check("amqp_connect")
        if not steps:
            self.check_vhost(ReplyCode.ACCESS_REFUSED)
        steps = [step for step in steps if not self._may_look_up(*step)]
        try:
            self._api.access.check_all(self._context, steps)
        except RequestRejected as rejected:
            raise from_rejection(rejected.error) from None

    def permit(self, check: Callable[[], object]) -> RequestPermit:
        """The permit of a check that has just passed."""
        return RequestPermit(self._api.access, self._context, partial(_as_rejection, check))

    def _may_look_up(self, operation: str, name: str) -> bool:
        """RabbitMQ lets every user of a virtual host ask for a queue or exchange by its name."""
        describes = operation in ("describe_queue", "describe_exchange")
        return describes and self._api.access.allows(self._context, operation, name, needs=DECLARE_PASSIVELY)

    @property
    def _has_only_patterns(self) -> bool:
        """Unlike ACLs, patterns make no exception for private queues and direct replies."""
        return self._api.access.has_only_patterns(self._context, self._vhost)

    def routing_key(self, right: str, exchange: str, key: bytes) -> None:
        """Check a key against the user's topic permissions: "write" to publish, "read" to bind."""
        try:
            self._api.access.check_routing_key(self._context, right, self._vhost, exchange, to_text(key))
        except RequestRejected as rejected:
            raise from_rejection(rejected.error) from None

    def may_impersonate(self) -> bool:
        """Whether the user may publish with another's user-id."""
        policy = self._api.access.state.policy
        return policy.rabbitmq.has_tag(policy.names(self._context.principal or ""), "impersonator")

    def check_vhost(self, code: ReplyCode) -> None:
        """Fail with this code if the user has no permission in the virtual host."""
        if not self._api.access.allows_vhost(self._context, self._vhost):
            error = self._api.access.refuse(self._context, [self._step("describe_exchange", "amq.direct")])
            error.message = f"access to vhost {self._vhost!r} refused for user {self._context.principal!r}"
            raise AmqpError(code, from_error(error).message, error)

    def check_visible(self, described: list[Step], needed: list[Step]) -> None:
        """ACLs for `described` are enough to repeat a declaration. Without them, check what making it needs."""
        visible = all(self._api.access.allows(self._context, *step, needs=REDECLARE) for step in described)
        self.check_all(described if visible else needed + described)

    def _step(self, operation: str, name: str) -> Step:
        return operation, amqp_resource(self._vhost, name)

    def exchange(self, operation: str, *names: str) -> None:
        """Check an operation on exchanges."""
        self.check_all(self.exchange_steps(operation, *names))

    def exchange_steps(self, operation: str, *names: str) -> list[Step]:
        """What `exchange` checks."""
        return [self._step(operation, name) for name in names]

    def queue(self, operation: str, name: str) -> None:
        """Check an operation on a queue. Call it after the last wait, when the queue's topic is known."""
        self.check_all(self.queue_steps(operation, name))

    def queue_steps(self, operation: str, name: str) -> list[Step]:
        """What `queue` checks."""
        queue = self._routes.queue(self._vhost, name)
        if name.startswith((SERVER_NAMED, REPLY_TO)) if queue is None else is_private(queue.definition):
            return [self._step(operation, name)] if self._has_only_patterns else []
        if operation == "purge_queue":
            return [*self.queue_steps("consume", name), self._step(operation, name)]
        if operation in ("describe_queue", "delete_queue") or queue is None or not queue.topic_id:
            return [self._step(operation, name)]
        steps = self._api.access.queue_steps(self._context, operation, queue.definition.stored_as)
        return [(needed, AmqpResource(stored)) for needed, stored in steps]

    def new_queue_steps(self, wanted: pb.AmqpQueue) -> list[Step]:
        """The creation of a queue, and the route of its dead letters."""
        arguments: dict[str, Any] = decode_table(wanted.arguments)
        operations = ["create_queue"]
        route = []
        if (exchange := arguments.get("x-dead-letter-exchange")) is not None:
            operations.append("consume")
            route = self.route_steps(exchange, arguments.get("x-dead-letter-routing-key"))
        if self._has_only_patterns:
            return [self._step(operation, wanted.name) for operation in operations] + route
        # The server chooses another name each time, so only a prefix can allow it.
        name = SERVER_NAMED + WILDCARD if wanted.name.startswith(SERVER_NAMED) else wanted.name
        return route if is_private(wanted) else [self._step(operation, name) for operation in operations] + route

    def new_exchange_steps(self, wanted: pb.AmqpExchange) -> list[Step]:
        """The creation of an exchange, and the route to its alternate."""
        steps = [self._step("declare_exchange", wanted.name)]
        if wanted.HasField("alternate"):
            steps += [self._step("bind_source", wanted.name), *self.route_steps(wanted.alternate)]
        return steps

    def policy_steps(self, definition: dict[str, Any]) -> list[Step]:
        """A pattern can match any name, also a future one, so a policy needs rights to the whole virtual host."""
        steps = self._on_every("topic", "change_policy")
        if (exchange := definition.get("dead-letter-exchange")) is not None:
            steps += self._on_every("topic", "consume") + self.route_steps(
                exchange, definition.get("dead-letter-routing-key")
            )
        elif "dead-letter-routing-key" in definition:
            steps += self._on_every("topic", "consume")
        if ALTERNATE in definition:
            steps += self._on_every("exchange", "bind_source") + self.route_steps(definition[ALTERNATE])
        return steps

    def _on_every(self, resource_type: str, operation: str) -> list[Step]:
        """The wildcard of the virtual host, and each name in it that an ACL denies something on."""
        policy = self._api.access.state.policy
        prefix = amqp_resource(self._vhost, "")
        denied = [
            acl.name.removeprefix(DEFAULT_VHOST_PREFIX)
            for acl in policy.acls_of(self._context.principal or "") + policy.acls_of(WILDCARD)
            if acl.deny and acl.resource_type == resource_type and acl.name.startswith(prefix)
        ]
        return [(operation, AmqpResource(name)) for name in (prefix + WILDCARD, *denied)]

    def set_maker(self, source: Source | pb.AmqpPolicy) -> None:
        """Record whose permissions a dead-letter or alternate route uses, or whose server-named queue it is."""
        source.maker = self._api.access.maker(self._context, even_administrator=True)
        source.by_administrator = source.maker != self._api.access.maker(self._context)
        source.by_patterns = self._has_only_patterns

    async def record_maker(self, maker: str) -> None:
        """Call it before storing something with this maker, which is the caller or empty."""
        if maker and self._context.token is not None:
            error = await Callback[pb.Error | None](partial(self._api.tokens.users.record, self._context))
            if error is not None:
                raise from_error(error, ReplyCode.INTERNAL_ERROR if error.retriable else ReplyCode.PRECONDITION_FAILED)

    def destination_steps(self, binding: pb.AmqpBinding) -> list[Step]:
        """Writing to a binding's destination."""
        name = binding.destination
        return self.route_steps(name) if binding.to_exchange else self.queue_steps("bind_queue", name)

    def route_steps(self, exchange: str, key: str | None = None) -> list[Step]:
        """Sending to an exchange with this routing key; None stands for any key."""
        if not routes_by_name(self._vhost, exchange):
            return [self._step("publish", exchange)]
        if key is None:  # only an ACL for the whole virtual host matches this name
            return [("route_to_any_topic", WILDCARD if exchange else amqp_resource(self._vhost, WILDCARD))]
        return [("produce", key)] if exchange else self.queue_steps("produce", key)

    def publish(self, exchange: str, keys: list[bytes], catalogue: CatalogueState) -> None:
        """Check a publish. What was allowed is remembered until ACLs, groups or queues change."""
        self.check("publish")
        if not self._api.access.enabled:
            return
        versions = catalogue.security.version, catalogue.catalogue_version, catalogue.amqp.version, self._context.groups
        if versions != self._versions or len(self._published) > ROUTES_MAX:
            self._versions = versions
            self._published = set()
            self._has_patterns = has_patterns(catalogue, self._context.principal or "", self._vhost)
        limited = catalogue.security.policy.rabbitmq.limit_keys(self._vhost, exchange)
        for key in keys if limited or exchange in ("", TOPICS_EXCHANGE) else (b"",):
            if (exchange, key) not in self._published:
                self.check_all(self.route_steps(exchange, to_text(key)))
                if limited:
                    self.routing_key("write", exchange, key)
                if len(key) <= KEY_BYTES_MAX:
                    self._published.add((exchange, key))

    def named_destinations(self, exchange: str, message: AmqpMessage, keys: list[bytes]) -> None:
        """After `publish`: a user with patterns cannot borrow the ACLs of whoever made a route further on."""
        if self._has_patterns:
            for target in self._routes.named_outside_amqp(self._vhost, exchange, message, keys):
                self.check_all(self.route_steps("" if isinstance(target, Queue) else TOPICS_EXCHANGE, target.name))

    def topics(self, targets: Iterable[RouteTarget]) -> None:
        """Check the topics that a message has reached through a binding to ql.topics."""
        for target in targets:
            if isinstance(target, Delay):
                self.topics(target.onward)
            elif target.topic_id and not isinstance(target, Queue):
                self.check("produce", target.name)


def _as_rejection(check: Callable[[], object]) -> None:
    try:
        check()
    except AmqpError as error:
        raise RequestRejected(error.cause or make_error(pb.NOT_AUTHORIZED, error.message)) from None


def visible_topology(access: Authorizer, context: RequestContext, topology: pb.AmqpTopology) -> pb.AmqpTopology:
    """Leave out what the caller may not describe."""

    def sees(vhost: str, name: str, is_exchange: bool) -> bool:
        operation = "describe_exchange" if is_exchange else "describe_queue"
        return access.allows(context, operation, amqp_resource(vhost, name))

    stored = {(one.vhost, one.name): one.stored_as for one in topology.queues}
    for exchange in topology.exchanges:
        if exchange.type == DELAYED:
            exchange.stored_as = stored[exchange.vhost, DELAYED_PREFIX + exchange.name]
    keep(topology.queues, lambda one: not one.name.startswith(DELAYED_PREFIX))
    if not access.allows(context, "describe_security"):
        sources: list[Source | pb.AmqpPolicy] = [*topology.exchanges, *topology.queues, *topology.policies]
        for source in sources:
            hide_maker(source)
        for binding in topology.bindings:
            binding.maker = ""
    if access.enabled:
        keep(topology.exchanges, lambda one: sees(one.vhost, one.name, True))
        keep(topology.queues, lambda one: sees(one.vhost, one.name, False))
        keep(topology.bindings, lambda one: sees(one.vhost, one.source, True))
        keep(topology.bindings, lambda one: sees(one.vhost, one.destination, one.to_exchange))
        used = {one.vhost for one in topology.exchanges} | {one.vhost for one in topology.queues}
        if not access.allows(context, "change_virtual_host"):
            keep(topology.vhosts, lambda vhost: vhost == "/" or vhost in used)
            keep(topology.quorum_vhosts, lambda vhost: vhost == "/" or vhost in used)
            keep(topology.vhost_metadata, lambda one: one.vhost in used)
            keep(topology.policies, lambda one: sees(one.vhost, WILDCARD, False))
    return topology
