"""The ASGI application: logs a request in, finds its handler, and answers in RabbitMQ's formats."""

import json
import logging
import math
from contextlib import AsyncExitStack, suppress
from typing import Final

from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from quorumlog.errors import AmqpRefused, AuthenticationFailed, QuorumlogError
from quorumlog.node.web.accounts import Account, Accounts
from quorumlog.node.web.errors import HttpError, status_of
from quorumlog.node.web.guard import Guard
from quorumlog.node.web.logins import AnyLogin, header_login
from quorumlog.node.web.options import Options
from quorumlog.node.web.rabbitmq.call import GUEST, ManagementCall
from quorumlog.node.web.rabbitmq.listing import arrange
from quorumlog.node.web.rabbitmq.routes import find_route
from quorumlog.node.web.refusals import report_error
from quorumlog.proto.amqp_headers import to_json

log = logging.getLogger(__name__)

_ERRORS: Final = {
    401: "not_authorized",
    403: "not_authorised",  # RabbitMQ has both spellings
    404: "Object Not Found",
    405: "method_not_allowed",
    429: "too_many_requests",
    500: "internal_server_error",
    503: "service_unavailable",
}


class _Management:
    def __init__(self, options: Options, accounts: Accounts) -> None:
        self._options = options
        self._accounts = accounts
        self._guest_is_user = False

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            response = await self._serve(Request(scope, receive))
        except QuorumlogError as error:
            report_error(Request(scope), error)
            response = _refusal(error, writes=scope["method"] in ("PUT", "POST"))
        except ClientDisconnect:
            response = Response(status_code=400)
        except Exception:
            log.exception("internal error in the management API")
            response = _refusal(HttpError(500, "INTERNAL", "the request has failed", "see the log of the node"))
        await response(scope, receive, send)

    async def _serve(self, request: Request) -> Response:
        method = "GET" if request.method == "HEAD" else request.method
        handler, segments = find_route(method, request.scope["raw_path"])
        request.state.api = f"{method} /api/{request.scope['path'].split('/')[2]}"  # later segments may be names
        header = request.headers.get("authorization")
        login = None if header is None else header_login(header, self._options.issuers)
        async with AsyncExitStack() as stack:
            account = await self._log_in(stack, login, request.client.host if request.client else "")
            request.state.user = account.user
            call = ManagementCall(request, account, account.user or GUEST.user, self._options)
            result = await handler(call, *segments)
        if result is None or isinstance(result, Response):
            return result or Response(status_code=204)
        return _json(arrange(result, call.query) if method == "GET" else result)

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
    reason = f"{error.message}; {error.hint}" if error.hint else error.message
    return {"error": _ERRORS.get(_status(error), "bad_request"), "reason": reason}


def _refusal(error: QuorumlogError, *, writes: bool = False) -> Response:
    status = _status(error)
    body = _error_json(error) | ({"error": "not_found"} if writes and status == 404 else {})
    if status == 503:
        body["status"] = "failed"  # the field that the caller of a health check reads
    response = _json(body, {403: 401, 409: 400}.get(status, status))
    if status == 401:
        response.headers["WWW-Authenticate"] = 'Basic realm="quorumlog", charset="UTF-8"'
    elif status in (429, 503):
        response.headers["Retry-After"] = str(math.ceil(error.retry_after_seconds) or 1)
    return response


def create_management_app(options: Options, accounts: Accounts) -> ASGIApp:
    """Return the API. It shares the console's accounts, and so its limits on guessing passwords."""
    return Guard(_Management(options, accounts), options.hosts, _error_json)
