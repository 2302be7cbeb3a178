"""Serves the console's scripts and styles from memory.

Starlette's `StaticFiles` has had security fixes for paths and ranges in versions that FastAPI 0.128 excludes.
"""

from hashlib import sha256
from pathlib import Path

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

_MEDIA_TYPES = {".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}


def static_route(folder: Path) -> Route:
    """Return the route `/static/NAME` for the files of a folder."""
    files = {path.name: path.read_bytes() for path in folder.iterdir() if path.suffix in _MEDIA_TYPES}

    async def serve(request: Request) -> Response:
        if (body := files.get(name := request.path_params["name"])) is None:
            raise HTTPException(404)
        headers = {"etag": f'"{sha256(body).hexdigest()}"'}
        if headers["etag"] in request.headers.get("if-none-match", ""):
            return Response(None, 304, headers)
        return Response(body, 200, headers, _MEDIA_TYPES[Path(name).suffix])

    return Route("/static/{name}", serve)
