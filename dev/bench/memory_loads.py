"""The loads of `dev.bench.memory`. Each is a generator that yields after every step."""

import contextlib
import itertools
import os
import queue
import ssl
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

import confluent_kafka
import grpc
import pika

import quorumlog
from quorumlog.common.tls import read_tls
from quorumlog.proto import messaging_pb2 as mp
from quorumlog.proto.messaging_pb2_grpc import MessagingServiceStub
from tests.harness.cluster import Cluster
from tests.harness.waiting import WAIT
from tests.node.mqtt.clients import Device

PASSWORD = "a long password"
VISITORS_AT_ONCE = 4


class Site(NamedTuple):
    """A running cluster, and what its clients need."""

    cluster: Cluster
    admin: quorumlog.Client
    tls: Path
    """The folder with the certificate of all clients."""

    def ssl_context(self):
        context = ssl.create_default_context(cafile=self.tls / "ca.crt")
        context.load_cert_chain(self.tls / "tls.crt", self.tls / "tls.key")
        return context

    def kafka_settings(self, client_id):
        return {
            "bootstrap.servers": self.cluster.kafka_bootstrap,
            "client.id": client_id,
            "security.protocol": "SSL",
            "ssl.ca.location": str(self.tls / "ca.crt"),
            "ssl.certificate.location": str(self.tls / "tls.crt"),
            "ssl.key.location": str(self.tls / "tls.key"),
        }


def records(site):
    """A step is 100 batches of one record of 100 bytes, over three partitions. A consumer reads them."""
    site.admin.topics.create("records", partitions=3)
    producer = confluent_kafka.Producer(site.kafka_settings("writer") | {"batch.num.messages": 1, "linger.ms": 0})
    with site.admin.consumer("records", group="readers") as consumer:
        while True:
            for number in range(100):
                producer.produce("records", os.urandom(100), partition=number % 3)
            assert producer.flush(WAIT) == 0
            consumer.poll(timeout=0)
            yield


def visitors(site):
    """A step is one visitor."""
    names = (f"visitor-{number}" for number in itertools.count())
    with ThreadPoolExecutor(VISITORS_AT_ONCE) as pool:
        while True:
            yield from pool.map(partial(_visit, site), itertools.islice(names, VISITORS_AT_ONCE))


def _visit(site, name):
    """Come once over each protocol. `name` is that of the user, topic, groups, queue and clients."""
    site.admin.users.create(name, PASSWORD)
    site.admin.topics.create(name, partitions=1, replicas=1)
    for protocol in (_python, _messaging, _kafka, _amqp, _mqtt):
        protocol(site, name)
    site.admin.topics.delete(name)
    site.admin.users.delete(name)


def _python(site, name):
    address = site.cluster.bootstrap
    # First a login that fails, as an unknown user.
    with contextlib.suppress(quorumlog.QuorumlogError):
        quorumlog.connect(address, tls=site.tls, user=f"no-{name}", password=PASSWORD).close()
    with quorumlog.connect(address, tls=site.tls, user=name, password=PASSWORD, client_id=name) as client:
        with client.producer() as producer:
            producer.send(name, b"x")
        with client.consumer(name, group=name) as consumer:
            next(iter(consumer))
        client.groups.delete(name)


def _messaging(site, name):
    files = read_tls(site.tls)
    credentials = grpc.ssl_channel_credentials(files.authorities, files.key, files.certificate)
    with grpc.secure_channel(site.cluster.node(1).client_address, credentials) as channel:
        stub = MessagingServiceStub(channel)
        stub.Publish(mp.PublishRequest(topic=name, messages=[{"value": b"x"}], request_id=name), timeout=WAIT)
        requests = queue.SimpleQueue()
        requests.put(mp.ConsumeRequest(topic=name, group=f"stream-{name}", temporary=True))
        for response in stub.Consume(iter(requests.get, None), timeout=WAIT):
            if response.ack_id:
                requests.put(mp.ConsumeRequest(ack=[response.ack_id], stop=True))
        requests.put(None)


def _kafka(site, name):
    producer = confluent_kafka.Producer(site.kafka_settings(name) | {"enable.idempotence": True})
    producer.produce(name, b"x")
    assert producer.flush(WAIT) == 0


def _amqp(site, name):
    host, port = site.cluster.amqp_addresses[0].split(":")
    login = pika.PlainCredentials(name, PASSWORD)
    secure = pika.SSLOptions(site.ssl_context(), host)
    parameters = pika.ConnectionParameters(host, int(port), virtual_host="/", credentials=login, ssl_options=secure)
    with pika.BlockingConnection(parameters) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare(f"amqp-{name}", exclusive=True)
        channel.basic_publish("", f"amqp-{name}", b"x")
        next(channel.consume(f"amqp-{name}", auto_ack=True))


def _mqtt(site, name):
    device = Device(name)
    device.tls_set_context(site.ssl_context())
    device.username_pw_set(name, PASSWORD)
    with device.open(site.cluster.mqtt_addresses[0]):
        device.listen(f"{name}/#")
        device.send(f"{name}/state", b"x")
        device.payloads(1)
