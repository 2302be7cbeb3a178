"""A sender and its many AMQP subscribers."""

from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.api.activity.queues import describe_queue
from quorumlog.node.listeners.amqp.codec import Method
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.helpers.amqp_methods import NO_WAIT, basic_consume, queue_bind, queue_declare

# Kinds of queue, as the flags (durable, exclusive, auto-delete).
# Celery's event and control queues are exclusive or not, by its settings.
DURABLE = (True, False, False)
EXCLUSIVE = (False, True, True)
AUTO_DELETE = (False, False, True)


class Subscriber(AmqpClient):
    """A client with a queue that gets all that a `Sender` broadcasts."""

    def __init__(self, world, node_id, queue, flags=EXCLUSIVE, arguments=None):
        super().__init__(world, world.nodes[node_id])
        self.queue = queue
        durable, exclusive, auto_delete = flags
        self.open().call(
            *queue_declare(queue, durable=durable, exclusive=exclusive, auto_delete=auto_delete, arguments=arguments)
        )
        assert self.call(*queue_bind(queue, "amq.topic", b"worker.#")).name == "Queue.BindOk"

    def listen(self, no_ack=True, priority=0):
        self.no_ack = no_ack
        answer = self.call(*basic_consume(self.queue, b"tag", no_ack=no_ack, arguments={"x-priority": priority}))
        assert answer.name == "Basic.ConsumeOk"
        return self

    def set_writable(self, writable):
        self.writable = writable
        if writable:
            self.connection.on_writable()
            self.node.pump()

    def counts(self):
        """How many messages its queue counts as (published, delivered, acked, ready). Exactly one node must lead it."""
        described = (describe_queue(one.broker, ("/", self.queue), counts=True) for one in self.world.nodes.values())
        (led,) = (led for one in described for led in one.led)
        return led.published, led.delivered, led.stats.totals["acked"], led.stats.ready


class Sender(AmqpClient):
    def __init__(self, world, node_id=1):
        super().__init__(world, world.nodes[node_id])
        self.open().call(Method.CONFIRM_SELECT, NO_WAIT)
        world.run(0.05)

    def broadcast(self, *bodies, seconds=0.05, **options):
        self.publish(*bodies, **options, exchange=b"amq.topic", key=b"worker.heartbeat")
        self.world.run(seconds)


def one_node():
    world = World(seed=1, nodes=1, groups_partitions=1)
    world.found()
    return world
