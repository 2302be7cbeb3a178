"""A transactional producer."""

from quorumlog.proto import client_pb2 as pb
from tests.simulation.scenes import answer, leader

COORDINATOR = "__transactions"


def start(node, method, request, **options):
    answers = []
    method(node.broker)(request, answers.append, **options)
    node.pump()
    return answers


class Producer:
    def __init__(self, world, name="p", timeout_ms=0, new_epoch=True):
        self.world, self.name, self.new_epoch = world, name, new_epoch
        node = leader(world)
        node.enter(lambda: node.broker.parts.transactions.find_coordinator(name))
        self.identity = self.call("init", pb.InitTransactionsRequest(timeout_ms=timeout_ms)).producer

    def start(self, name, request, node=None, **options):
        request.transactional_id = self.name
        node = node or leader(self.world, 0, COORDINATOR)
        return start(node, lambda broker: getattr(broker.parts.transactions, name), request, **options)

    def call(self, name, request, **options):
        return answer(self.world, self.start(name, request, **options), 15)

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
        assert (self.add(partition), self.send(value, partition, sequence)) == (pb.OK, pb.OK)

    def end(self, commit=True, identity=None):
        request = pb.EndTransactionRequest(producer=identity or self.identity, commit=commit)
        response = self.call("end", request, new_epoch=self.new_epoch)
        if not response.error.code:
            self.identity = response.producer
        return response.error.code
