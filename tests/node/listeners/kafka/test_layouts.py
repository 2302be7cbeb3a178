"""Every version of every registered API, and the error codes, against kio: an independent Kafka codec."""

import dataclasses
import datetime as dt
import io
import itertools
import types
import typing
import uuid

import pytest
from kafka.protocol.schemas import load_json
from kio.index import load_request_schema, load_response_schema
from kio.schema.errors import ErrorCode
from kio.schema.index import api_key_map, schema_name_map
from kio.serial import entity_writer

from quorumlog.node.groups.kafka.errors import GroupError
from quorumlog.node.listeners.kafka.codec import FrameReader, decoder, encoder
from quorumlog.node.listeners.kafka.errors import CODES, Code, code_of
from quorumlog.node.listeners.kafka.layout import _parse_versions, parse_layout
from quorumlog.node.listeners.kafka.registry import APIS
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import ERRORS, make_error

pytestmark = pytest.mark.processes

# From a number: kio's value and ours.
SCALARS = {
    "bool": lambda n: (n % 2 == 1,) * 2,
    "string": lambda n: ("é" * n,) * 2,
    "bytes": lambda n: (b"ab" * n,) * 2,
    "records": lambda n: (b"ab" * n,) * 2,
    "uuid": lambda n: (uuid.UUID(int=n), n.to_bytes(16)),
    "error_code": lambda n: (ErrorCode(n), n),
    "timedelta_i32": lambda n: (dt.timedelta(seconds=n), n * 1000),
    "timedelta_i64": lambda n: (dt.timedelta(seconds=n), n * 1000),
    "datetime_i64": lambda n: (dt.datetime.fromtimestamp(n, dt.UTC), n * 1000),
}


def sample(kind, numbers, nulls, kafka_type=None):
    """A value for kio and the same for us. With `nulls`, whatever may be null is."""
    if typing.get_origin(kind) in (types.UnionType, typing.Union):
        if nulls and kafka_type not in ("uuid", "datetime_i64"):
            return None, None
        kind = typing.get_args(kind)[0]
    if typing.get_origin(kind) is tuple:
        theirs, ours = zip(*(sample(typing.get_args(kind)[0], numbers, nulls, kafka_type) for _ in "ab"), strict=True)
        return theirs, list(ours)
    if not dataclasses.is_dataclass(kind):
        return SCALARS.get(kafka_type, lambda n: (n, n))(next(numbers))
    theirs, ours = {}, {}
    for field in dataclasses.fields(kind):
        if "tag" not in field.metadata:
            theirs[field.name], ours[field.name] = sample(field.type, numbers, nulls, field.metadata.get("kafka_type"))
    return kind(**theirs), ours


def assert_contains(decoded, expected):
    if isinstance(expected, dict):
        for name, value in expected.items():
            assert_contains(decoded[f"{name}_ms" if f"{name}_ms" in decoded else name.rstrip("_")], value)
    elif isinstance(expected, list):
        for pair in zip(decoded, expected, strict=True):
            assert_contains(*pair)
    else:
        assert decoded == expected


@pytest.mark.sweep(quick=8)
@pytest.mark.slow
@pytest.mark.parametrize("api", APIS.values(), ids=lambda api: api.name)
def test_every_version_is_read_and_written_as_kio_does(api):
    lowest = min(schema_name_map[api_key_map[api.key]])  # kio lacks the versions that Kafka 4 has dropped
    sides = ((api.request, load_request_schema), (api.response, load_response_schema))
    for version, (layout, load), nulls in itertools.product(range(lowest, api.versions[1] + 1), sides, (False, True)):
        schema, flexible = load(api.key, version), api.is_flexible(version)
        print(schema.__name__, version, f"{nulls=}")
        assert (schema.__name__.startswith(api.name), schema.__flexible__) == (True, flexible)
        theirs, ours = sample(schema, itertools.cycle(range(60, 110)), nulls)
        entity_writer(schema)(buffer := io.BytesIO(), theirs)
        decoded = decoder(layout, version, flexible)(FrameReader(buffer.getvalue(), 1000))
        assert_contains(decoded, ours)
        encoder(layout, version, flexible)(chunks := [], decoded)
        assert b"".join(chunks) == buffer.getvalue()


def our_types(fields, version):
    present = (one for one in fields if version in one.versions)
    return [our_types(one.fields, version) or one.type for one in present]


def kafkas_types(fields, version):
    present = (one for one in fields if "tag" not in one and version in _parse_versions(one["versions"]))
    return [kafkas_types(one.get("fields", ()), version) or one["type"].replace("records", "bytes") for one in present]


def test_dropped_versions_have_the_fields_of_kafka_pythons_schemas():
    for api in APIS.values():
        for version in range(api.versions[0], min(schema_name_map[api_key_map[api.key]])):
            for layout, name in (api.request, f"{api.name}Request"), (api.response, f"{api.name}Response"):
                expected = kafkas_types(load_json(name)["fields"], version)
                assert our_types(parse_layout(layout), version) == expected, (name, version)


def test_error_codes_have_kafkas_numbers_and_stay_retriable():
    for code in (*Code, *GroupError):
        assert code.value == ErrorCode[code.name.lower()].value, code.name
    for code, kind in ERRORS.items():
        if kind.retriable and code != pb.OUT_OF_ORDER_SEQUENCE:
            assert ErrorCode(CODES[code]).retriable, kind.name


def test_an_unknown_outcome_is_never_a_definite_failure():
    codes = {code_of(make_error(code, "", outcome=pb.OUTCOME_UNKNOWN)) for code in ERRORS}
    assert codes == {Code.REQUEST_TIMED_OUT, Code.DUPLICATE_SEQUENCE_NUMBER}
