"""How one request matches and shows records, including those with a schema id."""

import asyncio
import codecs
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Final

from quorumlog.core.filters import PARTS, REPEATABLE
from quorumlog.errors import QuorumlogError
from quorumlog.node.web.arguments import Arguments, Json
from quorumlog.records import Record
from quorumlog.schemas.reading import Reader
from quorumlog.schemas.registry import SchemaRegistry
from quorumlog.tools.forms.records import record_fields
from quorumlog.util.clock import monotonic
from quorumlog.util.schema_frames import schema_id_of

if TYPE_CHECKING:
    from quorumlog.schemas.deserializers import Schema

PREVIEW_HEADERS: Final = 4
PREVIEW_HEADER_BYTES: Final = 40
REGISTRY_SECONDS: Final = 3.0
"""The timeout of a call to the registry. A request stops asking once failed calls have taken this long."""

_fetching = ThreadPoolExecutor(4)
"""Not the loop's own threads, which a registry that hangs would use up."""


@cache
def _registry(url: str) -> SchemaRegistry:
    return SchemaRegistry(url, {"timeout": REGISTRY_SECONDS, "max.retries": 0})


class View(Reader):
    """Call `prepare` for records before `filter` or `record_json`, which never wait for the registry."""

    def __init__(self, registry_url: str, arguments: Arguments) -> None:
        parts = {
            name: arguments.texts(name) if name in REPEATABLE else arguments.text(name, "")
            for name in PARTS
            if name in arguments.given
        }
        super().__init__(None, "schema_registry_url on this node", **parts)
        self.truncate = arguments.number("truncate", 1)
        self._url = registry_url
        self._fetched: dict[int, Schema | str] = {}
        self._failed_seconds = 0.0
        self._last_failure = ""

    async def prepare(self, records: Sequence[Record]) -> None:
        """Fetch the schemas of these records. A registry's failure only makes them unreadable."""
        parts = [one.value for one in records] + [one.key for one in records] if self._url else []
        for schema_id in filter(None, map(schema_id_of, parts)):
            if schema_id not in self._fetched and self._failed_seconds < REGISTRY_SECONDS:
                began = monotonic()
                loop = asyncio.get_running_loop()
                try:
                    self._fetched[schema_id] = await loop.run_in_executor(_fetching, self._fetch, schema_id)
                except (ValueError, QuorumlogError) as error:
                    self._last_failure = str(error)
                    self._fetched[schema_id] = self._last_failure
                    self._failed_seconds += monotonic() - began

    def _fetch(self, schema_id: int) -> "Schema":
        self.registry = _registry(self._url)
        return self.registry._schema(schema_id)

    def schema(self, schema_id: int) -> "Schema":
        """Return a prepared schema."""
        if not self._url:
            return super().schema(schema_id)
        found = self._fetched.get(schema_id) or (self.registry._schemas.get(schema_id) if self.registry else None)
        if found is None or isinstance(found, str):
            raise ValueError(found or f"schema id {schema_id} was not fetched after this: {self._last_failure}")
        return found

    def unreadable_json(self) -> Json:
        """Say how many values the search could not read, and why."""
        count = self.filter.unreadable
        return {"unreadable": count, "unreadable_cause": (self.problem or "not JSON") if count else None}

    def record_json(self, record: Record) -> Json:
        """Return a record as `consume --output json` does, or a preview with `truncate` bytes of key and value."""
        decoded, cut = self._decoded(record)
        extra = {"decoded": decoded} if decoded else {}
        if self.truncate is None:
            return record_fields(record) | extra
        headers = record.headers[:PREVIEW_HEADERS]
        preview = record._replace(
            key=_cut(record.key, self.truncate),
            value=_cut(record.value, self.truncate),
            headers=tuple((name[:PREVIEW_HEADER_BYTES], _cut(value, PREVIEW_HEADER_BYTES)) for name, value in headers),
        )
        sizes = {"truncated": cut or preview != record, "value_bytes": len(record.value or b"")}
        return record_fields(preview) | sizes | extra

    def _decoded(self, record: Record) -> tuple[Json, bool]:
        facts: Json = {}
        texts = {}
        if (key := self.key(record.key, record.topic)) is not None and key != record.key:
            texts["key"] = key.decode(errors="replace")
        if record.value and (schema_id := schema_id_of(record.value)):
            facts["schema_id"] = schema_id
            try:
                texts["value"] = self.text(record.value).decode(errors="replace")
            except ValueError as error:
                facts["error"] = str(error)
        shown = {name: text[: self.truncate] for name, text in texts.items()}
        return facts | shown, shown != texts


def _cut(data: bytes | None, size: int) -> bytes | None:
    if data is None or len(data) <= size:
        return data
    with suppress(UnicodeDecodeError):  # text is cut between characters, so that it stays text
        return codecs.getincrementaldecoder("utf-8")().decode(data[:size]).encode()
    return data[:size]
