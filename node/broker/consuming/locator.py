"""What a subscription needs of the cluster: time, the relay, and the node that serves a queue's partition.

The *relay* carries consumers' requests to other nodes. A replicated queue is served by the leader of each partition.
An unreplicated one lives on a single node, `queue.node_id`, which is 0 for all other queues.
"""

from typing import Final

from quorumlog.node.amqp.routing import Queue, Routes
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.proto import client_pb2 as pb

TIMEOUT_SECONDS: Final = 30.0
"""How long an operation waits for a leader."""


class LeaderUnreachable(Exception):
    """No leader of a queue's partition has answered for TIMEOUT_SECONDS. Each protocol tells that in its own words."""

    def __init__(self, queue_name: str) -> None:
        super().__init__(queue_name)
        self.queue_name = queue_name


class QueueLocator:
    """Finds queues and their nodes."""

    def __init__(self, context: BrokerContext) -> None:
        self.node_id = context.node_id
        self.catalogue = context.catalogue
        self.routes = Routes(context.catalogue)
        self.router = context.router
        self.is_alive = context.router.is_in_touch
        self.relay = context.relay
        self.clock = context.clock
        self.rng = context.rng
        self.later = context.tasks.later
        self._calls = context.calls

    def new_id(self) -> int:
        """A random id that is not 0."""
        return self.rng.getrandbits(63) + 1

    def leader_of(self, queue: Queue, partition: int) -> int:
        """The node that serves a queue; 0 if none is known."""
        if (topic := self.catalogue.topic_by_id(queue.topic_id)) is None or partition >= len(topic.partitions):
            return queue.node_id
        leader_id, _ = self.router.live_leader(topic.partitions[partition].group_id)
        return leader_id

    def choose_node(self, queue: Queue, partition: int, attempt: int) -> int:
        """The node for this `attempt` of a request: normally the leader, but retries may try other replicas."""
        if queue.node_id:
            return queue.node_id
        found = self.router.find(queue.topic_id, topic_name="", partition=partition)
        return self.node_id if isinstance(found, pb.Error) else self._calls.choose(found.partition.group_id, attempt)
