"""`Publish` and `Consume` through generated gRPC stubs."""

import uuid
from queue import SimpleQueue

import grpc

from dev.bench.features.messages import large_messages, messages
from dev.bench.features.row import row
from quorumlog.proto import messaging_pb2 as pb
from quorumlog.proto.messaging_pb2_grpc import MessagingServiceStub


def stub_of(site):
    return MessagingServiceStub(site.stack.enter_context(grpc.insecure_channel(site.cluster.grpc_address)))


def publish(site, size, each_call, made=messages):
    stub = stub_of(site)
    topic = site.filled_topic(100)
    listed = [
        pb.Message(key=key.encode(), value=value, headers={name: text.encode() for name, text in headers.items()})
        for key, value, headers, _ in made(size)
    ]
    with site.meter(size):
        for first in range(0, size, each_call):
            some = listed[first : first + each_call]
            stub.Publish(pb.PublishRequest(topic=topic, messages=some, request_id=uuid.uuid4().hex))
    site.check_stored(100 + size, topic)


def consume(site, size, made=messages, **options):
    """The first delivery is not counted: it waits until the group has its queue."""

    def receive():
        response = next(stream)
        ack_ids = [one.ack_id for one in response.deliveries or [response] if one.ack_id]
        if ack_ids:
            requests.put(pb.ConsumeRequest(ack=ack_ids))
        return len(ack_ids)

    topic = site.send(site.topic(), made(1))
    group = site.name()
    requests = SimpleQueue()
    requests.put(pb.ConsumeRequest(topic=topic, group=group, **options))
    stream = stub_of(site).Consume(iter(requests.get, None))
    site.stack.callback(requests.put, None)
    while not receive():
        pass
    site.send(topic, made(size))
    with site.meter(size):
        while size > 0:
            size -= receive()
    requests.put(pb.ConsumeRequest(stop=True))
    assert not any(response.ack_id or response.deliveries for response in stream)


ROWS = [
    row("grpc.publish-lists-of-100", "send", 1500, publish, each_call=100),
    row("grpc.publish-one", "wait", 15, publish, each_call=1),
    row("grpc.publish-100kB", "send 100kB", 50, publish, each_call=10, made=large_messages),
    row("grpc.consume", "job", 400, consume),
    row("grpc.consume-lists", "job", 1500, consume, lists=True),
    row("grpc.consume-100kB", "consume 100kB", 50, consume, made=large_messages),
]
