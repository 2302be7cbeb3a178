"""Records with a schema id. The registry is asked once, so the codec's rows take the tests' stand-in for it."""

import json

import quorumlog
from dev.bench.features.messages import messages
from dev.bench.features.row import row
from dev.bench.features.rows.command_line import write_lines
from tests.harness.schema_registry import schema_registry


def record(name, /, **fields):
    return {"type": "record", "name": name, "fields": [{"name": key, "type": kind} for key, kind in fields.items()]}


def properties(**fields):
    schemas = {key: {"type": kind} if isinstance(kind, str) else kind for key, kind in fields.items()}
    return {"type": "object", "properties": schemas}


SCHEMAS = {
    "avro": record(
        "Order",
        id="string",
        customer=record("Customer", id="long", name="string"),
        cents="long",
        lines={"type": "array", "items": record("Line", sku="string", count="int")},
        comment="string",
    ),
    "json": properties(
        id="string",
        customer=properties(id="integer", name="string"),
        cents="integer",
        lines={"type": "array", "items": properties(sku="string", count="integer")},
        comment="string",
    ),
    "protobuf": """syntax = "proto3";
        message Order { string id = 1; Customer customer = 2; int64 cents = 3; repeated Line lines = 4;
            string comment = 5; }
        message Customer { int64 id = 1; string name = 2; }
        message Line { string sku = 1; int32 count = 2; }""",
}


def prepared(site, size, schema):
    """Return a codec that knows its schema, and messages whose values are as it reads them."""
    codec = quorumlog.SchemaRegistry(site.stack.enter_context(schema_registry()).url, schema=schema, subject="orders")
    return codec, [one._replace(value=codec.decode(codec.encode(one.order))) for one in messages(size)]


def send(site, size, schema):
    codec, sent = prepared(site, size, schema)
    topic = site.topic()
    with site.meter(size):
        site.send(topic, sent, value_codec=codec)
    site.check_stored(size, topic)


def consume(site, size, schema):
    codec, sent = prepared(site, size, schema)
    topic = site.send(site.topic(), sent, value_codec=codec)
    with site.meter(size):
        site.read(topic, size, value_codec=codec)


def produce(site, size):
    (schema := site.path(".avsc")).write_text(json.dumps(SCHEMAS["avro"]))
    site.command("schema", "register", "orders", schema)
    write_lines(path := site.path(".jsonl"), size)
    topic = site.topic()
    with site.meter(size):
        site.command("produce", topic, path, "--schema", "orders")
    site.check_stored(size, topic)


ROWS = [
    *(row(f"schemas.send-{name}", "send", 3000, send, schema=schema) for name, schema in SCHEMAS.items()),
    *(row(f"schemas.consume-{name}", "consume", 3000, consume, schema=schema) for name, schema in SCHEMAS.items()),
    row("schemas.produce-avro", "send", 5000, produce),
]
