"""Logins on gRPC: each call carries the metadata `authorization: Basic base64(user:password)`, or a Bearer token."""

import asyncio
import hashlib
import secrets
from base64 import b64decode
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, Final, override

import grpc

from quorumlog.node.api.client_api import ClientApi, still_starting
from quorumlog.node.api.context import RequestContext
from quorumlog.node.listeners.grpc.origin import origin_of
from quorumlog.node.listeners.grpc.tokens import TokenCalls
from quorumlog.node.net.grpc_errors import Context, fail
from quorumlog.node.net.metering import CURRENT_RESERVATION
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error

LOGINS_MAX: Final = 16_384
CURRENT_LOGIN: Final[ContextVar[RequestContext | None]] = ContextVar("login", default=None)
"""The user whose password or token came with the call that is being served."""


class LoginInterceptor(grpc.aio.ServerInterceptor):
    """Logs in once per connection. Sharing that across connections would let guesses bypass the backoff."""

    def __init__(self, api: ClientApi) -> None:
        self._api = api
        self._tokens = TokenCalls(api)
        self._key = secrets.token_bytes(32)
        self._verified: OrderedDict[tuple[str, bytes], RequestContext] = OrderedDict()

    @override
    async def intercept_service(
        self, continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]], details: grpc.HandlerCallDetails
    ) -> Any:
        """See grpc.aio."""
        handler = await continuation(details)
        method = details.method
        header = next((str(value) for key, value in details.invocation_metadata if key == "authorization"), None)
        if header is None or handler is None or not method.startswith("/quorumlog."):
            return handler
        access = self._api.access
        (scheme, _, token) = header.partition(" ")
        bearer = scheme.lower() == "bearer"
        # Credentials can be configured before the first user exists, which lets a script create that user.
        needed = access.enabled or access.state.users or (bearer and access.takes_tokens) or method.endswith("/WhoAmI")
        # A starting node knows no users yet. A call let through now might be served as anonymous after the start.
        starting = self._api.host.starting
        only_login = access.login_required and access.allow_anonymous  # no certificate can stand in
        if not (needed or only_login or starting):
            return handler
        kind = next(kind for kind in ("unary_unary", "stream_stream", "unary_stream") if getattr(handler, kind))

        async def serve(request: object, context: Context) -> object:
            async def handle(user: RequestContext) -> object:
                CURRENT_LOGIN.set(user)
                return await getattr(handler, kind)(request, context)

            if starting:
                await fail(context, still_starting(self._api.host))
            if bearer:
                return await self._tokens.serve(token.strip(), request, context, handle, kind != "unary_unary")
            caller = await self._caller(context.peer(), header)
            if isinstance(caller, pb.Error):
                await fail(context, caller)
            return await handle(caller)

        return handler._replace(**{kind: serve})

    async def _caller(self, peer: str, header: str) -> RequestContext | pb.Error:
        key = peer, hashlib.blake2s(header.encode(errors="replace"), key=self._key).digest()
        if (known := self._verified.get(key)) is not None and self._api.access.is_current(known):
            self._verified.move_to_end(key)
            return known
        if (credentials := _parse(header)) is None:
            hint = "send 'Basic ' and then user:password in base64, or 'Bearer ' and a token"
            return make_error(pb.UNAUTHENTICATED, "the authorization metadata is malformed", hint=hint)
        answer: asyncio.Future[RequestContext | pb.Error] = asyncio.get_running_loop().create_future()

        def done(result: RequestContext | pb.Error) -> None:
            if isinstance(result, RequestContext):
                self._verified[key] = result
                if len(self._verified) > LOGINS_MAX:
                    self._verified.popitem(last=False)
            if not answer.done():
                answer.set_result(result)

        listener, host = origin_of(peer)
        anonymous = RequestContext(listener, reservation=CURRENT_RESERVATION.get(), host=host)
        self._api.logins.log_in(anonymous, *credentials, done)
        return await answer


def _parse(header: str) -> tuple[str, bytes] | None:
    try:
        scheme, encoded = header.split()
        user, password = b64decode(encoded, validate=True).split(b":", 1)
        return (user.decode(), password) if scheme.lower() == "basic" else None
    except ValueError:
        return None
