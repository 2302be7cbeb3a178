"""What protects a browser: checks against DNS rebinding and CSRF, and the security headers."""

import re
from collections.abc import Callable, Iterable
from ipaddress import ip_address
from typing import Final

from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from quorumlog.console.errors import HttpError, error_json
from quorumlog.console.refusals import report_error

HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}


class Guard:
    """Wraps the whole application, so that no route can miss a check. `hosts` None allows every host name."""

    def __init__(
        self, app: ASGIApp, hosts: Iterable[str] | None, body_of: Callable[[HttpError], object] = error_json
    ) -> None:
        self._body_of = body_of
        self._app = app
        self._hosts = None if hosts is None else {host.lower().rstrip(".") for host in hosts}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle a request."""

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                caching = "no-cache" if scope["path"].startswith("/static/") else "no-store"
                MutableHeaders(scope=message).update(HEADERS | {"Cache-Control": caching})
            await send(message)

        error = self._refusal(scope) if scope["type"] == "http" else None
        if error is not None:
            report_error(Request(scope), error)
        app = self._app if error is None else JSONResponse(self._body_of(error), error.status)
        await app(scope, receive, send_with_headers)

    def _refusal(self, scope: Scope) -> HttpError | None:
        headers = Headers(scope=scope)
        host = re.sub(r":\d+$", "", headers.get("host", "")).lower().rstrip(".")
        if self._hosts is not None and host not in self._hosts and not _is_ip(host):
            message = f"the console is not configured for the host name {host[:255]!r}"
            return HttpError(403, "UNKNOWN_HOST", message, "use an IP address, or add the name to console_hosts")
        # Other sites may link to pages.
        if (scope["method"] != "GET" or scope["path"].startswith("/api/")) and _is_cross_origin(headers):
            return HttpError(403, "CROSS_ORIGIN", "requests from other sites are refused")
        return None


def _is_ip(host: str) -> bool:
    try:
        ip_address(host.strip("[]"))
    except ValueError:
        return False
    return True


def _is_cross_origin(headers: Headers) -> bool:
    if "sec-fetch-site" in headers:  # browsers send it only over HTTPS and to loopback
        return headers["sec-fetch-site"] not in ("same-origin", "none")
    return "origin" in headers and headers["origin"].partition("://")[2] != headers["host"]
