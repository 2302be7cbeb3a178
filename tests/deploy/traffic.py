"""A program that gives most panels something to show (see `Query.is_common`), errors too, until it is killed."""

import os
import time
from pathlib import Path

import grpc
from paho.mqtt import publish

import quorumlog
from quorumlog.common.tls import read_tls
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.client_pb2_grpc import LogStub

files = read_tls(folder := Path(os.environ["QUORUMLOG_CLIENT_TLS"]))
credentials = grpc.ssl_channel_credentials(files.authorities, files.key, files.certificate)
careless = LogStub(grpc.secure_channel(os.environ["QUORUMLOG_BOOTSTRAP"].split(",")[0], credentials))

tls = {"ca_certs": folder / "ca.crt", "certfile": folder / "tls.crt", "keyfile": folder / "tls.key"}
publish.single("state", b"on", 1, True, os.environ["QUORUMLOG_BOOTSTRAP"].partition(":")[0], 8883, tls=tls)

with quorumlog.connect() as client:
    client.topics.create("orders", partitions=3, replicas=3)
    client.queues.create("invoices", topic="orders")
    with (
        client.producer() as producer,
        client.consumer("orders", group="billing") as consumer,
        client.worker("invoices") as worker,
    ):
        producer.send("orders", b"first")
        for _ in consumer:
            consumer.commit()
            next(worker).ack()
            producer.send("orders", b"next")
            careless.ProduceOnce(pb.ProduceRequest(batches=[pb.PartitionBatch(topic="missing")]))
            careless.Fetch(pb.FetchRequest(partitions=[pb.FetchPartition(topic="missing")]))
            time.sleep(0.2)
