"""Values, JSON and CSV cells written with a schema: they read back the same, or are refused with the field at fault."""

import json
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID

import pytest

from quorumlog.schemas.cache import SchemaCache
from quorumlog.schemas.reading import Reader
from quorumlog.schemas.sources import SchemaText, format_of
from tests.harness.avro_types import logical

pytest.importorskip("confluent_kafka")

from quorumlog.schemas.serializers import writer_for

pytestmark = pytest.mark.processes


def record(name="R", /, **fields):
    return {"type": "record", "name": name, "fields": [{"name": key, "type": kind} for key, kind in fields.items()]}


def avro(schema, **references):
    return SchemaText(7, "AVRO", json.dumps(schema), {name: json.dumps(one) for name, one in references.items()})


def reader_of(source):
    return Reader(SchemaCache(lambda _: source), "")


MONEY = logical("bytes", "decimal", precision=30, scale=2)
MILLIS = logical("long", "timestamp-millis")


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        ("long", -(2**63)),
        ("bytes", b"\xff\0"),
        (["null", "float", "double", "long"], 2**60 + 1),
        (["float", "double"], 0.1),
        (["bytes", "string"], "abcd"),
        ([record("A", x="int"), record("B", x="int", y="int")], {"x": 1, "y": 2}),
        (["null", "R"], {"a": {"a": None}}),
        ({"type": "map", "values": {"type": "array", "items": ["null", MONEY]}}, {"k": [None, Decimal("-1.28")]}),
        (MONEY, Decimal("1234567890123456789012345678.90")),
        (logical("fixed", "decimal", name="F", size=4, precision=9), Decimal(-5)),
        (MILLIS, datetime(1969, 12, 31, 1, 2, 3, 4000, UTC)),
        (logical("long", "local-timestamp-micros"), datetime(2030, 1, 1, 0, 0, 0, 1)),
        (logical("int", "date"), date(2030, 1, 31)),
        (logical("int", "time-millis"), time(9, 30, 0, 1000)),
        (logical("string", "uuid"), UUID(int=5)),
        (["long", "double"], 2),
        (["long", "double"], 2.0),
        (logical("fixed", "uuid", name="F", size=16), UUID(int=5)),
        (logical("fixed", "duration", name="F", size=12), timedelta(days=2, milliseconds=3)),
    ],
)
def test_avro_reads_back_the_same_from_a_value_and_from_its_json(kind, value):
    source = avro(record(a=kind))
    writer, reader = writer_for(source), reader_of(source)
    data = writer.encode({"a": value})
    (read,) = reader.schema(7).decode(data).values()
    assert (read, type(read)) == (value, type(value))
    assert writer.encode_json(reader.text(data)) == data


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        ("int", 1.7),
        ("int", 2**31),
        ("long", True),
        ("boolean", "false"),
        ("null", 5),
        ("float", 1e60),
        ("double", 2**53 + 1),
        ({"type": "array", "items": "string"}, "abc"),
        (record("Inner", x=["null", "int"]), {"misspelt": 1}),
        (record("Inner", x="boolean"), {}),
        (MILLIS, datetime(2030, 1, 1)),
        (MONEY, Decimal("1.005")),
        (MONEY, float("nan")),
        (logical("int", "date"), datetime(2030, 1, 1, 9)),
    ],
)
def test_avro_refuses_what_fastavro_would_change(kind, value):
    with pytest.raises(ValueError, match="schema id 7: price"):
        writer_for(avro(record(price=kind))).encode({"price": value})


def test_avro_follows_references_and_fills_in_defaults():
    order = record("shop.Order", buyer="shop.User", seller=["null", "User"], note="bytes")
    order["fields"][2]["default"] = "\xff"
    source = avro(order, city=record("geo.City", name="string"), user=record("shop.User", city="geo.City"))
    user = {"city": {"name": "Oslo"}}
    for given, seller in ({}, None), ({"seller": {"shop.User": user}}, user):
        data = writer_for(source).encode_json(json.dumps({"buyer": user} | given).encode())
        assert reader_of(source).schema(7).decode(data) == {"buyer": user, "seller": seller, "note": b"\xff"}


JSON_TYPES = {"zip": "string", "count": "integer", "paid": "boolean", "price": "number", "tags": "array"}
ROW_SCHEMAS = [
    avro(
        record(
            zip="string", count=["null", "int"], paid="boolean", price="double", tags={"type": "array", "items": "int"}
        )
    ),
    SchemaText(
        7,
        "JSON",
        json.dumps({"properties": {name: {"$ref": name} for name in JSON_TYPES}, "additionalProperties": False}),
        {name: json.dumps({"type": kind}) for name, kind in JSON_TYPES.items()},
    ),
    SchemaText(
        7,
        "PROTOBUF",
        """syntax = "proto3"; message R { string zip = 1; optional int32 count = 2; bool paid = 3; double price = 4;
        repeated int32 tags = 5; }""",
    ),
]


@pytest.mark.parametrize("source", ROW_SCHEMAS, ids=lambda source: source.format)
def test_cells_get_the_types_of_their_fields(source):
    writer, reader = writer_for(source), reader_of(source)
    row = {"zip": "007", "count": " 12", "PAID": "FALSE", "price": "1.50", "tags": "[1]"}
    wanted = {"zip": "007", "count": 12, "paid": False, "price": 1.5, "tags": [1]}
    assert json.loads(reader.text(writer.encode_row(row))) == wanted
    assert json.loads(reader.text(writer.encode(wanted))) == wanted
    assert json.loads(reader.text(writer.encode_row(row | {"count": ""}))).get("count") is None
    for name, cell in ("count", "1.000"), ("count", "1,000"), ("price", "1,5"), ("PAID", "maybe"), ("other", "x"):
        with pytest.raises(ValueError, match=name.lower()):
            writer.encode_row(row | {name: cell})


def test_a_number_in_a_cell_is_no_date():
    with pytest.raises(ValueError, match="day"):
        writer_for(avro(record(day=["null", logical("int", "date")]))).encode_row({"day": "47514"})


@pytest.mark.parametrize(
    ("schema", "value"),
    [("string", "a"), ("bytes", b"a"), (["null", "long"], 1), (MILLIS, datetime(2030, 1, 1, tzinfo=UTC))],
)
def test_a_whole_avro_value_need_not_be_a_record(schema, value):
    assert reader_of(avro(schema)).schema(7).decode(writer_for(avro(schema)).encode(value)) == value


def test_a_json_schema_opens_no_file(tmp_path):
    (path := tmp_path / "any.json").write_text("{}")
    with pytest.raises(ValueError, match=r"any\.json"):
        writer_for(SchemaText(7, "JSON", json.dumps({"$ref": path.as_uri()}))).encode({})


def test_a_protobuf_message_is_chosen_by_name():
    source = SchemaText(
        7, "PROTOBUF", 'syntax = "proto3"; package a; message B {} message C { message D { bool e = 1; } }'
    )
    assert writer_for(source, "C.D").encode({"e": True}) == b"\0\0\0\0\7" + b"\4\2\0" + b"\x08\1"
    with pytest.raises(ValueError, match=r"a\.C\.D"):
        writer_for(source, "D")


def test_the_format_is_told_from_the_text():
    for schema in record(properties="int"), "string", ["null", "int"], {"type": "array", "items": record()}:
        assert format_of(json.dumps(schema)) == "AVRO"
    for schema in (
        {},
        {"type": "object"},
        {"type": "array", "items": {"type": "integer"}},
        {"$schema": "", "type": "string"},
    ):
        assert format_of(json.dumps(schema)) == "JSON"
    assert format_of("// A comment\nmessage A {}") == "PROTOBUF"
