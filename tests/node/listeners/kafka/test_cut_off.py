"""Real clients beside node 3, which they reach and its peers do not."""

import asyncio
import base64
import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pika
import pytest
from aiokafka import AIOKafkaProducer
from confluent_kafka.admin import AdminClient

from quorumlog.testing.diallers import Diallers
from quorumlog.testing.proxy import Proxy
from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.cluster import LOG, KafkaCluster

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.sweep(quick=0)]


@pytest.fixture(scope="module")
def cluster():
    started, loop, diallers = KafkaCluster(), asyncio.new_event_loop(), Diallers()

    def who(own_port, remote_port):
        by_pid = {node.pid: node.node_id for node in started.processes if node.process}
        return by_pid.get(diallers.find(own_port, remote_port, by_pid))

    def run(coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, loop).result()

    proxy, thread = Proxy(who, random.Random(1)), threading.Thread(target=loop.run_forever)
    thread.start()
    with ExitStack() as stack:
        stack.callback(lambda: (loop.call_soon_threadsafe(loop.stop), thread.join(), loop.close()))
        stack.callback(lambda: run(proxy.__aexit__(None, None, None)))
        for node in started.processes:
            port = run(proxy.listen(node.node_id, ("127.0.0.1", int(node.peer_address.split(":")[1]))))
            node.configure(peer_advertised=f"127.0.0.1:{port}")
            node.peer_address = f"127.0.0.1:{port}"
        stack.enter_context(started).native.topics.create("orders", partitions=2)
        started.await_metadata()
        for link in (1, 3), (2, 3), (3, 1), (3, 2):
            loop.call_soon_threadsafe(proxy.way(*link).hold)
        until(lambda: "reaches no majority" in started.node(3).output(), "node 3 to notice")
        started.native.topics.add_partitions("orders", total=3)
        yield started


@pytest.mark.parametrize("only_node_3", [False, True])
def test_kafka_clients_that_start_now_use_every_partition(cluster, only_node_3):
    servers = cluster.addresses[3] if only_node_3 else cluster.kafka
    value, errors, read = servers.encode(), [], []
    producers = [cluster.producer(bootstrap_servers=servers, enable_idempotence=True) for _ in range(4)]
    for producer in producers:
        for partition in range(3):
            producer.produce("orders", value, partition=partition, on_delivery=lambda error, _: errors.append(error))

    async def with_aiokafka():
        async with asyncio.timeout(WAIT), AIOKafkaProducer(bootstrap_servers=servers, enable_idempotence=True) as one:
            for partition in range(3):
                await one.send_and_wait("orders", value, partition=partition)

    asyncio.run(with_aiokafka())
    assert ([one.flush(WAIT) for one in producers], errors) == ([0] * 4, [None] * 12)
    (consumer := cluster.consumer(bootstrap_servers=servers)).subscribe(["orders"])
    until(lambda: read.extend(one.value() for one in consumer.consume(50, 0.1)) or read.count(value) == 15, "records")
    consumer.close()


def test_librdkafka_lists_the_topics_at_its_first_attempt(cluster):
    def list_topics(servers):
        found = AdminClient(cluster.settings(bootstrap_servers=servers), logger=LOG).list_topics(timeout=WAIT)
        assert (sorted(found.brokers), len(found.topics["orders"].partitions)) == ([1, 2], 3)

    with ThreadPoolExecutor(8) as pool:
        calls = [pool.submit(list_topics, one) for one in [cluster.addresses[3], cluster.kafka] * 25]
    assert [one.exception() for one in calls if one.exception()] == []


def test_pika_goes_on_to_the_next_node_of_its_list(cluster):
    with pika.BlockingConnection([pika.URLParameters(url) for url in reversed(cluster.amqp_urls)]) as connection:
        (channel := connection.channel()).confirm_delivery()
        channel.queue_declare("jobs", durable=True)
        channel.basic_publish("", "jobs", b"job")
        assert channel.basic_get("jobs")[2] == b"job"


def test_the_console_and_the_management_api_tell_of_the_cut(cluster):
    def get(node_id, port, path):
        connection = HTTPConnection(cluster.node(node_id).address(f"{port}_address"), timeout=WAIT)
        login = {"Authorization": f"Basic {base64.b64encode(b'guest:guest').decode()}"} if port == "management" else {}
        with closing(connection):
            connection.request("GET", path, headers=login)
            return (response := connection.getresponse()).status, response.read().decode()

    assert ['id="cut-off"' in get(one, "console", "/topics")[1] for one in (1, 3)] == [False, True]
    assert [get(one, "management", "/api/aliveness-test/%2F")[0] for one in (1, 3)] == [200, 503]
    nodes = json.loads(get(3, "management", "/api/nodes")[1])
    assert [(one["running"], len(one["partitions"])) for one in nodes] == [(True, 1), (True, 1), (True, 2)]
