"""Fetches a schema, and sets up a deserializer for it."""

import io
import json
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.json_schema import JSONDeserializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer
from confluent_kafka.schema_registry.serde import SchemaId
from google.protobuf import message_factory
from google.protobuf.unknown_fields import UnknownFieldSet

from quorumlog.errors import RegistryUnavailable
from quorumlog.schemas.avro import AvroReader
from quorumlog.schemas.proto_files import file_descriptor
from quorumlog.util.schema_frames import FRAME_BYTES, SchemaMismatch

_NOT_FOUND = (40401, 40402, 40403)
"""A registry's codes for a subject, a version and a schema. A 404 without them comes from a wrong URL."""
_BY_ID_ONLY = {"subject.name.strategy": lambda *_: None}


def check_config(config: dict[str, Any]) -> None:
    """Raise ValueError, TypeError or OSError if the registry's client refuses these settings."""
    with SchemaRegistryClient(config):
        pass


@contextmanager
def _asking(schema_id: int) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if getattr(error, "error_code", None) in _NOT_FOUND:
            raise SchemaMismatch(f"the registry lacks schema id {schema_id}, or a schema that it refers to") from error
        # The response is not for the console's visitors.
        status = getattr(error, "http_status_code", None)
        cause = f"HTTP status {status}" if status else f"{type(error).__name__}: {error}"
        raise RegistryUnavailable(
            f"cannot fetch schema id {schema_id} from the schema registry: {cause:.200}",
            hint="check that the registry runs, and check its URL and login",
        ) from error


class Schema:
    """One schema with those that it refers to. Only the constructor uses the network, and it leaves nothing open."""

    def __init__(self, config: dict[str, Any], schema_id: int) -> None:
        self._id = schema_id
        self._references: dict[str, str] = {}
        with SchemaRegistryClient(config) as client:
            with _asking(schema_id):
                schema = client.get_schema(schema_id)
                self.format: str = schema.schema_type or "AVRO"
                self._fetch_references(client, schema)
            self._subjects: list[str] = []
            with suppress(Exception):  # not every registry answers this, or lets every user ask
                self._subjects = [str(one) for one in client.get_subjects_by_schema_id(schema_id)]
            self._text = str(schema.schema_str)
            self._decode: Any
            if self.format == "PROTOBUF":
                self._file = file_descriptor(name := f"schema-{schema_id}", self._references | {name: self._text})
                self._decode, self._messages = self._decode_message, dict[Any, Any]()
            elif self.format == "JSON":  # validation would fetch any URL that the schema names
                settings = _BY_ID_ONLY | {"validate": False}
                self._decode = JSONDeserializer("{}", conf=settings, json_decode=json.loads)
            else:
                self._avro = AvroReader(json.loads(self._text), [json.loads(one) for one in self._references.values()])
                self._decode = lambda data: self._avro.read(data[FRAME_BYTES:])[0]

    def decode(self, data: bytes) -> Any:
        """Return the value of a record with this schema's id. Raises SchemaMismatch."""
        try:
            return self._decode(data)
        except Exception as error:
            raise SchemaMismatch(f"the data does not fit schema id {self._id}: {error!r:.200}") from error

    def has_written(self, data: bytes) -> bool:
        """Whether a value accounts for all of the data. Decoding alone accepts much that only begins like one."""
        with suppress(Exception):
            if self.format == "AVRO":
                return self._avro.read(data[FRAME_BYTES:])[1]
            value = self._decode(data)
            return self.format != "PROTOBUF" or not UnknownFieldSet(value)
        return False

    def is_for_other_topics(self, topic: str) -> bool:
        """Whether all its subjects are named after topics, and none is for the keys of this one."""
        own = f"{topic}-key", f"{topic.removesuffix('.dead')}-key"
        return bool(self._subjects) and all(
            one.endswith(("-key", "-value")) and one not in own for one in self._subjects
        )

    def definition(self, data: bytes) -> Any:
        """Return the descriptor of a Protobuf record. Otherwise, parsed schemas by name; this one has the name ""."""
        if self.format != "PROTOBUF":
            return {name: json.loads(text) for name, text in (self._references | {"": self._text}).items()}
        (frame := SchemaId("PROTOBUF")).from_bytes(io.BytesIO(data))
        first, *inner = frame.message_indexes or [0]
        if min([first, *inner]) < 0:
            raise ValueError("a message index is negative")
        found = list(self._file.message_types_by_name.values())[first]
        for index in inner:
            found = found.nested_types[index]
        return found

    def _fetch_references(self, client: Any, schema: Any) -> None:
        for reference in schema.references or ():
            if reference.name not in self._references:
                found = client.get_version(reference.subject, reference.version, True).schema
                self._references[reference.name] = found.schema_str
                self._fetch_references(client, found)
                self._references[reference.name] = self._references.pop(reference.name)  # after those that it uses

    def _decode_message(self, data: bytes) -> Any:
        if (descriptor := self.definition(data)) not in self._messages:
            self._messages[descriptor] = ProtobufDeserializer(message_factory.GetMessageClass(descriptor), _BY_ID_ONLY)
        return self._messages[descriptor](data)
