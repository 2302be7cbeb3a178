"""A list as a CSV file in which a spreadsheet finds no formula."""

import csv
import io
import re
from typing import Final

from starlette.responses import Response

from quorumlog.common.text import printable
from quorumlog.node.web.arguments import Json
from quorumlog.node.web.errors import invalid
from quorumlog.tools.forms.text import to_json

_FORMULA: Final = re.compile(r'(^|;)(?=[ "]*+[-=+@\uff0b\uff0d\uff1d\uff20])')
"""In many languages, spreadsheets split at semicolons."""


def csv_response(result: Json, name: str) -> Response:
    """Return the list of that name."""
    lists = {key: value["items"] for key, value in result.items() if isinstance(value, dict) and "pages" in value}
    if name not in lists:
        raise invalid(f"there is no list {name!r:.40}", f"csv takes {' or '.join(lists)}")
    rows = lists[name]
    text = io.StringIO()
    writer = csv.writer(text, quoting=csv.QUOTE_NONNUMERIC)
    keys = dict.fromkeys(key for row in rows for key in row)
    writer.writerows([keys] if rows else [])
    writer.writerows([_cell(row.get(key)) for key in keys] for row in rows)
    headers = {"Content-Disposition": f'attachment; filename="{name}.csv"'}
    return Response(text.getvalue().encode("utf-8-sig"), media_type="text/csv", headers=headers)


def _cell(value: object) -> object:
    if isinstance(value, int | float | None):
        return value
    return _FORMULA.sub(r"\1'", printable(value if isinstance(value, str) else to_json(value)))
