"""What the HTTP APIs of other products share: RabbitMQ's management API, and Confluent's schema registry."""

import logging
import math
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import ClassVar

from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from quorumlog.console.accounts import Account, Accounts
from quorumlog.console.auth.logins import AnyLogin, header_login
from quorumlog.console.errors import HttpError
from quorumlog.console.refusals import report_error
from quorumlog.errors import QuorumlogError
from quorumlog.node.console.options import Options

log = logging.getLogger(__name__)


class ForeignApi(ABC):
    """An ASGI application that logs each request in by its header, and answers every error in the product's format."""

    title: ClassVar[str]
    """What the node's log calls it."""
    prefix: ClassVar[str] = ""
    """The beginning of the paths of all its routes."""

    def __init__(self, options: Options, accounts: Accounts) -> None:
        self._options = options
        self._accounts = accounts

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle a request."""
        request = Request(scope, receive)
        try:
            response = await self._serve(request)
        except QuorumlogError as error:
            if not self._is_routine(error):
                report_error(request, error)
            response = self._refusal(request, error)
        except ClientDisconnect:
            response = Response(status_code=400)
        except Exception:
            log.exception("internal error in the %s", self.title)
            failure = HttpError(500, "INTERNAL", "the request has failed", "see the log of the node")
            response = self._refusal(request, failure)
        await response(scope, receive, send)

    @abstractmethod
    async def _serve(self, request: Request) -> Response:
        """Find the request's handler, and call it within `_logged_in`."""

    @abstractmethod
    def _refusal(self, request: Request, error: QuorumlogError) -> Response:
        """The response for an error."""

    def _is_routine(self, error: QuorumlogError) -> bool:
        """Whether it is an answer that working clients get, and so nothing for `doctor` to report."""
        return False

    @asynccontextmanager
    async def _logged_in(self, request: Request) -> AsyncIterator[Account]:
        """Give the account for a request whose route was found, and note what `report_error` tells of it."""
        resource = request.scope["path"].removeprefix(self.prefix).split("/")[1]  # later segments may be names
        request.state.api = f"{method_of(request)} {self.prefix}/{resource}"
        header = request.headers.get("authorization")
        login = None if header is None else header_login(header, self._options.issuers)
        async with self._account(login, request.client.host if request.client else "") as account:
            request.state.user = account.user
            yield account

    def _account(self, login: AnyLogin | None, address: str) -> AbstractAsyncContextManager[Account]:
        return self._accounts.use(login, address)


def method_of(request: Request) -> str:
    """The method by which the request is routed."""
    return "GET" if request.method == "HEAD" else request.method


def error_text(error: QuorumlogError) -> str:
    """The message with its hint, for a format that has one field for both."""
    return f"{error.message}; {error.hint}" if error.hint else error.message


def refusal_headers(status: int, error: QuorumlogError) -> dict[str, str]:
    """Those that ask for a login, or say when to try again."""
    if status == 401:
        return {"WWW-Authenticate": 'Basic realm="quorumlog", charset="UTF-8"'}
    if status in (429, 503):
        return {"Retry-After": str(math.ceil(error.retry_after_seconds) or 1)}
    return {}
