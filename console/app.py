"""The ASGI application: authenticates a request, calls its handler, and answers with JSON or a page."""

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Final, override
from urllib.parse import urlencode

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import Match, Route
from starlette.types import ASGIApp, Scope

from quorumlog.console.accounts import Account, Accounts
from quorumlog.console.arguments import PAGE_ROWS, Arguments, Json, read_json, read_optional_json, read_query
from quorumlog.console.auth.logins import Login, header_login
from quorumlog.console.auth.rights import COMMON_NEEDS, own_needs, refused_offers, steps_of
from quorumlog.console.auth.sessions import Sessions
from quorumlog.console.base_path import below, rebased
from quorumlog.console.downloads import csv_response, records_response
from quorumlog.console.errors import HttpError, checked_input, error_json, invalid, status_of
from quorumlog.console.guard import Guard
from quorumlog.console.handlers import sending
from quorumlog.console.refusals import report_error
from quorumlog.console.rendering import FOLDER, render
from quorumlog.console.routes import API, PAGES, Endpoint
from quorumlog.console.static_files import static_route
from quorumlog.errors import QuorumlogError
from quorumlog.node.console.options import CALLBACK_PATH, SIGN_ON_PATH, Options
from quorumlog.tools.notation.text import to_json
from quorumlog.util.clock import monotonic

LOGIN_BYTES_MAX: Final = 8 << 10
PAGE_BYTES_MAX: Final = 300_000


class _RawPathRoute(Route):
    @override
    def matches(self, scope: Scope) -> tuple[Match, Scope]:
        """Routes see the decoded path, where a queue named `a/records` would look like the records of `a`."""
        if not scope["raw_path"].rstrip(b"/").endswith(self.path.rpartition("}")[2].rstrip("/").encode()):
            return Match.NONE, {}
        return super().matches(scope)


class _Console:
    def __init__(self, options: Options, accounts: Accounts) -> None:
        self._options = options
        self._accounts = accounts
        self._sessions = Sessions()
        self._secure = options.tls is not None
        # Cookies ignore ports, and the nodes of a local cluster differ in nothing else. One proxy may serve several.
        name = f"quorumlog-{options.node_id}{options.base_path.replace('/', '-')}"
        self._cookie = f"__Host-{name}" if self._secure else name
        self._sign_on = None
        if options.sign_on is not None:
            from quorumlog.console.auth.sign_on import SignOn  # slow to import

            self._sign_on = SignOn(options.sign_on)

    @asynccontextmanager
    async def lifespan(self, _: Starlette) -> AsyncIterator[None]:
        closing = asyncio.create_task(self._accounts.close_idle())
        yield
        closing.cancel()

    async def serve(self, endpoint: Endpoint, request: Request) -> Response:
        request.state.api = f"{endpoint.method} {endpoint.path}"
        async with self._account(request) as account:
            request.state.user = account.user
            request.state.display_name = account.display_name
            request.state.refused = refused_offers(COMMON_NEEDS, account.refused)
            given = read_query(request)
            if endpoint.template:  # the rest of a page's query is for its script
                given = {name: value for name, value in given.items() if name in endpoint.parameters.split()}
                request.state.node_stale = await account.is_node_stale()
            else:
                body = await (read_json if endpoint.method in ("POST", "PATCH") else read_optional_json)(request)
                if twice := [name for name in given.keys() & body.keys() if given[name] != body[name]]:
                    raise invalid(f"{min(twice)!r:.40} is in both the query and the body", "give it in one of them")
                given |= body
            arguments = Arguments(given, endpoint.parameters, for_page=bool(endpoint.template))
            if arguments.has("download"):
                arguments.choice("download", ("jsonl",))
                search_page = partial(self._search_page, endpoint, request)
                return await records_response(search_page, arguments, request.path_params["name"])
            with checked_input() if endpoint.method != "GET" else nullcontext():
                result = await endpoint.handler(account, arguments, **request.path_params)
            arguments.check_sort()
            if endpoint.template and account.user and "name" in request.path_params:
                needs = own_needs(endpoint.path, request.path_params["name"], result)
                request.state.refused += refused_offers(needs, await account.refused_of(steps_of(needs)))
            if endpoint.method != "GET" and endpoint.handler not in (sending.to_topic, sending.to_queue):
                account.monitor.invalidate()
        if arguments.has("csv"):
            return csv_response(result, arguments.text("csv"))
        if not endpoint.template:
            return _json(result)
        page = self._page(request, endpoint.template, result)
        rows = arguments.number("per_page") or PAGE_ROWS
        if len(page.body) >= PAGE_BYTES_MAX and rows > 1 and "per_page" in endpoint.parameters:  # very long names
            first = ((arguments.number("page") or 1) - 1) * rows
            rows = min(rows // 2, PAGE_ROWS)
            query = {**request.query_params, "per_page": rows, "page": first // rows + 1}
            return RedirectResponse(f"?{urlencode(query)}")
        return page

    async def _search_page(self, endpoint: Endpoint, request: Request, arguments: Arguments) -> Json:
        """One step of a download. Each checks the login, because a download can outlast a session."""
        async with self._account(request) as account:
            return await endpoint.handler(account, arguments, **request.path_params)

    @asynccontextmanager
    async def _account(self, request: Request) -> AsyncIterator[Account]:
        """Give the account of the Authorization header, or else of the session."""
        if "authorization" in request.headers:
            login = header_login(request.headers["authorization"], self._options.issuers)
            async with self._accounts.use(login, _address(request)) as account:
                yield account
            return
        session = self._sessions.find(request.cookies.get(self._cookie, ""), monotonic())
        async with self._accounts.use(None if session is None else session.login, None) as account:
            if session is not None and session.login_id != account.login_id:
                raise HttpError(
                    401, "UNAUTHENTICATED", "the session has ended with its user or password", "log in again"
                )
            yield account

    async def log_in(self, request: Request) -> Response:
        arguments = Arguments(await read_json(request, LOGIN_BYTES_MAX), "user password")
        login = Login(arguments.text("user").strip(), arguments.text("password"))
        async with self._accounts.use(login, _address(request)) as account:
            token = self._sessions.create(login, account.login_id, monotonic())
        response = _json({"user": login.user})
        secure = self._secure or request.headers.get("origin", "").startswith("https:")  # a proxy may end TLS
        response.set_cookie(self._cookie, token, httponly=True, samesite="strict", secure=secure)
        return response

    async def begin_sign_on(self, request: Request) -> Response:
        assert self._sign_on is not None
        url, state = await self._sign_on.begin(request.query_params.get("next", "/"))
        response = RedirectResponse(url, 303)
        secure = self._secure or self._sign_on.url.startswith("https:")
        # Lax, because the browser comes back from another site.
        response.set_cookie(f"{self._cookie}-state", state, httponly=True, samesite="lax", secure=secure)
        return response

    async def finish_sign_on(self, request: Request) -> Response:
        assert self._sign_on is not None
        login, path = await self._sign_on.finish(request.query_params, request.cookies.get(f"{self._cookie}-state", ""))
        async with self._accounts.use(login, None) as account:
            token = self._sessions.create(replace(login, user=account.user or ""), account.login_id, monotonic())
        # A redirect would still count as coming from the provider's site, and so go without the Strict cookie.
        response = self._page(request, "signed_on.html", {"next_path": path})
        response.headers["Refresh"] = f"0; url={self._options.base_path}{path}"
        secure = self._secure or self._sign_on.url.startswith("https:")
        response.set_cookie(self._cookie, token, httponly=True, samesite="strict", secure=secure)
        return response

    def _sign_on_link(self, request: Request) -> str | None:
        """It names console_url, since the provider returns the browser there and the cookie must be there too."""
        # Not `request.url`, which a Host header can falsify before Starlette 1.0.1.
        here = (request.scope["raw_path"] + b"?" + request.scope["query_string"]).decode("latin-1").removesuffix("?")
        return None if self._sign_on is None else f"{self._sign_on.url}{SIGN_ON_PATH}?{urlencode({'next': here})}"

    async def log_out(self, request: Request) -> Response:
        self._sessions.end(request.cookies.get(self._cookie, ""))
        response = _json({"user": None})
        response.delete_cookie(self._cookie, httponly=True, samesite="strict", secure=self._secure)
        return response

    async def on_error(self, request: Request, raised: Exception) -> Response:
        if isinstance(raised, QuorumlogError):
            error = raised
        elif isinstance(raised, HTTPException):
            message = f"there is no {request.method} {request.scope['path'][:200]}"
            error = HttpError(raised.status_code, "INVALID_REQUEST", message, "docs/reference/console.md lists the API")
        else:
            error = HttpError(500, "INTERNAL", "the console has failed", "see the log of the node")
        status = status_of(error)
        signing_on = self._sign_on is not None and request.scope["path"] in (SIGN_ON_PATH, CALLBACK_PATH)
        if status == 403 and request.scope["path"] == "/":  # the start page of a user who may not see the overview
            return RedirectResponse(f"{self._options.base_path}/topics")
        is_page = not request.scope["path"].startswith("/api/")
        # A person has read the error of a form or an address. Only a missing permission needs an operator.
        by_person = is_page or "x-requested-with" in request.headers
        if signing_on or not by_person or status in (403, 429):
            report_error(request, error)
        if is_page:
            template = "login.html" if status == 401 or signing_on else "error.html"
            values = {
                "error": error,
                "status": status,
                "signing_on": signing_on,
                "sign_on": self._sign_on_link(request),
            }
            response = self._page(request, template, values, status)
        else:
            response = _json(error_json(error), status)
            if status == 401 and "x-requested-with" not in request.headers:  # pages have their own login form
                response.headers["WWW-Authenticate"] = 'Basic realm="quorumlog", charset="UTF-8"'
        if status in (429, 503):
            response.headers["Retry-After"] = str(math.ceil(error.retry_after_seconds) or 1)
        if status == 401 and not signing_on:
            self._sessions.end(request.cookies.get(self._cookie, ""))
        return response

    def _page(self, request: Request, template: str, values: Json, status: int = 200) -> Response:
        refused = getattr(request.state, "refused", [])
        common = {
            "path": request.scope["path"],
            "query": dict(request.query_params),
            "user": getattr(request.state, "user", None),
            "display_name": getattr(request.state, "display_name", ""),
            "refused": refused,
            "sees_cluster": "GET /cluster" not in refused,
            "node_stale": getattr(request.state, "node_stale", False),
            "unknown": [],
            "age_seconds": 0,
            "served_by": self._options.node_id,
        }
        page = render(template, common | request.path_params | values)
        return HTMLResponse(rebased(page, self._options.base_path), status)


def _address(request: Request) -> str:
    return request.client.host if request.client else ""


def _json(document: Json, status: int = 200) -> Response:
    body = (to_json(document) + "\n").encode(errors="backslashreplace")
    return Response(body, status, media_type="application/json")


def create_app(options: Options, accounts: Accounts) -> ASGIApp:
    """Return the whole console."""
    console = _Console(options, accounts)
    routes = [
        *(_RawPathRoute(one.path, partial(console.serve, one), methods=[one.method]) for one in (*API, *PAGES)),
        Route("/api/session", console.log_in, methods=["POST"]),
        Route("/api/session", console.log_out, methods=["DELETE"]),
        static_route(FOLDER / "static"),
    ]
    if options.sign_on is not None:
        routes += [Route(SIGN_ON_PATH, console.begin_sign_on), Route(CALLBACK_PATH, console.finish_sign_on)]
    handlers = dict.fromkeys((QuorumlogError, HTTPException, ClientDisconnect, Exception), console.on_error)
    app = Starlette(routes=routes, exception_handlers=handlers, lifespan=console.lifespan)
    return below(options.base_path, Guard(app, options.hosts))
