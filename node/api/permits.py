"""Judges a request that has waited by the permissions that hold when it is served."""

from collections.abc import Callable, Sequence
from typing import Protocol, override

from quorumlog.common.acls import WILDCARD, AmqpResource
from quorumlog.node.api.context import AccessDenied, RequestContext, RequestRejected
from quorumlog.node.api.rules import ADMINISTRATOR, RULES
from quorumlog.node.broker.core.resources.permits import Permit
from quorumlog.node.containment import Owner
from quorumlog.node.security.principals import TokenPrincipal
from quorumlog.node.security.state import SecurityState
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.peer_pb2 import ForwardedPermit


class PermissionChecker(Protocol):
    """See `authorization.py`."""

    state: SecurityState
    generation: int

    def check(self, context: RequestContext, operation: str) -> None: ...
    def check_login(self, context: RequestContext, operation: str) -> None: ...
    def allows(self, context: RequestContext, operation: str, name: str) -> bool: ...
    def refuse(self, context: RequestContext, steps: Sequence[tuple[str, str]]) -> pb.Error: ...


class RequestPermit(Permit):
    """Create it together with a request's checks. It repeats them once users, ACLs or the caller's token change.

    Args:
        check: raises RequestRejected. For checks that `add` cannot express; other nodes do not repeat them.
    """

    def __init__(
        self, access: PermissionChecker, context: RequestContext, check: Callable[[], None] | None = None
    ) -> None:
        self.context = context
        self.owner = context.reservation
        self._access = access
        self._check = check
        self._added: list[tuple[str, Sequence[str]]] = []
        self._version = access.state.version
        self._judged_at: object = access.generation if context.token is None else (access.generation, context.groups)
        self._refusal: pb.Error | None = None

    def add(self, operation: str, names: Sequence[str]) -> None:
        """The request needs this operation on these resources."""
        self._added.append((operation, names))

    @override
    def refusal(self) -> pb.Error | None:
        """See `Permit`."""
        generation = self._access.generation
        token = self.context.token
        now = generation if token is None else (generation, token.is_current and token.principal.groups)
        if now != self._judged_at:
            self._judged_at = now
            self._refusal = None
            try:
                self._judge()
            except RequestRejected as rejected:
                self._refusal = rejected.error
                self._refusal.outcome = pb.NOT_APPENDED
        # Callers may change the error.
        return None if self._refusal is None else pb.Error.FromString(self._refusal.SerializeToString())

    def _judge(self) -> None:
        self._access.check(self.context, "metadata")  # the login
        self._check_steps()
        if self._check is not None:
            self._check()

    def _check_steps(self) -> None:
        if missing := [step for step in self._steps() if not self._access.allows(self.context, *step)]:
            raise AccessDenied(self._access.refuse(self.context, missing))

    def _steps(self) -> list[tuple[str, str]]:
        return [
            (operation, name)
            for operation, names in self._added
            for name in ((WILDCARD,) if RULES.get(operation, ADMINISTRATOR).resource_type == "cluster" else names)
        ]

    @override
    def to_wire(self) -> ForwardedPermit:
        """See `Permit`."""
        context = self.context
        wire = ForwardedPermit(
            security_version=self._version,
            principal=context.principal or "",
            groups=sorted(context.groups),
            login=b"" if context.token else context.login,
            listener=context.listener,
            host=context.host,
        )
        for operation, name in self._steps():
            wire.steps.add(operation=operation, name=name, amqp=isinstance(name, AmqpResource))
        return wire


class PeerPermit(RequestPermit):
    """The permit of a request that another node has checked, perhaps by older ACLs. Only that node has the caller's
    token.
    """

    def __init__(self, access: PermissionChecker, wire: ForwardedPermit, owner: Owner) -> None:
        principal = TokenPrincipal(wire.principal, wire.groups)
        super().__init__(access, RequestContext(wire.listener, principal, host=wire.host, login=wire.login))
        self.owner = owner
        for step in wire.steps:
            self.add(step.operation, [AmqpResource(step.name) if step.amqp else step.name])
        if wire.security_version != self._version:
            self._judged_at = None

    @override
    def _judge(self) -> None:
        self._access.check_login(self.context, "metadata")
        self._check_steps()
