"""A sender and its many AMQP subscribers."""

from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.api.activity.queues import describe_queue
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.proto.amqp_fields import encode_table
from tests.simulation.amqp_client import AmqpClient

# The flags durable, exclusive and auto-delete. Celery's event and control queues are exclusive or not, by its settings.
DURABLE, EXCLUSIVE, AUTO_DELETE = (True, False, False), (False, True, True), (False, False, True)


class Subscriber(AmqpClient):
    def __init__(self, world, node_id, queue, flags=EXCLUSIVE, arguments=None):
        super().__init__(world, world.nodes[node_id])
        self.queue = queue
        self.open().call(Method.QUEUE_DECLARE, queue, False, *flags, False, encode_table(arguments or {}))
        assert self.call(Method.QUEUE_BIND, queue, "amq.topic", b"worker.#", False, b"").name == "Queue.BindOk"

    def listen(self, no_ack=True, priority=0):
        self.no_ack, arguments = no_ack, encode_table({"x-priority": priority})
        answer = self.call(Method.BASIC_CONSUME, self.queue, b"tag", False, no_ack, False, False, arguments)
        assert answer.name == "Basic.ConsumeOk"
        return self

    def set_writable(self, writable):
        self.writable = writable
        if writable:
            self.connection.on_writable()
            self.node.pump()

    def counts(self):
        described = (describe_queue(one.broker, ("/", self.queue), counts=True) for one in self.world.nodes.values())
        (led,) = (led for one in described for led in one.led)
        return led.published, led.delivered, led.stats.totals["acked"], led.stats.ready


class Sender(AmqpClient):
    def __init__(self, world, node_id=1):
        super().__init__(world, world.nodes[node_id])
        self.open().call(Method.CONFIRM_SELECT, False)
        world.run(0.05)

    def broadcast(self, *bodies, seconds=0.05, **options):
        self.publish(*bodies, **options, exchange=b"amq.topic", key=b"worker.heartbeat")
        self.world.run(seconds)


def one_node():
    (world := World(1, nodes=1, groups_partitions=1)).found()
    return world
