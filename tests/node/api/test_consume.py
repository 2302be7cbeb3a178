"""`Consume` with nothing but generated stubs, on real nodes."""

import itertools
import queue
import re
import signal
import threading
import time
from contextlib import suppress
from urllib.request import urlopen

import grpc
import pytest

from quorumlog.cli.main import main
from quorumlog.errors import GroupNotEmpty
from quorumlog.proto import messaging_pb2 as mp
from quorumlog.proto.messaging_pb2_grpc import MessagingServiceStub
from tests.harness.streams import consuming
from tests.harness.waiting import WAIT, until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

Code = grpc.StatusCode


def test_a_group_is_listed_described_reset_and_deleted(shared):
    with shared.connect() as client, grpc.insecure_channel(shared.node(2).client_address) as channel:
        client.topics.create("t", partitions=1)
        with client.producer() as producer:
            for number in range(3):
                producer.send("t", b"%d" % number)
        with consuming(channel, topic="t", group="g") as stream:
            first, *_ = stream.take(3)
            stream.send(ack=[first.ack_id])
            until(lambda: client.groups.describe("g").lag == 2)
            assert [(one.group, one.members) for one in client.groups.list()] == [("g", 1)]
            assert [one.protocol for one in client.groups.describe("g").members] == ["grpc"]
            with pytest.raises(GroupNotEmpty):
                client.groups.reset("g", "t", to="earliest")
        with consuming(channel, topic="t", group="g") as stream:  # the first one was cancelled
            again = stream.take(2)
            assert [(one.offset, one.attempt) for one in again] == [(1, 2), (2, 2)]
            stream.send(ack=[one.ack_id for one in again])
            assert stream.finish() == Code.OK
        assert client.groups.describe("g").lag == 0
        until(lambda: not client.groups.describe("g").members)
        client.groups.reset("g", "t", to="earliest")
        with consuming(channel, topic="t", group="g", max_unacked=1) as stream:
            assert stream.take(1)[0].offset == 0
            assert stream.finish() == Code.OK
        client.groups.delete("g")
        assert client.groups.list() == client.queues.list() == []
        for fields, code in (
            ({"topic": "absent", "group": "g"}, Code.NOT_FOUND),
            ({"topic": "t"}, Code.INVALID_ARGUMENT),  # a topic that is no queue needs a group
        ):
            with consuming(channel, **fields) as stream:
                assert stream.call.code() == code


def test_a_held_message_is_shown_and_is_missed_if_its_record_is_deleted(make_cluster):
    def console_page(path):
        url = f"http://{cluster.node(1).address('console_address')}{path}"
        with suppress(OSError), urlopen(url, timeout=WAIT) as response:  # it starts after the node
            return response.read().decode()

    cluster = make_cluster(nodes=1, bare=False).up()
    with cluster.connect() as client, grpc.insecure_channel(cluster.node(1).client_address) as channel:
        client.topics.create("trimmed", partitions=1)
        MessagingServiceStub(channel).Publish(mp.PublishRequest(topic="trimmed", messages=[{}]), timeout=WAIT)
        with consuming(channel, topic="trimmed", group="holder") as stream:
            stream.take(1)
            (consumer,) = [one for one in client.activity.consumers() if one.group == "holder"]
            assert (consumer.held, [job.offset for job in consumer.jobs]) == (1, [0])
            page = until(lambda: console_page(f"/queues/{consumer.queue}?tab=consumers"), "the console")
            assert f'<td class="number">{consumer.prefetch}</td><td class="number">1</td>' in page
            command = ["topic", "delete-records", "trimmed", "--before", "1", "-b", cluster.bootstrap]
            assert main(command) == 1
            assert main([*command, "--confirm", "1"]) == 0
        until(lambda: client.queues.describe(consumer.queue).missed == 1)
        assert client.queues.describe(consumer.queue).ready == 0


def test_adding_partitions_is_refused_for_the_ordered_groups_and_queues_that_have_a_backlog(shared, capsys):
    with shared.connect() as client, grpc.insecure_channel(shared.node(1).client_address) as channel:
        client.topics.create("grows", partitions=1)
        client.queues.create("ordered", topic="grows", ordered_by="key")
        client.queues.create("unordered", topic="grows")
        MessagingServiceStub(channel).Publish(mp.PublishRequest(topic="grows", messages=[{"key": b"k"}]), timeout=WAIT)
        for group, start in (("behind", mp.START_EARLIEST), ("current", mp.START_LATEST)):
            with consuming(channel, topic="grows", group=group, start=start, stop=True) as stream:
                assert stream.call.code() == Code.OK

        def obstacles(options):
            code = main(["topic", "alter", "grows", *options.split(), "--bootstrap", shared.bootstrap])
            named = set(re.findall(r"\w+", capsys.readouterr().err)) & {"behind", "current", "ordered", "unordered"}
            assert code == bool(named)
            return named

        assert obstacles("-p 1") == set()  # adds no partition
        assert obstacles("-p 2 --dry-run") == obstacles("-p 2") == {"ordered"}
        client.queues.delete("ordered")
        assert obstacles("-p 2") == {"behind"}
        client.groups.delete("behind")
        assert obstacles("-p 2") == set()


def test_a_lone_node_commits_the_acks_that_come_while_it_stops(make_cluster):
    cluster = make_cluster(nodes=1).up()
    node = cluster.node(1)
    cluster.create_topic("t", partitions=1)
    with grpc.insecure_channel(node.client_address) as channel:
        MessagingServiceStub(channel).Publish(mp.PublishRequest(topic="t", messages=[{}] * 3), timeout=WAIT)
        with consuming(channel, topic="t", group="g", max_unacked=2) as stream:
            held = stream.take(2)
            node.signal(signal.SIGTERM)
            for delivery in held:
                time.sleep(0.5)  # a slow handler
                stream.send(ack=[delivery.ack_id])
            assert stream.call.code() == Code.UNAVAILABLE
    assert node.wait() == 0
    node.start()
    cluster.until_ready()
    with grpc.insecure_channel(node.client_address) as channel, consuming(channel, topic="t", group="g") as stream:
        assert stream.take(1)[0].offset == 2


@pytest.mark.sweep(quick=0)
def test_orders_are_stored_once_and_handled_in_the_order_of_their_key_while_a_node_is_killed(own_cluster):
    channels = [grpc.insecure_channel(node.client_address) for node in own_cluster.processes]
    stubs = itertools.cycle(map(MessagingServiceStub, channels))
    handled = []  # the orders' numbers, with any redeliveries
    done = threading.Event()

    def until_available(call):
        """Make the call on one node after the other, while it fails with UNAVAILABLE and the test is not done."""
        while not done.is_set():
            try:
                return call(next(stubs))
            except grpc.RpcError as error:
                if error.code() != Code.UNAVAILABLE and not done.is_set():
                    raise
                done.wait(0.1)
        return None

    def consume(stub):
        requests = queue.SimpleQueue()
        requests.put(mp.ConsumeRequest(topic="orders", group="billing"))
        try:
            for response in stub.Consume(iter(requests.get, None)):
                if response.ack_id:
                    handled.append(int(response.message.value))
                    requests.put(mp.ConsumeRequest(ack=[response.ack_id]))
        finally:
            requests.put(None)

    own_cluster.create_topic("orders", partitions=6)
    members = [threading.Thread(target=until_available, args=[consume]) for _ in range(2)]
    try:
        for member in members:
            member.start()
        for number in range(100):
            if number == 50:
                until(lambda: handled)
                own_cluster.processes[0].kill()
            message = mp.Message(key=b"customer-%d" % (number % 10), value=b"%d" % number)
            request = mp.PublishRequest(topic="orders", messages=[message], request_id=f"order-{number}")
            until_available(lambda stub, request=request: stub.Publish(request, timeout=WAIT))
        until(lambda: len(set(handled)) == 100)
    finally:
        done.set()
        for channel in channels:
            channel.close()
        for member in members:
            member.join()
    with own_cluster.connect() as client:
        assert sum(client.offsets("orders").values()) == 100
    first_deliveries = dict.fromkeys(handled)
    by_customer = sorted(first_deliveries, key=lambda number: number % 10)
    assert by_customer == sorted(range(100), key=lambda number: number % 10)
