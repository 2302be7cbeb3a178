"""Serves the console below the path of `console_url`. All other code writes paths as if it were at `/`."""

import re
from typing import Final

from starlette.types import ASGIApp, Receive, Scope, Send

_OWN_LINK: Final = re.compile(r' (?:href|src|action)="(?=/(?!/))')


def rebased(page: str, base_path: str) -> str:
    """Put the base path before a page's own links. Users' text cannot match, because its quotes are escaped."""
    return _OWN_LINK.sub(lambda found: found[0] + base_path, page) if base_path else page


def below(base_path: str, app: ASGIApp) -> ASGIApp:
    """Take the base path off each request, unless the proxy has done so."""

    async def without_base_path(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and (scope["raw_path"] + b"/").startswith(f"{base_path}/".encode()):
            length = len(base_path)
            scope = {**scope, "path": scope["path"][length:] or "/", "raw_path": scope["raw_path"][length:] or b"/"}
        await app(scope, receive, send)

    return without_base_path if base_path else app
