"""The codec for records that name a schema in a registry."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, override

from quorumlog.codecs import TopicCodec
from quorumlog.errors import InvalidRequest, Outcome
from quorumlog.schemas.cache import SchemaCache, require_extra
from quorumlog.util.schema_frames import SchemaMismatch, schema_id_of

if TYPE_CHECKING:
    from quorumlog.schemas.serializers import Writer


class SchemaRegistry(TopicCodec):
    """A codec for records with a schema id, as Confluent's serializers write them: Avro, JSON Schema or Protobuf.

    Values are dicts, or Protobuf messages. It needs the extra `schemas`. The first record of each subject or schema id
    blocks its thread while the registry is asked.

    Args:
        url: such as `https://USER:PASSWORD@registry.example.org`; several are separated by commas.
        config: further settings of confluent-kafka's `SchemaRegistryClient`, such as `ssl.ca.location`.
        schema: what to write with; it is registered if it is new. A dict, text, a `pathlib.Path`, a Protobuf message
            class, or confluent-kafka's `Schema`, which can name its format and references. None: the subject's latest
            version at the first record. Reading always uses the record's own schema.
        subject: None: `TOPIC-value`, `TOPIC-key` for a `key_codec`, and `TOPIC-reply` for a worker's replies.
    """

    def __init__(
        self, url: str, config: Mapping[str, Any] | None = None, *, schema: Any = None, subject: str | None = None
    ) -> None:
        require_extra()
        from quorumlog.schemas.remote import RemoteRegistry, schema_argument

        if subject == "":
            raise InvalidRequest(f"subject={subject!r} is not a name", hint="leave it out to use TOPIC-value")
        self._remote = RemoteRegistry(url, config)
        self._schemas = SchemaCache(self._remote.fetch)
        self._schema = None if schema is None else schema_argument(schema)
        self._subject = subject
        self._writers: dict[str, Writer] = {}
        """By subject."""

    def encode(self, value: Any, /) -> bytes:
        """Return the bytes to store. Outside a producer, this needs `subject`.

        Raises ValueError if the value does not fit, `InvalidRequest` if the registry refuses the schema, and
        `RegistryUnavailable` if it fails.
        """
        if self._subject is None:
            message = "there is no topic here to name the subject after"
            raise InvalidRequest(message, hint="give SchemaRegistry a subject=", outcome=Outcome.NOT_APPENDED)
        return self._encode_for("", "", value)

    def decode(self, data: bytes, /) -> Any:
        """Return the value. Raises ValueError for a bad record, and `RegistryUnavailable` if the registry fails."""
        if (schema_id := schema_id_of(data)) is None:
            raise SchemaMismatch("it does not start with a zero byte and a schema id")
        return self._schemas.get(schema_id).decode(data)

    @override
    def _encode_for(self, topic: str, part: str, value: Any) -> bytes:
        subject = self._subject or f"{topic}-{part}"
        if (writer := self._writers.get(subject)) is None:
            writer = self._writers.setdefault(subject, self._writer(subject))
        return writer.encode(value)

    def _writer(self, subject: str) -> Writer:
        from quorumlog.schemas.serializers import writer_for

        if self._schema is None:
            return writer_for(self._remote.version(subject))
        message_class = self._schema if isinstance(self._schema, type) else None
        return writer_for(self._remote.register(subject, self._schema), message_class)
