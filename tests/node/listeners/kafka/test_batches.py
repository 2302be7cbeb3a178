"""Batch format KAFKA against aiokafka's codec, its conversions, and the order of refused batches."""

import pytest
from aiokafka.record.default_records import DefaultRecordBatch
from hypothesis import example, given
from hypothesis import strategies as st

from quorumlog.node.api.records import OPEN_LIMITS
from quorumlog.node.broker.fetch.down_conversion import down_convert
from quorumlog.node.listeners.kafka.batches import to_kafka
from quorumlog.node.listeners.kafka.produce.refusals import REMEMBERED_SECONDS, Refusals
from quorumlog.node.telemetry.contexts import contexts_in
from quorumlog.node.util.conversions import Conversions
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import check_batch, header_for, open_batch
from quorumlog.proto.errors import make_error
from quorumlog.proto.invalid import BatchInvalid
from quorumlog.proto.kafka_records import inflate_records, validate_records
from quorumlog.proto.rows import BatchRows, batch_to_rows
from tests.node.listeners.kafka.batches import stored

pytestmark = pytest.mark.processes

BYTES = st.none() | st.binary() | st.sampled_from([63, 64, 8191, 8192]).map(bytes)
HEADERS = st.lists(st.tuples(st.text("aé."), BYTES), max_size=2).map(tuple)


@pytest.mark.slow
@given(st.lists(st.tuples(BYTES, BYTES, st.integers(0, 2**62), HEADERS), min_size=1), st.integers(0, 4), st.integers(1))
@example([(b"v", None, 5, ())] * 9000, 0, 1 << 20)
def test_records_survive_conversion_to_columns_and_back(records, codec, limit):
    batch = stored(records, codec)

    def validation():
        data = inflate_records(batch.compression, batch.payload, 1 << 30)
        yield (yield from validate_records(data, batch.count, batch.first_timestamp_ms, 1000))

    assert list(validation())[-1] == max(record[2] for record in records)
    assert list(zip(*open_batch(batch, OPEN_LIMITS), strict=True)) == records
    returned, rows = [], []
    while len(returned) < len(records):
        columns, *_ = down_convert(pb.FetchedPartition(batches=[batch]), len(returned), limit, Conversions(0)).batches
        check_batch(columns, OPEN_LIMITS)
        rows += batch_to_rows(columns, OPEN_LIMITS)
        for header, payload in to_kafka(columns, 0, limit):
            parsed = DefaultRecordBatch(header + payload)
            assert parsed.validate_crc()
            returned += [(one.offset, (one.value, one.key, one.timestamp, tuple(one.headers))) for one in parsed]
    assert returned == list(enumerate(records))
    assert rows == batch_to_rows(batch, OPEN_LIMITS)
    for one in batch, columns:
        opened, cut = BatchRows(one, OPEN_LIMITS), limit % one.count
        assert opened.decode(0, cut) + opened.decode(cut, one.count) == rows[-one.count :]


def test_grpc_clients_cannot_produce_the_format():
    with pytest.raises(BatchInvalid, match="format 2"):
        check_batch(stored([(b"v", None, 1, ())]), OPEN_LIMITS)


def test_a_record_without_a_timestamp_reads_as_0():
    assert open_batch(stored([(b"v", None, -1, ())]), OPEN_LIMITS).timestamps_ms == [0]


def test_the_node_finds_trace_contexts_in_kafka_batches():
    parent = f"00-{'1' * 32}-{'2' * 16}-01"
    assert list(contexts_in(stored([(b"v", None, 1, [("traceparent", parent.encode())])]))) == [{"traceparent": parent}]


def test_no_batch_overtakes_a_refused_one():
    error = make_error(pb.NOT_LEADER, "")

    def is_refused(producer_id, sequence, request_number, now=0.0, partition=0):
        refusals, first = Refusals(), header_for(1, first_timestamp_ms=0, producer_id=producer_id)
        refusals.add(("t", 0), first, error, 5, 0.0)
        return refusals.check(("t", partition), first._replace(base_sequence=sequence), request_number, now) == error

    assert is_refused(0, 0, 5), "it was sent before the client knew"
    assert not is_refused(0, 0, 5, partition=1)
    assert not is_refused(0, 0, 6)
    assert is_refused(7, 1, 6), "its sequence shows that it follows"
    assert not is_refused(7, 0, 6), "the retry"
    assert not is_refused(7, 1, 6, REMEMBERED_SECONDS)
