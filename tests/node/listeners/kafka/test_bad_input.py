"""Bad input gets Kafka's error code or a closed connection, and one log line. Other clients go on."""

import socket
import struct
import zlib

import pytest

from quorumlog.node.listeners.kafka.errors import Code
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.compression import deflate
from tests.harness.waiting import until
from tests.node.listeners.kafka.batches import batch_of, produce, produce_fields, record_of
from tests.node.listeners.kafka.wire import Wire, framed, request

pytestmark = [pytest.mark.slow, pytest.mark.processes]

METADATA_V1 = struct.pack(">hhih", 3, 1, 0, -1)
BAD_REQUESTS = {
    "speaks HTTP": b"GET / HTTP/1.1\r\n\r\n",
    "speaks gRPC": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    "speaks TLS": b"\x16\x03\x01\x02\x00\x01",
    "claims 2147483647 bytes": b"\x7f\xff\xff\xff",
    "claims -1 bytes": b"\xff\xff\xff\xff",
    "API key 999": framed(struct.pack(">hhih", 999, 0, 0, -1)),
    "Metadata version 99": request("Metadata", 99),
    "middle of a request": request("Metadata", 1)[:-1],
    "middle of a field": framed(METADATA_V1),
    "request_items_max": framed(METADATA_V1 + b"\x7f\xff\xff\xff"),
    "a field claims 500 bytes": framed(METADATA_V1 + struct.pack(">ih", 1, 500)),
    "not valid UTF-8": framed(METADATA_V1 + struct.pack(">ihB", 1, 1, 255)),
    "acks=0 failed": request("Produce", 3, **produce_fields("a\nb", b"", acks=0)),
}


@pytest.mark.parametrize("cause", BAD_REQUESTS)
def test_a_bad_request_closes_its_connection(cluster, cause):
    with Wire(cluster.addresses[1]) as other, Wire(cluster.addresses[1]) as wire:
        sender = f"127.0.0.1:{wire.socket.getsockname()[1]}:"
        wire.socket.sendall(BAD_REQUESTS[cause])
        if cause == "middle of a request":
            wire.socket.shutdown(socket.SHUT_WR)
        assert wire.is_closed()
        until(lambda: cause in cluster.logs())
        assert sum(sender in line and cause in line for line in cluster.logs().splitlines()) == 1
        assert other.call("ApiVersions", 0)["error_code"] == 0


def test_a_bad_batch_is_refused_and_the_connection_stays(cluster):
    topic = cluster.topic(max_message_bytes=4096)
    invalid = [
        None,
        batch_of()[:-1],
        batch_of() * 2,
        batch_of(magic=1),
        batch_of(count=0),
        batch_of(count=2),
        batch_of(count=2, payload=record_of(b"same offset") * 2),
        batch_of(producer=(5, -1, 0)),
        batch_of(payload=b"\x18\0\0\0\x01\x01\x02\x08ql.x\x01"),
        *(batch_of(attributes=bits) for bits in (1, 2, 3, 4, 7, 0x20)),
        batch_of(attributes=pb.GZIP, payload=zlib.compress(b"no records", wbits=31)),
        batch_of(attributes=pb.ZSTD, payload=deflate(pb.ZSTD, bytes(65 << 20))),
    ]
    with cluster.wire(topic) as wire:
        assert [produce(wire, topic, batch) for batch in invalid] == [(Code.INVALID_RECORD, -1)] * len(invalid)
        assert produce(wire, topic, batch_of()[:-2] + b"w\0")[0] == Code.CORRUPT_MESSAGE
        assert produce(wire, topic, batch_of(count=2**31 - 1))[0] == Code.MESSAGE_TOO_LARGE
        assert produce(wire, topic, batch_of(), acks=2)[0] == Code.INVALID_REQUIRED_ACKS
        assert produce(wire, topic, batch_of(), partition=-1)[0] == Code.UNKNOWN_TOPIC_OR_PARTITION
        assert produce(wire, "__groups", batch_of())[0] == Code.INVALID_TOPIC_EXCEPTION
        (listed,) = wire.call("ListOffsets", 1, topics=[{"name": "__groups", "partitions": [{}]}])["topics"]
        assert listed["partitions"][0]["error_code"] == Code.INVALID_REQUEST
        with pytest.raises(Exception, match="Broker: Message size too large"):
            cluster.send(topic, [bytes(5000)])
        assert produce(wire, topic, batch_of()) == (0, 0)
    assert all(cause in cluster.logs() for cause in ("does not match its CRC", "inflates to more than", "'ql.x'"))
