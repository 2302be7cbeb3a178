"""A refused batch names its bad records."""

import time

import pytest
from kafka.record.default_records import DefaultRecordBatchBuilder

from quorumlog.node.listeners.kafka.errors import Code
from tests.node.listeners.kafka.batches import produce_fields

pytestmark = [pytest.mark.slow, pytest.mark.processes]

DAY_MS = 86_400_000
KEYLESS, RESERVED = {"key": None}, {"headers": [("ql.new", b"")]}
EARLY, LATE = {"timestamp": 1}, {"timestamp": 1 << 50}


@pytest.fixture(scope="module")
def topic(cluster):
    return cluster.topic(cleanup_policy="compact", message_timestamp_difference_max_ms=DAY_MS)


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize(
    ("faults", "code", "named"),
    [
        ({40: KEYLESS, 5000: KEYLESS}, Code.INVALID_RECORD, True),
        ({0: RESERVED, 2: KEYLESS, 3: RESERVED}, Code.INVALID_RECORD, True),
        ({1: EARLY, 7: LATE}, Code.INVALID_TIMESTAMP, True),
        ({1: KEYLESS, 2: LATE}, Code.INVALID_TIMESTAMP, True),
        (dict.fromkeys(range(16_385), KEYLESS), Code.INVALID_RECORD, False),
    ],
)
def test_all_bad_records_are_named_or_none(cluster, topic, faults, code, named):
    gzipped = DefaultRecordBatchBuilder(2, 1, False, -1, -1, -1, 1 << 20)
    good = {"timestamp": int(time.time() * 1000), "key": b"k", "value": b"v", "headers": [("a", b"b")]}
    for index in range(max(faults) + 2):
        gzipped.append(index, **good | faults.get(index, {}))
    with cluster.wire(topic) as wire:
        response = wire.call("Produce", 9, **produce_fields(topic, bytes(gzipped.build())))
    (result,) = response["responses"][0]["partition_responses"]
    assert result["error_code"] == code
    assert [one["batch_index"] for one in result["record_errors"]] == (list(faults) if named else [])
