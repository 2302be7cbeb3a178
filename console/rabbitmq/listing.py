"""The query parameters of GET: sorting, paging, the name filter and columns."""

import math
from collections.abc import Callable
from typing import Any, Final

from quorumlog.console.arguments import Json
from quorumlog.console.errors import invalid
from quorumlog.console.rabbitmq.call import Fields
from quorumlog.node.util.patterns import compile_pattern

PAGE_SIZE: Final = 100
PAGE_SIZE_MAX: Final = 500
COLUMNS_MAX: Final = 200
_MISSING: Final = object()


def name_filter(query: Fields) -> Callable[[str], object] | None:
    """As on RabbitMQ, it ignores case, and applies only together with `page`."""
    if not (query.has("page") and (wanted := query.text("name", ""))):
        return None
    if not query.flag("use_regex"):
        wanted = wanted.lower()
        return lambda name: wanted in name.lower()
    try:
        return compile_pattern(f"(?i){wanted}").search
    except ValueError as error:
        raise invalid(f"name is not a valid pattern: {error}", "use RE2 syntax, which has no look-around") from None


def arrange(result: Json | list[Json], query: Fields) -> object:
    """Apply the query to an object or a list."""
    columns = [one.split(".") for one in query.text("columns", "").split(",") if one]
    if len(columns) > COLUMNS_MAX:
        raise invalid(f"columns names more than {COLUMNS_MAX} fields")
    if isinstance(result, dict):
        return _select(result, columns)
    path = query.text("sort", "").split(".")
    rows = sorted(result, key=lambda row: _sort_key(_field(row, path)))
    if query.flag("sort_reverse"):
        rows.reverse()
    if (page := query.number("page", 1)) is None:
        return [_select(row, columns) for row in rows]
    if (matches := name_filter(query)) is not None:
        rows = [row for row in rows if matches(row.get("name", ""))]
    size = query.number("page_size", 1, PAGE_SIZE_MAX) or PAGE_SIZE
    pages = math.ceil(len(rows) / size)
    if page > max(1, pages):
        raise invalid(f"page {page} is out of range: there are {pages}")
    items = [_select(row, columns) for row in rows[(page - 1) * size : page * size]]
    counts = {"total_count": len(result), "filtered_count": len(rows), "item_count": len(items)}
    return {"items": items, "page": page, "page_count": pages, "page_size": size, **counts}


def _field(value: Any, path: list[str]) -> object:
    for name in path:
        if not isinstance(value, dict) or name not in value:
            return _MISSING
        value = value[name]
    return value


def _sort_key(value: object) -> tuple[float, str]:
    return (value, "") if isinstance(value, int | float) else (-math.inf, value if isinstance(value, str) else "")


def _select(row: Json, columns: list[list[str]]) -> Json:
    selected: Json = {}
    for path in columns:
        if (value := _field(row, path)) is not _MISSING:
            parent = selected
            for name in path[:-1]:
                parent = parent.setdefault(name, {})
            parent[path[-1]] = value
    return selected if columns else row
