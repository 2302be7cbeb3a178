"""Real sockets and the real memory watch, with more data than the node's shares."""

import time

import pytest

from tests.harness.waiting import until
from tests.node.listeners.amqp.site import listen, private, pump, send

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.mark.sweep(quick=0)  # CI simulates this in test_amqp_memory.py
def test_busy_workers_with_large_messages_keep_their_connections(site):
    channel, address = site.channel(), site.address()
    queues, site.address = [site.queue(channel) for _ in range(3)], lambda: address  # three leaders fill one pool
    workers = [site.channel() for _ in range(30)]
    inboxes = [listen(worker, queue, auto_ack=True) for worker, queue in zip(workers, queues * 10, strict=True)]
    for queue in queues * 12:
        send(channel, queue, bytes(5_000_000))
    time.sleep(4)  # they read nothing for several rounds of the memory watch

    def more_arrived():
        for worker in workers * 20:
            worker.connection.process_data_events(0)
        return sum(map(len, inboxes)) > arrived

    while (arrived := sum(map(len, inboxes))) < 36:  # pika is slow with large bodies, so the time limit is for each
        pump(channel, more_arrived, "the next message")
    assert arrived == 36


@pytest.mark.sweep(quick=0)
def test_a_stuck_subscriber_holds_up_only_itself_and_loses_nothing(site, cluster):
    def behind():
        return [one.subject for one in node.status().findings if one.code == "TRANSIENT_QUEUE_BEHIND"]

    def subscribe(channel):
        channel.queue_bind(queue := private(channel), exchange)
        channel.basic_qos(prefetch_count=1)
        return queue, listen(channel, queue)

    def expect(channel, inbox, number):
        pump(channel, lambda: inbox, "the next message")
        method, _, body = inbox.pop()
        assert body == bytes([number]) * 1_000_000
        channel.basic_ack(method.delivery_tag)

    address, node = site.address(), cluster.node(1)
    site.address = lambda: address
    healthy, stuck = site.channel(confirm=False), site.channel()
    exchange = site.exchange(healthy, "fanout")
    (_, prompt), (queue, late) = subscribe(healthy), subscribe(stuck)
    for number in range(160):
        healthy.basic_publish(exchange, "", bytes([number]) * 1_000_000)
        expect(healthy, prompt, number)
    assert behind() == [f"queue {queue}"]
    for number in range(160):
        expect(stuck, late, number)
    until(lambda: not (behind() or any((node.data / "spill").iterdir())), "the files to be deleted")
