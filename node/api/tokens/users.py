"""Has the cluster record a token user's groups: before its first route or schedule, and when they change."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from quorumlog.node.api.context import RequestContext, RequestRejected
from quorumlog.node.api.host import ApiHost
from quorumlog.node.security.decisions import rights_of
from quorumlog.node.security.principals import Token
from quorumlog.node.security.token_users import supersedes, to_record
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import ChangeSecurity, SecurityRequest, SecurityResponse

Done = Callable[[pb.Error | None], None]


class TokenUsers:
    """Callers without a token pass at once."""

    def __init__(self, host: ApiHost) -> None:
        self._host = host
        self._waiting: dict[Token, list[Done]] = {}

    def on_token(self, token: Token) -> None:
        """Update an existing record in the background. If that fails, the token's next use tries again."""
        broker = self._host.broker
        if broker is not None and token.principal in broker.catalogue.security.token_users:
            self._start(token)

    def record(self, context: RequestContext, done: Done) -> None:
        """Call `done` once something may be stored in the caller's name, or with the reason why not."""
        refusal = None if context.token is None else self._start(context.token.token)
        if context.token is not None and context.token.token in self._waiting:
            self._waiting[context.token.token].append(done)
        else:
            done(refusal)

    def require(self, context: RequestContext) -> None:
        """Like `record`, for a request that must not be overtaken while it waits. Raises RequestRejected."""
        if context.token is not None and (refusal := self._start(context.token.token)) is not None:
            raise RequestRejected(refusal)

    def _start(self, token: Token) -> pb.Error | None:
        """Submit the record if needed. Returns why the present one will not do."""
        broker, issued_ms = self._host.broker, int(token.issued_at * 1000)
        assert broker is not None
        state = broker.catalogue.security
        if not supersedes(state.token_users.get(token.principal), token.groups, issued_ms):
            return None
        if token not in self._waiting:
            user = pb.TokenUser(name=token.principal, groups=sorted(token.groups), issued_ms=issued_ms)
            if isinstance(refusal := to_record(state.token_users, [user]), pb.Error):
                return refusal
            self._waiting[token] = []
            request = SecurityRequest(wanted=pb.AlterSecurityRequest(token_users=[user]), rights=rights_of(state, ""))
            unchanged = ChangeSecurity(version=state.version)  # an earlier release must not be sent the record
            broker.parts.access.alter_security(request, unchanged, partial(self._finish, token))
            self._host.wake()
        return _not_yet(token)

    def _finish(self, token: Token, response: SecurityResponse) -> None:
        error = response.error if response.HasField("error") else None
        for done in self._waiting.pop(token):
            done(_not_yet(token) if response.stale else error)


def _not_yet(token: Token) -> pb.Error:
    return make_error(pb.NOT_YET_AVAILABLE, f"the groups of {token.principal!r} are being recorded", hint="try again")
