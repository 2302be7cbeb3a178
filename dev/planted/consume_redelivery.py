"""Takes a redelivery for new work. The twin skips a job that it has done. The loop is that of docs/clients/grpc.md."""

import os
import queue
import random
import signal
import threading

import grpc

import quorumlog
from dev.planted import ledger
from quorumlog.proto import messaging_pb2 as messaging
from quorumlog.proto.messaging_pb2_grpc import MessagingServiceStub

REOPEN = grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED, grpc.StatusCode.INTERNAL
stopping = threading.Event()


def command(is_buggy):
    with quorumlog.connect() as client:
        client.topics.create("jobs", partitions=1)
        with client.producer() as producer:
            for job in ledger.jobs():
                producer.send("jobs", str(job).encode())
    ledger.check(last_job=job, patience_seconds=60, once=True)


def worker(is_buggy):
    def handle(message):
        if is_buggy or int(message.value) not in ledger.done():
            ledger.do(message.value)

    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    while not stopping.is_set():
        address = random.choice(os.environ["QUORUMLOG_BOOTSTRAP"].split(","))
        try:
            with grpc.insecure_channel(address, [("grpc.keepalive_time_ms", 10_000)]) as channel:
                read_stream(MessagingServiceStub(channel), handle)
        except grpc.RpcError as error:
            if error.code() not in (*REOPEN, grpc.StatusCode.NOT_FOUND):  # the command may not have made the topic yet
                raise
            print(f"the stream has ended: {error.code().name}")
            stopping.wait(1)


def read_stream(stub, handle):
    first = messaging.ConsumeRequest(topic="jobs", group="workers", lists=True, use_lease=True)
    settlements = queue.SimpleQueue()
    stream = stub.Consume(requests(first, settlements))
    for response in stream:
        settled = messaging.ConsumeRequest()
        for delivery in response.deliveries:
            if not stream.is_active():
                break  # other members get these messages now
            handle(delivery.message)
            settled.ack.append(delivery.ack_id)
        settlements.put(settled)


def requests(first, settlements):
    """Yield the first request, and then each settlement, or an empty request after a second without one."""
    request = first
    while True:
        request.stop = stopping.is_set()
        yield request
        try:
            request = settlements.get(timeout=1)
        except queue.Empty:
            request = messaging.ConsumeRequest()  # renews the lease


if __name__ == "__main__":
    ledger.main(command=command, worker=worker)
