"""The ASGI application: logs a request in, finds its handler, and answers in RabbitMQ's formats."""

import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Final, override

from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp

from quorumlog.console.accounts import Account, Accounts
from quorumlog.console.auth.logins import AnyLogin
from quorumlog.console.errors import HttpError, status_of
from quorumlog.console.foreign_api import ForeignApi, error_text, method_of, refusal_headers
from quorumlog.console.guard import Guard
from quorumlog.console.rabbitmq.call import GUEST, ManagementCall
from quorumlog.console.rabbitmq.listing import arrange
from quorumlog.console.rabbitmq.routes import find_route
from quorumlog.errors import AmqpRefused, AuthenticationFailed, QuorumlogError
from quorumlog.node.console.options import Options
from quorumlog.proto.amqp_headers import to_json

_ERRORS: Final = {
    401: "not_authorized",
    403: "not_authorised",  # RabbitMQ has both spellings
    404: "Object Not Found",
    405: "method_not_allowed",
    429: "too_many_requests",
    500: "internal_server_error",
    503: "service_unavailable",
}


class _Management(ForeignApi):
    title = "management API"
    prefix = "/api"

    def __init__(self, options: Options, accounts: Accounts) -> None:
        super().__init__(options, accounts)
        self._guest_is_user = False

    @override
    async def _serve(self, request: Request) -> Response:
        method = method_of(request)
        handler, segments = find_route(method, request.scope["raw_path"])
        async with self._logged_in(request) as account:
            call = ManagementCall(request, account, account.user or GUEST.user, self._options)
            result = await handler(call, *segments)
        if result is None or isinstance(result, Response):
            return result or Response(status_code=204)
        return _json(arrange(result, call.query) if method == "GET" else result)

    @override
    def _refusal(self, request: Request, error: QuorumlogError) -> Response:
        status = _status(error)
        body = _error_json(error)
        if status == 404 and request.method in ("PUT", "POST"):
            body["error"] = "not_found"
        elif status == 503:
            body["status"] = "failed"  # the field that the caller of a health check reads
        response = _json(body, {403: 401, 409: 400}.get(status, status))
        response.headers.update(refusal_headers(status, error))
        return response

    @asynccontextmanager
    @override
    async def _account(self, login: AnyLogin | None, address: str) -> AsyncIterator[Account]:
        async with AsyncExitStack() as stack:
            yield await self._log_in(stack, login, address)

    async def _log_in(self, stack: AsyncExitStack, login: AnyLogin | None, address: str) -> Account:
        """Tools send guest/guest when they have no login, so it gets what a visitor without one gets."""
        if login == GUEST:
            was_user, self._guest_is_user = self._guest_is_user, False
            if not was_user:
                with suppress(HttpError, AuthenticationFailed):
                    return await stack.enter_async_context(self._accounts.use(None, address))
        account = await stack.enter_async_context(self._accounts.use(login, address))
        self._guest_is_user |= login == GUEST
        return account


def _json(document: object, status: int = 200) -> Response:
    text = to_json(document)
    if "NaN" in text or "Infinity" in text:  # an AMQP table may hold them, and JSON may not
        text = json.dumps(json.loads(text, parse_constant=str))
    return Response(text, status, media_type="application/json")


def _status(error: QuorumlogError) -> int:
    if isinstance(error, AmqpRefused) and error.reply_code in (403, 404):
        return error.reply_code
    return status_of(error)


def _error_json(error: QuorumlogError) -> dict[str, object]:
    return {"error": _ERRORS.get(_status(error), "bad_request"), "reason": error_text(error)}


def create_management_app(options: Options, accounts: Accounts) -> ASGIApp:
    """Return the API. It shares the console's accounts, and so its limits on guessing passwords."""
    return Guard(_Management(options, accounts), options.hosts, _error_json)
