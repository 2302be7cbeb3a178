"""`Publish` with nothing but generated stubs: every failure is a status that a retry policy can act on."""

import grpc
import pytest

from quorumlog.proto.messaging_pb2 import Message, PublishRequest
from quorumlog.proto.messaging_pb2_grpc import MessagingServiceStub
from tests.harness.streams import consuming
from tests.harness.waiting import WAIT

pytestmark = [pytest.mark.slow, pytest.mark.processes]

Code = grpc.StatusCode


def publish(node, topic="t", messages=({"value": b"v"},), request_id="id", timeout=WAIT):
    """Publish through this node, and return the call's status code. By default, each call repeats one request."""
    request = PublishRequest(topic=topic, messages=messages, request_id=request_id)
    with grpc.insecure_channel(node.client_address) as channel:
        try:
            MessagingServiceStub(channel).Publish(request, timeout=timeout)
        except grpc.RpcError as error:
            return error.code()
    return Code.OK


@pytest.mark.sweep(quick=0)
def test_messages_get_the_trace_context_of_their_call(shared):
    traceparent = f"00-{'a' * 32}-{'b' * 16}-01"
    with shared.connect() as client, grpc.insecure_channel(shared.node(1).client_address) as channel:
        client.queues.create("traced")
        request = PublishRequest(topic="traced", messages=[Message()])
        MessagingServiceStub(channel).Publish(request, metadata=[("traceparent", traceparent)], timeout=WAIT)
        with consuming(channel, topic="traced") as stream:
            assert stream.take(1)[0].message.headers == {"traceparent": traceparent.encode()}


def test_any_node_stores_a_request_once_or_says_whether_to_repeat_it(own_cluster):
    first, second, third = own_cluster.processes
    with own_cluster.connect() as client:
        client.topics.create("t", partitions=3)
        assert [publish(node) for node in own_cluster.processes] == [Code.OK] * 3
        assert publish(first, topic="absent") == Code.NOT_FOUND
        # A message that is too large, and too many messages.
        assert publish(first, messages=[Message(), Message(value=bytes(2 << 20))]) == Code.INVALID_ARGUMENT
        assert publish(first, messages=[Message()] * 200_000) == Code.INVALID_ARGUMENT
        assert sum(client.offsets("t").values()) == 1

        client.quotas.set(None, produce_bytes=1)  # the default quota, which the first request overdraws
        large = [Message(value=bytes(50_000))]
        assert [publish(first, messages=large, request_id=name) for name in "ab"] == [Code.OK, Code.UNAVAILABLE]
        client.quotas.delete(None)

        third.kill()
        keyed = [Message(key=b"%d" % number) for number in range(20)]
        assert [publish(node, messages=keyed) for node in (first, second)] == [Code.OK] * 2
        assert sum(client.offsets("t").values()) == 22  # the very first message, one large one, and these 20
    second.kill()  # the majority is gone
    assert publish(first, request_id="alone", timeout=2) == Code.UNAVAILABLE
