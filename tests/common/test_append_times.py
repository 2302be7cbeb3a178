"""When a compacted record was appended."""

import pytest

from quorumlog.common.append_times import append_times_of
from quorumlog.proto import client_pb2 as pb

MINUTE_MS = 60_000


@pytest.mark.parametrize(
    ("stamped_minute", "expected_minute"),
    [
        pytest.param(605, 605, id="a merged batch has lost its latest records"),
        pytest.param(100, 650, id="a backfill"),
        pytest.param(900, 650, id="the future"),
    ],
)
def test_a_timestamp_counts_only_if_it_can_be_the_time_of_sending(stamped_minute, expected_minute):
    batch = pb.RecordBatch(append_time_ms=650 * MINUTE_MS, max_timestamp_ms=stamped_minute * MINUTE_MS)
    assert append_times_of(batch, compacted=True).of_record(batch.max_timestamp_ms) == expected_minute * MINUTE_MS
