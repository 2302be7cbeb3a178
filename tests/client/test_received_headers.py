"""Which headers of a received message a new one inherits."""

import copy
import pickle

import pytest

from quorumlog.core.producer.headers import ExactHeaders
from quorumlog.core.producer.options import option_headers, with_options
from quorumlog.core.producer.send_plan import headers_of
from quorumlog.core.received_headers import as_received
from quorumlog.errors import InvalidRequest
from quorumlog.node.amqp.message import AmqpMessage
from quorumlog.node.mqtt import messages as mqtt
from quorumlog.proto import queue_headers, replies
from quorumlog.proto.amqp_fields import encode_properties, encode_table
from quorumlog.tools.bridges.rocketmq import messages as rocketmq

OF_DELIVERY = [
    *(replies.REPLY_TO, replies.REPLY_QUEUE, replies.ACCEPTS_ERROR, replies.REPLY_ERROR),
    *(queue_headers.TTL, queue_headers.PRIORITY, queue_headers.SCHEDULE, queue_headers.DUE),
    *queue_headers.DEAD_HEADERS,
    *(mqtt.QOS_HEADER, mqtt.RETAIN_HEADER, mqtt.OWNER_HEADER, mqtt.SENDER_HEADER, "ql-mqtt-response-topic"),
    *(rocketmq.ID, rocketmq.BORN, rocketmq.HOST, rocketmq.DUE, rocketmq.TRANSACTIONAL),
]
OF_CONTENT = ["tenant", "reply-to", "ql-tag", "ql.traceparent", "ql-mqtt-content-type", "ql-mqtt-correlation-data"]


def pairs(names):
    return tuple((name, b"1") for name in names)


@pytest.mark.parametrize("form", [tuple, list, dict, iter, copy.deepcopy, lambda one: pickle.loads(pickle.dumps(one))])
def test_a_new_message_inherits_only_what_describes_the_content(form):
    received = as_received(pairs(OF_DELIVERY + OF_CONTENT))
    assert headers_of(form(received)) == pairs(OF_CONTENT)
    assert headers_of(ExactHeaders(received)) == received == pairs(OF_DELIVERY + OF_CONTENT)


def test_the_programs_own_headers_stay_although_they_equal_received_ones():
    own = pairs(["ql-ttl-ms", "ql-mqtt-retain"])
    assert [headers_of(one) for one in (own, as_received(own), own)] == [own, (), own]
    request = dict(as_received(pairs(["ql-reply-to", "ql-ttl-ms"])))
    assert headers_of({**request, "ql-ttl-ms": "1"}) == pairs(["ql-ttl-ms"])
    assert headers_of({name: value.decode() for name, value in request.items()}) == ()


def test_an_option_replaces_an_inherited_header():
    assert with_options(pairs(["ql-tag"]), option_headers(None, None, "us")) == (("ql-tag", b"us"),)


def test_the_reply_address_and_history_of_an_amqp_message_are_not_inherited():
    properties = dict.fromkeys(("reply-to", "message-id", "expiration", "correlation-id", "content-type"), b"1")
    properties["headers"] = encode_table({"tenant": "1", "x-delay": 5, "x-first-death-queue": "q"})
    record = AmqpMessage(b"", b"jobs", encode_properties(properties), properties, b"").to_record()
    received = as_received(tuple((one.name, one.value) for one in record.headers))
    assert dict(headers_of(received)).keys() == {"tenant", "correlation-id", "content-type"}


@pytest.mark.parametrize("received", [as_received(pairs(["ql-id"])), (("ql-id", b"b" * 32),)], ids=["ours", "foreign"])
def test_a_copy_of_the_headers_is_the_same_delivery(received):
    with headers_of(received).forward("payments", None):
        pass
    with pytest.raises(InvalidRequest), headers_of(copy.deepcopy(dict(received))).forward("payments", None):
        pass
