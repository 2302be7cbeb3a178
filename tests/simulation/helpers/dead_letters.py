"""Makes dead letters and redrives them."""

from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.proto import client_pb2 as pb
from tests.simulation.helpers.queues import Worker, call, send, with_queue, work
from tests.simulation.scenes import answer, founded, leader


def attached(**configs):
    create_topic(world := founded(), "t", 1, configs)
    return with_queue(world, "t")


def kill(world, *values):
    worker = Worker(world, 1, len(values))
    for value in values:
        work(world, worker, seconds=0.1)
        send(world, value)
    work(world, worker)
    worker.session.stopped = True
    for job in worker.jobs:
        job.reject()
    work(world, worker)


def redrive(world, **options):
    return call(world, leader(world, topic="t.dead"), "redrive_queue", pb.RedriveQueueRequest(queue="t", **options))


def dead(world):
    return call(world, leader(world, topic="t.dead"), "describe_queue", pb.QueuePartition(queue="t.dead")).ready


def delete_topic(world):
    node, replies = leader(world), []
    node.broker.parts.forwarder.delete_topic(pb.DeleteTopicRequest(name="t"), replies.append)
    node.pump()
    return answer(world, replies)
