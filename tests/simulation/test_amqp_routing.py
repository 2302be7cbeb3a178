"""A confirmed message is in every queue that was bound before it was published."""

import pytest

from quorumlog.node.listeners.amqp.codec import Method
from tests.simulation.helpers.amqp import with_queue
from tests.simulation.scenes import isolate

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def bind(client, queue):
    assert client.call(Method.QUEUE_BIND, queue, "amq.fanout", b"", False, b"").name == "Queue.BindOk"


@pytest.mark.parametrize("queue", ["added", "t"])
def test_a_node_that_missed_a_change_does_not_route_by_the_old_topology(queue):
    world, writer, admin = with_queue()
    bind(admin, "t")
    writer.call(Method.CONFIRM_SELECT, False)
    isolate(world, writer.node)
    admin.call(Method.QUEUE_DELETE, queue, False, False, False)
    admin.declare(queue)
    bind(admin, queue)
    writer.publish(b"a", b"b", exchange=b"amq.fanout")
    world.run(0.5)
    world.cut.clear()
    world.run_until(lambda: len(writer.confirmed) == 2, 20, "no confirms")
    assert admin.declare(queue).message_count == 2
    admin.consume(queue)
    assert admin.bodies(2) == [b"a", b"b"]


@pytest.mark.main_path
def test_slow_metadata_answers_delay_a_publish_but_do_not_fail_it(monkeypatch):
    world, *clients = with_queue()
    writer = next(client for client in clients if not client.broker.cluster.decides)
    answer = writer.broker.context.calls.on_answer
    monkeypatch.setattr(
        writer.broker.context.calls, "on_answer", lambda *result: writer.call_later(2, lambda: answer(*result))
    )
    writer.call(Method.CONFIRM_SELECT, False)
    world.run(1.5)
    writer.publish(b"a")
    world.run_until(lambda: bool(writer.confirmed), 15, "no confirm")
    assert writer.declare().message_count == 1
