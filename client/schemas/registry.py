"""The codec for records that name a schema in a registry."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

from quorumlog.common.extras import install_hint
from quorumlog.errors import InvalidRequest, RegistryUnavailable
from quorumlog.util.clock import monotonic
from quorumlog.util.schema_frames import SchemaMismatch, schema_id_of

if TYPE_CHECKING:
    from quorumlog.schemas.deserializers import Schema

_CACHED_MAX = 1000
_ASK_AGAIN_SECONDS = 2.0
_DEFAULTS = {"timeout": 5, "max.retries": 1}


def _url_settings(urls: str) -> dict[str, str]:
    """Take the login out of the URLs, which the HTTP client logs and quotes in its errors."""
    settings, bare = dict[str, str](), []
    for url in urls.split(","):
        scheme, _, rest = url.strip().partition("://")
        login, _, address = rest.rpartition("@")
        if scheme not in ("http", "https") or not address:
            hint = "write it like http://localhost:8081, and a comma in a password as %2C"
            raise InvalidRequest("the schema registry's URL must start with http:// or https:// and a host", hint=hint)
        bare.append(f"{scheme}://{address}")
        if login:
            settings.setdefault("basic.auth.user.info", unquote(login if ":" in login else f"{login}:"))
    return settings | {"url": ",".join(bare)}


class SchemaRegistry:
    """A codec that reads what Confluent's serializers write: Avro and JSON Schema as dicts, Protobuf as messages.

    It needs the extra `schemas`. The first record of each schema id blocks its thread while the schema is fetched.

    Args:
        url: such as `https://USER:PASSWORD@registry.example.org`; several are separated by commas.
        config: further settings of confluent-kafka's `SchemaRegistryClient`, such as `ssl.ca.location`.
    """

    def __init__(self, url: str, config: Mapping[str, Any] | None = None) -> None:
        try:
            from quorumlog.schemas.deserializers import check_config
        except ImportError as error:
            hint = f"run {install_hint('schemas')}"
            raise InvalidRequest("a schema registry needs confluent-kafka's deserializers", hint=hint) from error
        self._config = {**_DEFAULTS, **(config or {}), **_url_settings(str(url))}
        try:
            check_config(self._config)
        except (ValueError, TypeError, OSError) as error:
            hint = "see the settings of confluent-kafka's SchemaRegistryClient"
            raise InvalidRequest(f"the schema registry's settings are not valid: {error}", hint=hint) from error
        self._schemas: dict[int, Schema] = {}
        self._missing: dict[int, tuple[float, str]] = {}

    def encode(self, value: Any, /) -> bytes:
        """Raise TypeError: this codec only reads."""
        raise TypeError("SchemaRegistry only reads; send the bytes that a serializer of confluent-kafka returns")

    def decode(self, data: bytes, /) -> Any:
        """Return the value. Raises ValueError for a bad record, and `RegistryUnavailable` if the registry fails."""
        if (schema_id := schema_id_of(data)) is None:
            raise SchemaMismatch("it does not start with a zero byte and a schema id")
        return self._schema(schema_id).decode(data)

    def _schema(self, schema_id: int) -> "Schema":
        if (schema := self._schemas.get(schema_id)) is not None:
            return schema
        from quorumlog.schemas.deserializers import Schema

        until, cause = self._missing.get(schema_id, (0.0, ""))
        if monotonic() < until:
            raise SchemaMismatch(cause)
        for cache in (self._schemas, self._missing):
            if len(cache) >= _CACHED_MAX:
                cache.clear()
        try:
            return self._schemas.setdefault(schema_id, Schema(self._config, schema_id))
        except RegistryUnavailable:
            raise
        except Exception as error:
            cause = str(error) if isinstance(error, SchemaMismatch) else f"cannot use schema id {schema_id}: {error}"
            self._missing[schema_id] = monotonic() + _ASK_AGAIN_SECONDS, cause
            raise SchemaMismatch(cause) from error
