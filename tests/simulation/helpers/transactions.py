"""A transactional producer."""

from quorumlog.proto import client_pb2 as pb
from tests.simulation.scenes import answer, leader

COORDINATOR = "__transactions"
"""The topic whose leaders coordinate transactions."""


def start(node, method, request, **options):
    """Start a request. `method` picks the handler from the broker. The answer will be appended to the list returned."""
    answers = []
    method(node.broker)(request, answers.append, **options)
    node.pump()
    return answers


class Producer:
    """Writes to `t` in transactions. Partition 0 of COORDINATOR must be the one that coordinates its `name`.

    With `new_epoch`, it asks for a new epoch whenever it ends a transaction. `add`, `send` and `end` return the error
    code.
    """

    def __init__(self, world, name="p", timeout_ms=0, new_epoch=True):
        self.world = world
        self.name = name
        self.new_epoch = new_epoch
        node = leader(world)
        node.enter(lambda: node.broker.parts.transactions.find_coordinator(name))  # the first use creates the topic
        self.identity = self.call("init", pb.InitTransactionsRequest(timeout_ms=timeout_ms)).producer

    def start(self, method, request, node=None, **options):
        """Start a request to the coordinator's `method`, as the function `start` does."""
        request.transactional_id = self.name
        node = node or leader(self.world, 0, COORDINATOR)
        return start(node, lambda broker: getattr(broker.parts.transactions, method), request, **options)

    def call(self, method, request, **options):
        return answer(self.world, self.start(method, request, **options), seconds=15)

    def add(self, *partitions, groups=()):
        named = [pb.TopicPartition(topic="t", partition=number) for number in partitions]
        return self.call(
            "add", pb.AddToTransactionRequest(producer=self.identity, partitions=named, groups=groups)
        ).error.code

    def send(self, value, partition=0, sequence=0, identity=None):
        rows = pb.Rows(records=[pb.Record(value=value)], transaction=identity or self.identity, base_sequence=sequence)
        request = pb.ProduceRequest(batches=[pb.PartitionBatch(topic="t", partition=partition, rows=rows)])
        return answer(
            self.world, start(leader(self.world, partition), lambda one: one.parts.producing.produce, request)
        ).error.code

    def write(self, value, partition=0, sequence=0):
        """Add the partition to the transaction, and send the value. Both must succeed."""
        assert (self.add(partition), self.send(value, partition, sequence)) == (pb.OK, pb.OK)

    def end(self, commit=True, identity=None):
        request = pb.EndTransactionRequest(producer=identity or self.identity, commit=commit)
        response = self.call("end", request, new_epoch=self.new_epoch)
        if not response.error.code:
            self.identity = response.producer
        return response.error.code
