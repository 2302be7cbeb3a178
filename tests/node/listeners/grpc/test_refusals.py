"""Which refusals the gRPC port finds in its responses."""

from quorumlog.node.api.refusals import Refusal, RefusalLog
from quorumlog.node.clock import ManualClock
from quorumlog.node.listeners.grpc.refusals import RefusalWatch
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from tests.node.listeners.grpc.calls import Call


def test_each_refused_batch_of_a_produce_response_counts_but_no_redirect():
    log = RefusalLog()
    response = pb.ProduceResponse(results=[pb.ProduceResult(base_offset=7)])
    for code in pb.BATCH_INVALID, pb.NOT_LEADER, pb.BATCH_INVALID:
        response.results.add(error=make_error(code, "refused"))
    RefusalWatch(log, "grpc", ManualClock()).on_response("/quorumlog.v1.Log/Produce", Call([]), response)
    assert log.counts == {Refusal("grpc", "Produce", "BATCH_INVALID"): 2}
