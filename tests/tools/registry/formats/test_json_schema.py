"""JSON Schemas: validity, references, and a compatibility that never accepts what a validator would refuse."""

import copy
import datetime as dt
import enum
import json
import random
import socket
from typing import Literal

import pytest
from jsonschema import Draft7Validator, Draft202012Validator
from pydantic import ConfigDict, Field, create_model

from quorumlog.tools.registry.formats.model import InvalidSchema, Source
from quorumlog.tools.registry.formats.rules import incompatibilities, parse

STRING = {"type": "string"}
INTEGER = {"type": "integer"}
DRAFT_7 = {"$schema": "http://json-schema.org/draft-07/schema#"}


def source(schema, references=None):
    return Source("JSON", json.dumps(schema), {name: json.dumps(one) for name, one in (references or {}).items()})


def reasons(old, new):
    parse(source(new))
    return " ".join(incompatibilities(source(new), source(old), 1, "BACKWARD"))


def opened(**properties):
    return {"type": "object", "properties": properties}


def closed(**properties):
    return opened(**properties) | {"additionalProperties": False}


def test_white_space_and_the_order_of_keys_do_not_count():
    schema = opened(a=STRING, b=INTEGER | {"minimum": 1})
    respelled = json.dumps(schema, indent=2, sort_keys=True).replace(": 1", ": 1.0")
    assert parse(Source("JSON", respelled)).fingerprint == parse(source(schema)).fingerprint
    assert parse(source(schema | {"title": "T"})).fingerprint != parse(source(schema)).fingerprint
    assert parse(source(STRING)).fingerprint != parse(Source("AVRO", json.dumps(STRING))).fingerprint


@pytest.mark.parametrize(
    ("schema", "named"),
    [
        (7, "object"),
        ({"anyOf": [STRING, {"$ref": "#"}]}, "back to itself"),
        (opened(a={"type": "text"}), "properties.a.type"),
        (opened(a={"$ref": "#/$defs/gone"}), "gone"),
        ({"$ref": "#/title", "title": "T"}, "schema is expected"),
        ({"$schema": "http://json-schema.org/draft-03/schema#"}, "draft 3"),
    ],
)
def test_an_invalid_schema_is_refused_with_its_cause(schema, named):
    with pytest.raises(InvalidSchema, match=named):
        parse(source(schema))


def test_a_ref_opens_no_url_and_no_file(tmp_path):
    (file := tmp_path / "a.json").write_text("{}")
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        url = f"http://127.0.0.1:{server.getsockname()[1]}/a.json"
        for target in (url, file.as_uri(), str(file)):
            schema = {"$schema": url, "$ref": target}
            with pytest.raises(InvalidSchema, match="leads nowhere"):
                parse(source(schema))
            assert "cannot judge" in incompatibilities(source(schema), source({"const": 1}), 1, "FULL")[0]
        with pytest.raises(BlockingIOError):
            server.accept()


@pytest.mark.parametrize("own", [{}, {"$id": "https://example.org/s/order.json"}, DRAFT_7])
def test_references_are_followed_by_name(own):
    def with_cents(kind):
        references = {"cents.json": {"definitions": {"c": kind}}}
        references["types/money.json"] = opened(cents={"$ref": "cents.json#/definitions/c"})
        return source(own | opened(price={"$ref": "types/money.json"}), references)

    assert parse(with_cents(INTEGER)).text
    assert incompatibilities(with_cents({"type": "number"}), with_cents(INTEGER), 1, "BACKWARD") == []
    assert "$.price.cents" in incompatibilities(with_cents(STRING), with_cents(INTEGER), 1, "BACKWARD")[0]


@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        (closed(a=STRING), closed(a=STRING, b=STRING), None),
        (opened(a=STRING), opened(a=STRING, b=STRING), "additionalProperties"),
        (opened(a=STRING, b=STRING), opened(a=STRING), None),
        (closed(a=STRING, b=STRING), closed(a=STRING), "$.b"),
        (opened(a=STRING), closed(a=STRING), "unknown properties"),
        (opened(a=STRING), opened(a=STRING) | {"required": ["a"]}, "requires $.a"),
        (opened(title=STRING), opened(title=INTEGER), "$.title"),
        (STRING, STRING | {"pattern": "^\\p{L}+$"}, "pattern"),
        (STRING, {"oneOf": [{"type": "null"}, STRING]}, None),
        (INTEGER, {"oneOf": [{"type": "number"}, INTEGER]}, "cannot judge"),
        (INTEGER | {"exclusiveMinimum": 0}, INTEGER | {"minimum": 1}, None),
        ({"minimum": 0}, {"minimum": 0, "exclusiveMinimum": True}, "minimum"),
        ({"enum": ["a", "b"]}, {"enum": ["a"]}, '"b"'),
        ({"type": "array"}, {"type": "array", "items": [STRING]}, "$[0]"),
        ({"type": "array"}, {"type": "array", "prefixItems": [STRING]}, "$[0]"),
        (closed(a={"not": STRING}), closed(a={"not": STRING, "title": "A"}, b=STRING), None),
        (opened(), opened() | {"if": {"required": ["a"]}, "then": False}, "cannot judge"),
    ],
)
def test_backward_compatibility(old, new, named):
    assert named in reasons(old, new) if named else not reasons(old, new)


def order(extra, *, pets=("cat", "dog"), colours="red green", note=None, **more):
    """The schema of an ordinary pydantic model, which is recursive."""
    config = ConfigDict(extra=extra)
    first, second, *others = [create_model(one, kind=(Literal[one], ...), __config__=config) for one in pets]
    pet = first | second | others[0] if others else first | second
    fields = {
        "id": (int, Field(gt=0, description=note)),
        "at": (dt.datetime | None, None),
        "colour": (enum.StrEnum("Colour", colours), Field(title=note)),
        "pet": (pet, Field(discriminator="kind")),
        "place": (tuple[float, float], ...),
        "tags": (dict[str, list[str]], {}),
        "parts": ("list[Order] | None", None),
    }
    return create_model("Order", __config__=config, __doc__=note, **fields | more).model_json_schema()


@pytest.mark.parametrize("extra", ["ignore", "forbid"])
def test_pydantic_models_evolve_as_their_users_expect(extra):
    old = order(extra)
    assert incompatibilities(source(order(extra, note="New words")), source(old), 1, "FULL") == []
    assert not reasons(old, order(extra, colours="red green blue"))
    assert not reasons(old, order(extra, pets=("cat", "dog", "fish")))
    assert not reasons(old, order(extra, id=(float | None, None)))
    assert "$.colour" in reasons(old, order(extra, colours="red blue"))
    assert "$.pet" in reasons(old, order(extra, pets=("cat", "fish")))
    assert "$.at" in reasons(old, order(extra, at=(dt.datetime, None)))
    added = order(extra, host=(str | None, None))
    level = "BACKWARD" if extra == "forbid" else "FORWARD"
    assert incompatibilities(source(added), source(old), 1, level) == []
    assert "$.host" in incompatibilities(source(added), source(old), 1, "FULL")[0]


SCALARS = [None, True, 0, 1, 2, 3, 1.5, "", "a", "ab", "b"]
VALUES = [*SCALARS, [], {}, [1, 1], [1, "a"], ["a", 1, None], {"a": 1, "b": "a"}, {"a": "a", "c": 1}]
VALUES += [shape for one in VALUES for shape in ([one], {"a": one}, {"b": one}, {"ab": one}, {"c": one})]
KINDS = ["null", "boolean", "integer", "number", "string", "array", "object"]


def random_rule(rng, depth, is_draft_7):
    def inner():
        if rng.random() < 0.2:
            return rng.choice([True, False])
        return dict(random_rule(rng, depth - 1, is_draft_7) for _ in range(rng.randint(1, 2)))

    def below():
        return {"$ref": "#"} if rng.random() < 0.2 else inner()

    sizes = [f"{end}{what}" for end in ("min", "max") for what in ("Length", "Items", "Properties", "imum")]
    rules = [
        lambda: ("type", rng.choice(KINDS)),
        lambda: ("type", rng.sample(KINDS, 2)),
        lambda: ("enum", rng.sample(VALUES[:18], 3)),
        lambda: ("const", rng.choice(SCALARS)),
        lambda: (rng.choice([*sizes, "exclusiveMinimum", "exclusiveMaximum", "multipleOf"]), rng.randint(1, 2)),
        lambda: rng.choice([("pattern", "^a"), ("pattern", "b"), ("uniqueItems", True)]),
        lambda: ("required", [rng.choice("ab")]),
    ]
    if depth:
        rules += 2 * [
            lambda: ("properties", {name: below() for name in rng.sample("ab", rng.randint(1, 2))}),
            lambda: ("patternProperties", {rng.choice(["^a", "b"]): below()}),
            lambda: (rng.choice(["additionalProperties", "additionalItems"]), below()),
            lambda: ("items", {"allOf": [below()]}),  # jsonschema fails on a boolean here, beside additionalItems
            lambda: ("items" if is_draft_7 else "prefixItems", [below()]),
            lambda: (rng.choice(["anyOf", "oneOf", "allOf"]), [inner(), inner()]),
            lambda: (rng.choice(["not", "if", "then", "contains", "propertyNames", "unevaluatedProperties"]), inner()),
        ]
    return rng.choice(rules)()


@pytest.mark.slow
@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(20))
def test_what_is_called_compatible_accepts_every_value_of_the_writer(seed):
    rng = random.Random(seed)
    proved = 0
    for _ in range(600):
        is_draft_7 = rng.random() < 0.5
        rules = [random_rule(rng, 2, is_draft_7) for _ in range(5)]
        old, new = (dict(copy.deepcopy(rng.sample(rules, rng.randint(1, 4)))) for _ in range(2))
        word, value = random_rule(rng, 2, is_draft_7)
        if rng.random() < 0.5:
            new[word] = value
        draft = DRAFT_7 if is_draft_7 else {"$schema": "https://json-schema.org/draft/2020-12/schema"}
        if not incompatibilities(source(draft | new), source(draft | old), 1, "BACKWARD"):
            proved += 1
            writer, reader = map(Draft7Validator if is_draft_7 else Draft202012Validator, (old, new))
            assert [one for one in VALUES if writer.is_valid(one) and not reader.is_valid(one)] == [], (old, new)
    assert proved > 60
