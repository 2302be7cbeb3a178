"""Finds a request's handler by the raw path. Starlette routes on the decoded one, where a name's slash would count."""

from collections.abc import Mapping
from urllib.parse import unquote_to_bytes

from quorumlog.console.errors import HttpError, invalid


class RouteTable[H]:
    """A key of `routes` has paths below `prefix`, with spaces between. A `*` stands for one segment."""

    def __init__(self, prefix: str, routes: Mapping[str, Mapping[str, H]]) -> None:
        self._patterns = [
            (f"{prefix}/{path}".rstrip("/").split("/"), methods)
            for paths, methods in routes.items()
            for path in paths.split()
        ]

    def find(self, method: str, raw_path: bytes, hint: str) -> tuple[H, list[str]]:
        """Return the handler, and the segments that stand for a `*`. Raises HttpError with the hint."""
        try:
            segments = [unquote_to_bytes(one).decode() for one in raw_path.rstrip(b"/").split(b"/")]
        except UnicodeDecodeError:
            raise invalid("the path is not valid UTF-8") from None
        for pattern, methods in self._patterns:
            pairs = list(zip(pattern, segments, strict=False))
            if len(pattern) == len(segments) and all(wanted in ("*", given) for wanted, given in pairs):
                if method not in methods:
                    raise HttpError(405, "INVALID_REQUEST", f"this path takes only {', '.join(methods)}", hint)
                return methods[method], [given for wanted, given in pairs if wanted == "*"]
        raise HttpError(404, "NOT_FOUND", "quorumlog has no such route", hint)
