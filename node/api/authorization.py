"""Decides whether a caller may do an operation, by `rules.py` and the cluster's ACLs."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, Protocol, override

from quorumlog.common.acls import (
    DEVICE,
    NAME_CHARACTERS_MAX,
    WILDCARD,
    Acl,
    AmqpResource,
    acl_command,
    amqp_resource,
    device_prefix,
)
from quorumlog.common.oidc.names import is_sign_on_name
from quorumlog.node.amqp.route_permissions import RoutePermissions
from quorumlog.node.api.audit import AuditLog
from quorumlog.node.api.context import (
    FIRST_ADMIN,
    FIRST_LOGIN,
    GUEST_LOGIN,
    RECOVERY_LOGIN,
    AccessDenied,
    RequestContext,
    RequestRejected,
)
from quorumlog.node.api.permits import PeerPermit, RequestPermit
from quorumlog.node.api.rules import ADMINISTRATOR, ALTERNATIVES, GROUP_QUEUE_RULES, PUBLIC, RABBITMQ_OPERATIONS, RULES
from quorumlog.node.broker.broker import Broker
from quorumlog.node.broker.core.resources.permits import Permit
from quorumlog.node.broker.core.service import Service
from quorumlog.node.containment import Containment
from quorumlog.node.metadata.changes import CatalogueChange
from quorumlog.node.metadata.permissions import Need, has_acls, has_patterns, queue_names, refusal, topic_need
from quorumlog.node.security import devices
from quorumlog.node.security.grants import WRITE_ANY_KEY, acl_operation
from quorumlog.node.security.state import SecurityState
from quorumlog.node.util.callbacks import ignore
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error

EXPIRY_CHECK_SECONDS: Final = 1.0
UNKNOWN_IDS_MAX: Final = 4096
_SHOWN_CHARACTERS: Final = 260
_SHOWN_STEPS: Final = 8
_CONSUMING: Final = ("fetch", "subscribe", "receive", "lookup")
_QUEUE_READERS: Final = (pb.READER_QUEUE, pb.READER_MQTT_SHARE)
_WITHOUT_METADATA: Final = ("hello", "who_am_i", "log_in", "metadata", "status", "recover", "init_cluster")
"""What an operator needs of a node whose peers are gone. The answer to `metadata` is checked when it is sent."""

Step = tuple[str, str]
"""An operation of `rules.py`, and the name of its resource."""


class NamesTopic(Protocol):
    """A message that names a topic by id, or by name if the id is empty."""

    topic_id: bytes
    topic: str


def owner_name(context: RequestContext) -> str:
    """Whom the caller's timers and routes belong to; empty for a caller to which no ACL applies."""
    return "" if context.login in (GUEST_LOGIN, RECOVERY_LOGIN) else context.principal or ""


def _still_loading() -> RequestRejected:
    return RequestRejected(make_error(pb.NOT_YET_AVAILABLE, "this node is still loading users and ACLs"))


class Authorizer(Service):
    """Until permissions are enabled, every caller may do everything.

    Args:
        allow_anonymous: False if clients need a certificate, which no listener can then bypass.
        login_required: refuse callers without a login even while permissions are off.
        has_device_ca: whether `mqtt_client_ca` is set.
    """

    def __init__(
        self, allow_anonymous: bool = True, *, login_required: bool = False, has_device_ca: bool = False
    ) -> None:
        self.has_device_ca = has_device_ca
        self.login_required = login_required
        self.allow_anonymous = allow_anonymous
        self.state = SecurityState()
        self.audit = AuditLog()
        self.enabled = False
        """Whether permissions are enforced."""
        self.takes_tokens = False
        self.behind = False
        """A peer has newer users or ACLs, so this node must not decide yet."""
        self.watchers: dict[Callable[[], None], RequestContext] = {}
        """Called after each change, and when their token ends or changes groups. Streams then check themselves."""
        self.login_listeners: list[Callable[[], None]] = []
        """Called at once when a login may have ended, so that none misses a change that the next one undoes."""
        self.generation = 0
        """Rises whenever a check that has passed may fail."""
        self._notified = 0
        self._containment = Containment()
        self._broker: Broker
        self._kept_logins: dict[str, bytes] = {}
        """Like `SecurityState.logins`, for the previous passwords that are still valid."""
        self._expiry_scheduled = False
        self._peers_version = 0
        self._attached = False
        self._audits_always = False
        self._unknown_ids: dict[bytes, bool] = {}
        """Whether the metadata has caught up since the topic id was first seen."""

    def attach(self, broker: Broker) -> None:
        """The node has become a member of a cluster."""
        self._broker = broker
        self.audit.broker = broker
        self._audits_always = broker.config.audit_log is not None
        self.state = broker.catalogue.security
        self._attached = True
        self._containment = broker.context.containment
        broker.context.registry.peer_permit = partial(PeerPermit, self)
        broker.context.registry.may_see_reader = self._current_caller_may_see
        broker.context.registry.audit = self.audit.by_cluster
        broker.context.services.add(self)
        self.state.on_change = self._on_change
        self._on_change()

    def on_peer_version(self, version: int) -> None:
        """A peer enforces permissions of this version. A new, wiped or restarted node may not have them yet."""
        if version > max(self.state.version, self._peers_version):
            self._peers_version = version
            self._on_change()
            self._broker.cluster.catch_up(self._on_caught_up)

    def _on_caught_up(self, up_to_date: bool) -> None:
        broker = self._broker
        if up_to_date:  # an unsafe recovery may have dropped the peer's version
            self._peers_version = 0
            self._on_change()
        elif self.behind:
            broker.timers.at(broker.clock.now() + 1, partial(broker.cluster.catch_up, self._on_caught_up))

    @override
    def on_metadata(self, change: CatalogueChange) -> None:
        """End refused streams before this event-loop iteration can send them anything."""
        self._notify()

    def _on_change(self) -> None:
        self.generation += 1
        self.behind = self.state.version < self._peers_version
        self.enabled = self.state.enabled or self.behind
        self._update_kept_logins()
        if self.watchers:  # not while an entry is being applied
            self._broker.timers.at(self._broker.clock.now(), self._notify)

    def _update_kept_logins(self) -> None:
        state = self.state
        clock = self._broker.clock
        kept = (state.kept_password(user, clock.wall_ms()) for user in state.previous_passwords)
        self._kept_logins = {one.user: one.login for one in kept if one is not None}
        for listener in self.login_listeners:
            listener()
        if self._kept_logins and not self._expiry_scheduled:  # polled, because the wall clock can jump
            self._expiry_scheduled = True
            self._broker.timers.at(clock.now() + EXPIRY_CHECK_SECONDS, self._expire_kept_logins)

    def _expire_kept_logins(self) -> None:
        before = self._kept_logins
        self._expiry_scheduled = False
        self._update_kept_logins()
        if self._kept_logins != before:
            self.generation += 1
            self._notify()

    def _notify(self) -> None:
        if self._notified != self.generation:
            self._notified = self.generation
            for watcher, context in list(self.watchers.items()):
                self.run_watcher(watcher, context)

    def run_watcher(self, watcher: Callable[[], None], context: RequestContext) -> None:
        """An exception ends the watcher's call or connection, which may have lost its permission."""
        if self._attached:
            self._broker.context.containment.run(context.reservation, watcher)
        else:
            watcher()

    @property
    def needs_login(self) -> bool:
        """Whether a caller must have a password, a token or a certificate."""
        return self.enabled or self.login_required

    @property
    def awaits_first_admin(self) -> bool:
        """Whether the password of `admin_password_file` is valid."""
        state = self.state
        return FIRST_ADMIN not in state.users and (not state.enabled or state.policy.is_administrator(FIRST_ADMIN))

    def is_current(self, context: RequestContext) -> bool:
        """False once the caller's user was deleted, or its password or token is no longer valid."""
        if context.token is not None:
            return context.token.is_current
        return not context.login or self.is_valid_password(context.principal or "", context.login)

    def has_ended(self, context: RequestContext) -> bool:
        """Like `not is_current`, but a token that has only expired does not count: its connection can renew it."""
        if context.token is not None:
            return self.state.is_revoked(context.token.token.principal, context.token.token.issued_ms)
        return not self.is_current(context)

    def is_valid_password(self, user: str, login: bytes) -> bool:
        """`login` is that of a `RequestContext`."""
        if login == self.state.logins.get(user) or login == self._kept_logins.get(user):
            return True
        if login == FIRST_LOGIN:
            return self.awaits_first_admin
        return login == RECOVERY_LOGIN or (login == GUEST_LOGIN and not self.needs_login)

    def check(self, context: RequestContext, operation: str, *names: str) -> None:
        """Raise RequestRejected unless the operation is permitted on all these resources."""
        self._add_to_permit(context, operation, names)
        if context.principal is None and not self.allow_anonymous:
            message = f"{operation} on the {context.listener} listener needs an authenticated client"
            raise RequestRejected(make_error(pb.NOT_AUTHORIZED, message))
        if self._attached and self._lacks_metadata() and operation not in _WITHOUT_METADATA:
            raise _still_loading()  # a handler would wait for the metadata, and then act unchecked
        if context.principal and context.principal.startswith(DEVICE) and device_prefix(context.principal):
            self._check_device(context, operation)
        if not (self.needs_login or context.login or self._audits_always or self.takes_tokens):
            return
        if (rule := RULES.get(operation, ADMINISTRATOR)) is PUBLIC:
            return
        if self.takes_tokens or self.state.token_users or self.state.seen_users:
            self._check_token(context, operation)
        if self.behind and context.login != RECOVERY_LOGIN:
            raise _still_loading()
        self.check_login(context, operation)
        if context.principal and not context.login:
            self.audit.login(context)  # a certificate has no other step of logging in
        if rule.resource_type == "cluster":
            names = (WILDCARD,)
        for name in names:
            if not self.allows(context, operation, name):
                raise AccessDenied(self.refuse(context, [(operation, one) for one in names]))
        if rule.audited:
            for name in names:
                resource = f"{rule.resource_type}:{name[:_SHOWN_CHARACTERS]}"
                self.audit.allowed(context, operation, resource)

    def audit_schedule(self, context: RequestContext, operation: str, topic: NamesTopic, schedule: str) -> None:
        """Log a change of a schedule that has passed its check."""
        if self._audits(context):
            self.audit.allowed(context, operation, self._topic_resource(topic), schedule=schedule[:_SHOWN_CHARACTERS])

    def audit_browsing(self, context: RequestContext, operation: str, topics: Iterable[NamesTopic | str]) -> None:
        """Log a permitted look at messages. Consuming counts only through the console and the management API."""
        by_person = operation not in _CONSUMING or context.listener in ("console", "management")
        if by_person and self._audits(context):
            for resource in dict.fromkeys(map(self._topic_resource, topics)):
                self.audit.summed(context, "browsed", operation=operation, resource=resource)

    def _audits(self, context: RequestContext) -> bool:
        return bool(self.needs_login or context.login or self._audits_always)

    def _topic_resource(self, topic: NamesTopic | str) -> str:
        if not isinstance(topic, str):
            topic = found.name if (found := self._broker.catalogue.topic_by_id(topic.topic_id)) else topic.topic
        return f"topic:{topic_need(self._broker.catalogue, 'read', topic).name[:_SHOWN_CHARACTERS]}"

    def _check_token(self, context: RequestContext, operation: str) -> None:
        if context.token is not None and not context.token.is_current:
            error = context.token.ended()
        elif context.token is None and is_sign_on_name(context.principal or ""):
            message = f"the certificate's name {context.principal!r} is reserved for single sign-on"
            error = make_error(pb.UNAUTHENTICATED, message, hint="use a certificate with another common name")
        else:
            return
        self.audit.refusal(context, "unauthenticated", operation=operation, reason=error.message)
        raise RequestRejected(error)

    def _check_device(self, context: RequestContext, operation: str) -> None:
        if self.behind and self.has_device_ca:
            raise _still_loading()
        error = devices.refuse_login(context.principal or "", self.state, has_device_ca=self.has_device_ca)
        if error is not None:
            self.audit.refusal(context, "unauthenticated", operation=operation, reason=error.message)
            raise RequestRejected(error)

    def check_login(self, context: RequestContext, operation: str) -> None:
        """Raise RequestRejected if the caller needs a login and has none, or its password is no longer valid."""
        if (self.needs_login and not context.principal) or (context.token is None and not self.is_current(context)):
            self.audit.refusal(context, "unauthenticated", operation=operation)
            ended = f"the login of {context.principal!r} has ended: the user was deleted or has a new password"
            raise RequestRejected(make_error(pb.UNAUTHENTICATED, ended if context.login else "a login is required"))

    @property
    def permit(self) -> Permit:
        """The permit of the current request, within `ClientApi.serving`."""
        permit = self._containment.current
        assert isinstance(permit, Permit)
        return permit

    def _add_to_permit(self, context: RequestContext, operation: str, names: Sequence[str]) -> None:
        if isinstance(permit := self._containment.current, RequestPermit) and permit.context is context:
            permit.add(operation, names)

    def _lacks_metadata(self) -> bool:
        """Whether this node is new or wiped, and so cannot know if permissions are on. False in a new cluster."""
        return not self._broker.catalogue.cluster_id and not ((own := self._broker.cluster.replica) and own.counting)

    def check_all(self, context: RequestContext, steps: Sequence[Step]) -> None:
        """Like `check` for each step, but a refusal names all that is missing."""
        if not all(self.allows(context, *step) for step in steps):
            self.check(context, "metadata")  # the login
            raise AccessDenied(self.refuse(context, steps))
        for step in steps:
            self.check(context, *step)

    def check_for_preview(self, context: RequestContext, steps: Sequence[Step]) -> None:
        """Like `check_all`, but the audit log gets no line that says the steps were taken."""
        if not all(self.allows(context, *step) for step in steps):
            self.check_all(context, steps)
        for operation, name in steps:
            self._add_to_permit(context, operation, [name])

    def may_see_reader(self, context: RequestContext, kind: pb.ReaderKind.ValueType, name: str) -> bool:
        """Whether the caller could list the reader. The permissions on its topic do not tell that."""
        if kind == pb.READER_MQTT_SESSION:
            return self.allows(context, "list_mqtt_sessions")
        return self.allows(context, "list_queues" if kind in _QUEUE_READERS else "list_groups", name)

    def _current_caller_may_see(self, kind: pb.ReaderKind.ValueType, name: str) -> bool:
        """A write that a node makes for its clients has no caller, and its refusal may reach any of them."""
        permit = self._containment.current
        return (
            self.may_see_reader(permit.context, kind, name) if isinstance(permit, RequestPermit) else not self.enabled
        )

    def allows(self, context: RequestContext, operation: str, name: str = WILDCARD, *, needs: str = "") -> bool:
        """Whether it is permitted, for a caller that has passed `check`. `needs` replaces the rule's. Logs nothing."""
        if not self.enabled or context.login == RECOVERY_LOGIN:
            return True
        policy = self.state.policy
        principal = context.principal or ""
        need = self._need(operation, name, needs)
        if policy.allows(principal, *need):
            return True
        if operation in GROUP_QUEUE_RULES and (queue := self._group_queue(name)) is not None:
            on_group, on_topic = GROUP_QUEUE_RULES[operation]
            both = self.holds(context, on_group, "group", queue.group) and self.holds(
                context, on_topic, "topic", queue.topic
            )
            return both and not policy.denies(principal, *need)
        other = ALTERNATIVES.get(operation)
        return other is not None and self.allows(context, other, name) and not policy.denies(principal, *need)

    def allows_on_some_name(self, context: RequestContext, operation: str) -> bool:
        """Like `allows`, for any resource. RabbitMQ's patterns are taken to match one."""
        policy = self.state.policy
        principal = context.principal or ""
        has_grants = not policy.rabbitmq.principals.isdisjoint(policy.names_and_wildcard(principal))
        if self.allows(context, operation) or has_grants:
            return True
        return any(self.allows(context, operation, AmqpResource(name)) for _, name in policy.granted_names(principal))

    def _group_queue(self, name: str) -> pb.Queue | None:
        """None also if other queues read a topic of that name: they are checked against it."""
        catalogue = self._broker.catalogue
        queue = catalogue.queues.get(name)
        topic = catalogue.topics.get(name)
        return queue if queue and queue.group and not (topic and catalogue.queues_of(topic.topic_id)) else None

    def holds(self, context: RequestContext, needs: str, kind: str, name: str) -> bool:
        """Like `allows`, for the operation and resource type of an ACL."""
        unchecked = not self.enabled or context.login == RECOVERY_LOGIN
        return unchecked or self.state.policy.allows(context.principal or "", *self._need_on(needs, kind, name))

    def _need(self, operation: str, name: str, needs: str = "") -> Need:
        rule = RULES.get(operation, ADMINISTRATOR)
        return self._need_on(needs or RABBITMQ_OPERATIONS.get(operation, rule.needs), rule.resource_type, name)

    def _need_on(self, needs: str, kind: str, name: str) -> Need:
        if kind == "topic":
            catalogue = self._broker.catalogue
            need = topic_need(catalogue, needs, name)
            # Only an AMQP publish has its routing keys checked.
            unchecked = need.amqp and needs == "write" and not isinstance(name, AmqpResource)
            declared = catalogue.amqp.replicated.get(name) if unchecked else None
            if declared is not None and RoutePermissions(catalogue).lends_acls(declared):
                return need._replace(operation=WRITE_ANY_KEY)
            return need
        return Need(needs, kind, WILDCARD if kind == "cluster" else name)

    def allows_vhost(self, context: RequestContext, vhost: str) -> bool:
        """Whether the caller has any permission in a virtual host."""
        if not self.enabled or context.login == RECOVERY_LOGIN:
            return True
        catalogue = self._broker.catalogue
        principal = context.principal or ""
        return has_acls(catalogue, principal, vhost) or has_patterns(catalogue, principal, vhost)

    def has_only_patterns(self, context: RequestContext, vhost: str) -> bool:
        """Whether a RabbitMQ permission, and no ACL, lets the caller into a virtual host."""
        catalogue = self._broker.catalogue
        principal = context.principal or ""
        return self.enabled and has_patterns(catalogue, principal, vhost) and not has_acls(catalogue, principal, vhost)

    def check_routing_key(self, context: RequestContext, right: str, vhost: str, exchange: str, key: str) -> None:
        """Raise AccessDenied if a topic permission forbids the key. As in RabbitMQ, only topic exchanges have them."""
        policy = self.state.policy
        principal = context.principal or ""
        if not self.enabled or policy.rabbitmq.allow_key(policy.names(principal), right, vhost, exchange, key):
            return
        found = self._broker.catalogue.amqp.exchanges.get((vhost, exchange))
        if found is None or found.definition.type == "topic":  # this node may not know a new one yet
            resource = amqp_resource(vhost, exchange)
            shown = key[:_SHOWN_CHARACTERS]
            self.audit.refusal(
                context, "denied", operation="use_routing_key", resource=f"exchange:{resource}", needs=right
            )
            message = (
                f"the topic permission of user {principal!r} on exchange {resource!r} refuses {right} of {shown!r}"
            )
            raise AccessDenied(make_error(pb.NOT_AUTHORIZED, message, hint="see quorumlog user permissions"))

    def maker(self, context: RequestContext, *, even_administrator: bool = False) -> str:
        """The principal to store with a route. A fixed route that an administrator sets up for others needs none."""
        if not self.enabled:
            return ""
        return owner_name(context) if even_administrator or not self.allows(context, "alter_security") else ""

    def refuse(self, context: RequestContext, steps: Sequence[Step]) -> pb.Error:
        """Log a refusal of some of these steps, and return its error."""
        missing = [step for step in steps if not self.allows(context, *step)][:_SHOWN_STEPS] or steps
        whole = [self._need(*step) for step in missing]
        needs = [need._replace(name=need.name[: NAME_CHARACTERS_MAX + 1]) for need in whole]
        resource = f"{needs[0].resource_type}:{needs[0].name[:_SHOWN_CHARACTERS]}"
        self.audit.refusal(
            context, "denied", operation=missing[0][0], resource=resource, needs=acl_operation(needs[0].operation)
        )
        return refusal(self._broker.catalogue, context.principal or "", needs)

    def denial(self, context: RequestContext, operation: str, name: str, shown: str = "") -> pb.Error:
        """`refuse` for one step. `shown` replaces the name of a topic that the caller may not see."""
        error = self.refuse(context, [(operation, name)])
        if shown:
            acl = Acl(context.principal or "", RULES[operation].needs, "topic", "NAME")
            error.message = f"user {acl.principal!r} has no {acl.operation} permission on topic {shown}"
            error.hint = f"an administrator can run, with the topic's name: {acl_command('add', [acl])}"
            error.ClearField("denial")
        return error

    def topic_errors(self, context: RequestContext, operation: str, items: Iterable[NamesTopic]) -> dict[int, pb.Error]:
        """By position, the items that must not reach their handler."""
        errors = {}
        for position, item in enumerate(items) if self.enabled else ():
            topic_id = item.topic_id
            if (topic := self._broker.catalogue.topic_by_id(topic_id)) is None and topic_id:
                errors[position] = self._unknown_id(item)
            elif not self.allows(context, operation, name := item.topic if topic is None else topic.name):
                known = name == item.topic or self.allows(context, "metadata", name)
                errors[position] = self.denial(context, operation, name, "" if known else f"id {topic_id.hex()}")
        return errors

    def check_topics(self, context: RequestContext, operation: str, items: Iterable[NamesTopic]) -> None:
        """Raise AccessDenied if `topic_errors` finds any."""
        items = list(items)
        by_id = self._broker.catalogue.topic_by_id
        for error in self.topic_errors(context, operation, items).values():
            raise AccessDenied(error)
        names = [topic.name if (topic := by_id(item.topic_id)) else item.topic for item in items]
        self._add_to_permit(context, operation, names)

    def _unknown_id(self, item: NamesTopic) -> pb.Error:
        """A handler would wait for the topic and then serve it unchecked, so the client has to ask again."""
        unknown = self._unknown_ids
        topic_id = item.topic_id[:17]

        def on_caught_up(up_to_date: bool) -> None:
            if unknown.pop(topic_id, None) is not None and up_to_date:
                unknown[topic_id] = True

        if topic_id not in unknown:
            if len(unknown) >= UNKNOWN_IDS_MAX:
                unknown.clear()
            unknown[topic_id] = False
            self._broker.cluster.catch_up(on_caught_up)
        return self._broker.router.no_topic(topic_id, item.topic, up_to_date=unknown.get(topic_id, False))

    def check_queue(self, context: RequestContext, operation: str, name: str) -> None:
        """Like `check`. A queue that is attached to a topic needs the permission on both."""
        self.check_all(context, self.queue_steps(context, operation, name))

    def queue_steps(self, context: RequestContext, operation: str, name: str) -> list[Step]:
        """What `check_queue` checks. A caller that may not describe the queue is not told its topic."""
        told = self.allows(context, operation, name) or self.allows(context, "describe_queue", name)
        names = queue_names(self._broker.catalogue, name) if told else (name,)
        if operation == "purge_queue":  # it takes nothing from an attached queue's topic
            return [*(("consume", one) for one in names), (operation, name)]
        return [(operation, one) for one in names]


class StreamGuard:
    """Ends a stream through `fail` when `check` raises RequestRejected, now or after a change of login or ACLs."""

    def __init__(
        self, access: Authorizer, context: RequestContext, check: Callable[[], None], fail: Callable[[pb.Error], None]
    ) -> None:
        self._access = access
        self._check = check
        self._fail = fail
        self.failed = False
        access.watchers[self.verify] = context

    def verify(self) -> None:
        """Check now."""
        fail = self._fail  # the check may close the stream
        try:
            if not self.failed and self.verify in self._access.watchers:
                self._check()
        except RequestRejected as rejected:
            self.failed = True
            fail(rejected.error)
        except Exception:
            self.failed = True  # now, because the call is aborted only after this iteration's deliveries
            fail(make_error(pb.UNKNOWN, "internal error while checking permissions"))
            raise

    def close(self) -> None:
        """The stream has ended."""
        self._access.watchers.pop(self.verify, None)
        self._check = ignore
        self._fail = ignore
