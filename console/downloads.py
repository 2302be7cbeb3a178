"""Downloads: a list as a CSV file in which a spreadsheet finds no formula, and a search's matches as JSON lines."""

import csv
import io
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final, override
from urllib.parse import quote

from starlette.responses import Response, StreamingResponse
from starlette.types import Send

from quorumlog.common.text import printable
from quorumlog.console.arguments import Arguments, Json
from quorumlog.console.errors import error_json, invalid
from quorumlog.errors import QuorumlogError
from quorumlog.tools.notation.text import to_json

_FORMULA: Final = re.compile(r'(^|;)(?=[ "]*+[-=+@\uff0b\uff0d\uff1d\uff20])')
"""In many languages, spreadsheets split at semicolons."""
_EXPORTED: Final = "topic partition offset timestamp_ms leader_epoch key key_base64 value value_base64 headers"
_PAGE_RECORDS: Final = "1000"
_INCOMPLETE: Final = "-incomplete"


def csv_response(result: Json, name: str) -> Response:
    """Return the list of that name. If a part of the cluster could not be asked, the file's name says so."""
    lists = {key: value["items"] for key, value in result.items() if isinstance(value, dict) and "pages" in value}
    if name not in lists:
        raise invalid(f"there is no list {name!r:.40}", f"csv takes {' or '.join(lists)}")
    rows = lists[name]
    text = io.StringIO()
    writer = csv.writer(text, quoting=csv.QUOTE_NONNUMERIC)
    keys = dict.fromkeys(key for row in rows for key in row)
    writer.writerows([keys] if rows else [])
    writer.writerows([_cell(row.get(key)) for key in keys] for row in rows)
    suffix = _INCOMPLETE if result.get("unknown") else ""
    headers = {"Content-Disposition": f'attachment; filename="{name}{suffix}.csv"'}
    return Response(text.getvalue().encode("utf-8-sig"), media_type="text/csv", headers=headers)


def _cell(value: object) -> object:
    if isinstance(value, int | float | None):
        return value
    return _FORMULA.sub(r"\1'", printable(value if isinstance(value, str) else to_json(value)))


async def records_response(search: Callable[[Arguments], Awaitable[Json]], arguments: Arguments, name: str) -> Response:
    """Stream every match of a search, page by page, as `consume --output json` prints records.

    If the search cannot cover everything, such as an archive that the nodes do not serve, the file's name says so.
    If that shows only after the name is sent, the last line does.
    """
    if any(map(arguments.has, ("limit", "truncate", "before"))):
        raise invalid("a download has all matches in full", "leave out limit, truncate and before")
    arguments = arguments.changed(limit=_PAGE_RECORDS)
    if arguments.text("from", "") == "newest":
        arguments = arguments.changed(**{"from": "start"})
    first = await search(arguments)  # before the response begins, so that a refusal has its status

    async def pages() -> AsyncIterator[bytes]:
        page = first
        has_later_gaps = False
        yield _lines(page)
        while page["more"]:
            page = await search(arguments.changed(cursor=page["cursor"]))
            has_later_gaps |= _has_gaps(page)
            yield _lines(page)
        if has_later_gaps and not _has_gaps(first):
            message = "this file may lack matches, because some records could not be read"
            yield _line(error_json(QuorumlogError(message, hint="the same search says why", code="INCOMPLETE")))

    suffix = _INCOMPLETE if _has_gaps(first) else ""
    headers = {"Content-Disposition": f"attachment; filename*=UTF-8''{quote(name, safe='')}{suffix}.jsonl"}
    return _WholeOrBroken(pages(), media_type="application/jsonl", headers=headers)


def _has_gaps(page: Json) -> bool:
    is_withheld = any(not record.get("readable", True) for record in page["records"])
    return bool(page.get("archived") or page.get("left_out") or page["unreadable"] or is_withheld)


def _lines(page: Json) -> bytes:
    readable = (record for record in page["records"] if record.get("readable", True))
    fields = _EXPORTED.split()
    return b"".join(_line({field: one[field] for field in fields if field in one}) for one in readable)


def _line(document: Json) -> bytes:
    return (to_json(document) + "\n").encode(errors="backslashreplace")


class _WholeOrBroken(StreamingResponse):
    """A failure leaves the response unfinished, so browsers and curl report it.

    Some proxies hide that, so the last line is the error too.
    """

    @override
    async def stream_response(self, send: Send) -> None:
        try:
            await super().stream_response(send)
        except QuorumlogError as error:
            await send({"type": "http.response.body", "body": _line(error_json(error)), "more_body": True})
