"""Schemas of the registry, as far as our own code reads them.

Left out is what only the limits of the process that checks can bound: protoc, protobuf's C code, which crashes on some
damaged descriptors, and matching a schema's regular expressions. The seeded tests of the formats cover those.
"""

from contextlib import suppress

from quorumlog.schemas.proto_files import ProtoFiles
from quorumlog.tools.registry.formats.model import InvalidSchema, Source
from quorumlog.tools.registry.formats.rules import incompatibilities, parse


def schemas(data: bytes) -> None:
    """The first byte chooses the format. A zero byte parts two Avro or JSON schemas."""
    choice = sum(data[:1]) % 4
    if choice < 2:
        with suppress(RecursionError):  # the child answers that it is nested too deeply
            _compare(("AVRO", "JSON")[choice], data[1:].split(b"\0")[:2])
        return
    text = ";" + data[1:].decode(errors="replace")  # with this, it is never a descriptor in base64
    with suppress(ValueError):
        ProtoFiles({"a": text}, lambda *_: "not run").add("a")


def _compare(schema_type: str, texts: list[bytes]) -> None:
    """A schema is refused, or its stored form is the same schema, which may follow itself. Any two get a verdict."""
    stored = []
    for text in texts:
        source = Source(schema_type, text.decode(errors="replace"))
        with suppress(InvalidSchema):
            parse(source)
        try:
            parsed = parse(source, strict=False)
        except InvalidSchema:
            return
        stored.append(Source(schema_type, parsed.text))
        assert parse(stored[-1], strict=False) == parsed
        assert incompatibilities(stored[-1], source, 1, "FULL") == []
    if not any("pattern" in one.text for one in stored):
        incompatibilities(stored[0], stored[-1], 1, "FULL")
