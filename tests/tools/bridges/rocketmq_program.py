"""Uses RocketMQ's own client. Run it with a temporary HOME, since importing the client creates ~/logs."""

import os
import queue
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor

import rocketmq as mq
from rocketmq.grpc_protocol import service_pb2
from rocketmq.v5.util import Misc

from quorumlog.tools.bridges.rocketmq.service import METHODS, SERVICE

Misc.get_local_ip = staticmethod(lambda: "127.0.0.1")  # otherwise it points a socket at a public address
CONFIG = mq.ClientConfiguration(sys.argv[1], mq.Credentials(*sys.argv[2:]), request_timeout=60)


def started(kind, *arguments):
    client = kind(CONFIG, *arguments, tls_enable=True)
    client.startup()
    return client


def message(topic, body, **fields):
    made = mq.Message()
    for name, value in dict(fields, topic=topic, body=body).items():
        setattr(made, name, value)
    return made


def compare(ours, theirs):
    for field in ours.fields:
        other = theirs.fields_by_number[field.number]
        assert field.is_repeated == other.is_repeated, field.full_name
        assert field.type == other.type or field.name == "endpoints", field.full_name
        if field.message_type:
            compare(field.message_type, other.message_type)
        for value in list(field.enum_type.values)[1:] if field.enum_type else ():
            assert other.enum_type.values_by_number[value.number].name == value.name


def the_protocol_matches():
    (service,) = service_pb2.DESCRIPTOR.services_by_name.values()
    assert (service.full_name, set(service.methods_by_name)) == (SERVICE, set(METHODS))
    for method in service.methods:
        ours = METHODS[method.name]
        assert [side == "stream" for side in ours.shape.split("_")] == [
            method.client_streaming,
            method.server_streaming,
        ]
        compare(ours.request.DESCRIPTOR, method.input_type)
        compare(ours.response.DESCRIPTOR, method.output_type)


def delayed_and_transactional_messages():
    class Checker(mq.TransactionChecker):
        def check(self, half):
            return mq.TransactionResolution.ROLLBACK if half.body == b"no" else mq.TransactionResolution.COMMIT

    producer = started(mq.Producer, ["simple"], Checker())
    producer.send(message("simple", b"no"), transaction := producer.begin_transaction())
    transaction.rollback()
    producer.send(message("simple", b"committed"), transaction := producer.begin_transaction())
    transaction.commit()
    sent = producer.send(message("simple", b"recalled", delivery_timestamp=int(time.time()) + 3600))
    assert producer.recall_message("simple", sent.recall_handle) == sent.message_id
    producer.send(message("simple", b"due", delivery_timestamp=int(time.time()) + 1))
    consumer, bodies = started(mq.SimpleConsumer, "simple", {"simple": mq.FilterExpression()}), []
    while len(bodies) < 2:
        for got in consumer.receive(16, 600):
            assert not got.corrupted
            consumer.change_invisible_duration(got, 900)
            consumer.ack(got)
            bodies.append(got.body)
    assert sorted(bodies) == [b"committed", b"due"]


def a_push_consumer_keeps_the_order_across_a_retry():
    class Listener(mq.MessageListener):
        def consume(self, one):
            calls.put(call := (one.body, one.delivery_attempt))
            return mq.ConsumeResult.FAILURE if call == (b"a", 1) else mq.ConsumeResult.SUCCESS

    producer, calls = started(mq.Producer, ["push"]), queue.SimpleQueue()
    for tag in "abc":
        producer.send(message("push", tag.encode(), tag=tag, message_group="order"))
    started(mq.PushConsumer, "push", Listener(), {"push": mq.FilterExpression("a || c")})
    assert [calls.get() for _ in range(3)] == [(b"a", 1), (b"a", 2), (b"c", 1)]


checks = the_protocol_matches, delayed_and_transactional_messages, a_push_consumer_keeps_the_order_across_a_retry
errors = [error for future in list(map(ThreadPoolExecutor().submit, checks)) if (error := future.exception())]
for error in errors:
    traceback.print_exception(error)
os._exit(len(errors))  # the client's threads never end
