"""Protobuf text, as we prepare it for protoc and print it from a descriptor.

Only descriptors that protoc has made are printed: protobuf's C code crashes on some damaged ones.
"""

from contextlib import suppress

from quorumlog.tools.registry.formats.model import InvalidSchema, Source
from quorumlog.tools.registry.formats.rules import incompatibilities, parse


def proto_text(data: bytes) -> None:
    """A text is refused, or it is the same schema as its descriptor, and as each text that we print for it."""
    source = Source("PROTOBUF", data.decode(errors="replace") + "\n//")  # with this, it is never base64
    try:
        written = parse(source)
    except InvalidSchema:
        return
    if b"map_entry" in data:  # Java may name or place an entry as no .proto file can
        with suppress(InvalidSchema):
            parse(Source("PROTOBUF", written.serialized))
        return
    printed = parse(Source("PROTOBUF", written.serialized))
    assert printed.fingerprint == written.fingerprint
    assert parse(Source("PROTOBUF", printed.text)) == printed
    assert incompatibilities(Source("PROTOBUF", printed.text), source, 1, "FULL") == []
    if (java := written.java_texts) and not printed.text.startswith("edition"):  # Java reads no editions
        assert parse(Source("PROTOBUF", java.maps_as_messages)).fingerprint == written.fingerprint
        for text in java.maps_last, java.padded:
            assert incompatibilities(Source("PROTOBUF", text), source, 1, "BACKWARD") == []
