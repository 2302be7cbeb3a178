"""Network faults in a user's test."""

import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pika
import pytest
from confluent_kafka import Producer

import quorumlog
from dev.docs.markdown import FENCE, ROOT
from quorumlog.testing import LocalCluster
from tests.harness.waiting import WAIT, until
from tests.node.mqtt.clients import Device

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def faulty():
    """A cluster behind a proxy that makes the faults. The proxy's thread must end with it."""
    with LocalCluster(network_faults=True) as cluster:
        yield cluster
    assert "quorumlog-proxy" not in [thread.name for thread in threading.enumerate()]


def stored(client, topic):
    with client.consumer(topic, stop="latest") as consumer:
        return [record.value for record in consumer]


def amqp(cluster):
    return pika.BlockingConnection(pika.URLParameters(cluster.amqp_urls[0]))


def test_an_isolated_leader_is_replaced_and_comes_back_after_an_exception(faulty):
    with faulty.connect() as client, client.producer() as producer:
        client.topics.create("cut", partitions=1)
        producer.send("cut", b"before").result()
        old = faulty.leader("cut")
        with pytest.raises(ZeroDivisionError), faulty.isolate(old):  # noqa: PT012
            new = faulty.leader("cut")
            producer.send("cut", b"during").result()
            raise ZeroDivisionError
        assert new != old
        faulty.restart(old)  # the proxy must know its new process
        with faulty.isolate(new):  # the majority needs the old leader now
            producer.send("cut", b"after").result()
        assert stored(client, "cut") == [b"before", b"during", b"after"]


def test_kafka_and_amqp_requests_arrive_while_their_replies_are_lost(faulty):
    def count(topic):
        """The topic's committed records. It asks past the proxy, which would lose the reply."""
        replicas = (one for node in faulty.nodes for one in faulty._status(node).replicas)
        return max(one.high_watermark for one in replicas if one.topic == topic)

    with faulty.connect() as client, amqp(faulty) as idle, ThreadPoolExecutor() as pool:
        client.topics.create("events", partitions=1)
        kafka = Producer({"bootstrap.servers": faulty.kafka_bootstrap, "enable.idempotence": True})
        channel = amqp(faulty).channel()
        channel.queue_declare("jobs", durable=True)
        channel.confirm_delivery()
        kafka.produce("events", b"first")
        assert kafka.flush(WAIT) == 0
        with faulty.lose_replies():
            kafka.produce("events", b"second")
            publishing = pool.submit(channel.basic_publish, "", "jobs", b"job")
            until(lambda: (count("events"), count("jobs")) == (2, 1))
            assert kafka.flush(1) == 1, "one message still waits for its reply"
            assert not publishing.done()
        assert isinstance(publishing.exception(WAIT), pika.exceptions.StreamLostError)
        assert kafka.flush(WAIT) == 0
        assert stored(client, "events") == [b"first", b"second"]
        assert idle.channel().queue_declare("jobs", passive=True).method.message_count == 1


def test_a_delay_ends_with_its_block(faulty):
    with faulty.connect() as client, client.producer() as producer:
        client.topics.create("late", partitions=1)
        producer.send("late", b"first").result()
        with faulty.delay("1h"):
            sent = producer.send("late", b"second")
            with faulty.delay(0.01), pytest.raises(TimeoutError):
                sent.result(0.5)
        sent.result(WAIT)
        with faulty.delay(0.05):
            producer.send("late", b"third").result(WAIT)


def test_connections_are_reset(faulty):
    addresses = [faulty.bootstrap.split(",")[0], faulty.kafka_bootstrap.split(",")[1]]
    sockets = [socket.create_connection(address.split(":"), WAIT) for address in addresses]
    connection = amqp(faulty)
    faulty.reset_connections()
    for one in sockets:
        with one, pytest.raises(ConnectionResetError):  # noqa: PT012
            while one.recv(1000):
                pass
    with pytest.raises(pika.exceptions.StreamLostError):
        connection.channel()
    amqp(faulty).close()


def test_mqtt_clients_pass_the_proxy_too(faulty):
    with Device().open(faulty.mqtt_addresses[2]) as device:
        device.send("state", b"on")
        faulty.reset_connections()
        until(lambda: not device.is_connected(), "the reset")


def test_mistakes_are_named_at_the_call(faulty):
    for mistake, named in (
        (lambda: faulty.isolate(4), "no node 4"),
        (lambda: faulty.delay(-1), "seconds"),
        (LocalCluster().lose_replies, "network_faults=True"),
        (lambda: LocalCluster().isolate(1), "network_faults=True"),
        (LocalCluster(network_faults=True).reset_connections, "not running"),
    ):
        with pytest.raises(quorumlog.InvalidRequest, match=named):
            mistake()


@pytest.mark.sweep(quick=0)
def test_the_guides_test_fails_before_its_repair_and_passes_after_it(tmp_path):
    pytest_part, _ = (ROOT / "docs/applications/faults.md").read_text().split("## Run any command under faults")
    fences = list(FENCE.finditer(pytest_part))
    program, test, repair = (one["code"] for one in fences if one["info"] == "python")
    (failure,) = (one["code"].strip() for one in fences if one["info"] == "text")
    (tmp_path / "test_payments.py").write_text(test)

    def run(code):
        (tmp_path / "payments.py").write_text(code)
        return subprocess.run(
            [sys.executable, "-m", "pytest"], cwd=tmp_path, capture_output=True, text=True, check=False
        )

    before = run(program)
    assert before.returncode == 1, before.stdout
    assert failure in before.stdout
    after = run(f"{program}\n\n{repair}")
    assert after.returncode == 0, after.stdout
