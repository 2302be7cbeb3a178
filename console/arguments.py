"""The arguments of a request, from its query or its JSON body."""

import json
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from starlette.requests import Request

from quorumlog.common.text import folded
from quorumlog.console.errors import HttpError, invalid
from quorumlog.tools.notation.positions import Position, parse_position

BODY_BYTES_MAX: Final = 4 << 20
PAGE_ROWS: Final = 50
NUMBER_MAX: Final = (1 << 31) - 1
OFFSET_MAX: Final = (1 << 63) - 1

Json = dict[str, Any]


def _require_json_type(request: Request) -> None:
    """A form of another site cannot send this content type."""
    if request.headers.get("content-type", "").partition(";")[0].strip().lower() != "application/json":
        hint = "send Content-Type: application/json, as curl --json does"
        raise HttpError(415, "INVALID_REQUEST", "the body must be JSON", hint)


async def read_body(request: Request, bytes_max: int, *, any_type: bool) -> bytes:
    """Return the body."""
    if not any_type:
        _require_json_type(request)
    too_large = HttpError(413, "INVALID_REQUEST", f"the body has more than {bytes_max:,} bytes", "send less at once")
    if int(request.headers.get("content-length", 0)) > bytes_max:
        raise too_large
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > bytes_max:
            raise too_large
    return bytes(body)


async def read_json(request: Request, bytes_max: int = BODY_BYTES_MAX, *, any_type: bool = False) -> Json:
    """Return the body, which must be an object."""
    return _object_in(await read_body(request, bytes_max, any_type=any_type))


async def read_optional_json(request: Request) -> Json:
    """Like `read_json`, but an empty body needs no type. Only reading tells whether one in chunks is empty."""
    if body := await read_body(request, BODY_BYTES_MAX, any_type=True):
        _require_json_type(request)
    return _object_in(body)


def _object_in(body: bytes) -> Json:
    try:
        document = json.loads(body or b"{}")
        json.dumps(document, ensure_ascii=False).encode()  # refuses unpaired surrogates
    except (ValueError, RecursionError) as error:
        raise invalid(f"the body is not valid JSON: {error}") from None
    if not isinstance(document, dict):
        raise invalid("the body must be a JSON object")
    return document


def read_query(request: Request) -> Json:
    """Return the parameters. A repeated one is a list: dropping one of two filters would select too much."""
    query = request.query_params
    return {name: values if len(set(values := query.getlist(name))) > 1 else query[name] for name in query}


def whole_number(name: str, given: object, least: int = 0, most: int = NUMBER_MAX) -> int:
    """Return a number, which queries and forms send as text."""
    if not re.fullmatch(r"[0-9]{1,19}", digits := str(given).strip()) or not least <= int(digits) <= most:
        raise invalid(f"{name} must be a whole number from {least} to {most:,}, not {given!r:.40}")
    return int(digits)


class Arguments:
    """Typed access; each method raises HttpError. An empty text counts as absent, as in a form."""

    def __init__(self, given: Mapping[str, Any], allowed: str, *, for_page: bool = False) -> None:
        if unknown := given.keys() - allowed.split():  # a misspelt dry_run must not go unnoticed
            hint = f"the parameters are: {', '.join(allowed.split()) or 'none'}"
            raise invalid(f"unknown parameter {min(unknown)!r:.40}", hint)
        self.given = given
        self.for_page = for_page
        self._sort_used = False

    def changed(self, **values: str) -> Arguments:
        """Return a copy with these values, for another handler."""
        return Arguments(given := {**self.given, **values}, " ".join(given))

    def has(self, name: str) -> bool:
        """Whether it was given."""
        return self.given.get(name) not in (None, "")

    def text(self, name: str, default: str | None = None) -> str:
        """Return a string, which is required unless it has a default."""
        value = self.given[name] if self.has(name) else default
        if not isinstance(value, str):
            raise invalid(f"{name} is required" if value is None else f"{name} must be a string")
        return value

    def texts(self, name: str) -> list[str]:
        """Return the strings of an argument that may be a list, or repeated in a query."""
        given = self.given.get(name)
        if not isinstance(given, list):
            return [self.text(name, "")]
        if not all(isinstance(one, str) for one in given):
            raise invalid(f"{name} must be a string, or a list of strings")
        return given

    def number(self, name: str, least: int = 0, most: int = NUMBER_MAX) -> int | None:
        """Return an optional whole number."""
        return whole_number(name, self.given[name], least, most) if self.has(name) else None

    def flag(self, name: str) -> bool:
        """Return a boolean, false by default."""
        value = self.given.get(name, False)
        if value in ("true", "false"):  # a query has only text
            return bool(value == "true")
        if not isinstance(value, bool):
            raise invalid(f"{name} must be true or false")
        return value

    def mapping(self, name: str) -> Json:
        """Return an object, empty by default."""
        if not isinstance(value := self.given.get(name, {}), dict):
            raise invalid(f"{name} must be an object")
        return value

    def choice(self, name: str, choices: Sequence[str]) -> str:
        """Return one of the choices, by default the first."""
        if (value := self.text(name, choices[0])) not in choices:
            raise invalid(f"{name} must be one of {', '.join(choices)}, not {value!r:.40}")
        return value

    def position(self, name: str, now: float | None = None) -> Position:
        """Return a position, written as on the command line."""
        text = str(self.given.get(name, "")).strip()
        try:
            # In a query, the + of a time zone arrives as a space.
            return parse_position(re.sub(r"(:\d\d(?:\.\d+)?) (?=\d\d:?\d\d$)", r"\1+", text), now)
        except ValueError as error:
            raise invalid(f"{name}: {error}") from None

    def vhost(self) -> str | None:
        """Return the virtual host, if one is named."""
        return self.text("vhost", "") or None

    def page(self, rows: Iterable[Json], *searched: str) -> Json:
        """Return the `page` of those rows that have `q` in a searched field, ordered by `sort`. `csv` takes all."""
        wanted = folded(self.text("q", "").strip())
        found = [
            row for row in rows if not searched or any(wanted in folded(str(row.get(one) or "")) for one in searched)
        ]
        found = self._sorted(found)
        if self.has("csv"):
            return {"items": found, "total": len(found), "page": 1, "pages": 1}
        size = self.number("per_page", 1, 10_000) or PAGE_ROWS
        pages = max(1, math.ceil(len(found) / size))
        page = self.number("page", 1) or 1
        if self.for_page:  # its lists share the page number
            page = min(page, pages)
        return {"items": found[(page - 1) * size : page * size], "total": len(found), "page": page, "pages": pages}

    def _sorted(self, rows: list[Json]) -> list[Json]:
        field = (order := self.text("sort", "")).removeprefix("-")
        if not field or not all(isinstance(row.get(field, ()), str | int | float | None) for row in rows):
            return rows
        self._sort_used = True
        known = [row for row in rows if row[field] is not None]
        known.sort(key=lambda row: _sort_key(row[field]), reverse=order != field)
        return known + [row for row in rows if row[field] is None]

    def check_sort(self) -> None:
        """Refuse a `sort` that fitted none of the lists."""
        if self.has("sort") and not (self._sort_used or self.for_page):
            raise invalid(f"cannot sort by {self.text('sort')!r:.40}", "name a text or number field of the items")


def _sort_key(value: str | float) -> tuple[float, str]:
    return (math.inf, value.casefold()) if isinstance(value, str) else (value, "")
