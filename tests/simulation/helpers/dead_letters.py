"""Makes dead letters and redrives them."""

from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.proto import client_pb2 as pb
from tests.simulation.helpers.queues import Worker, call, send, with_queue, work
from tests.simulation.scenes import answer, founded, leader


def attached(**configs):
    """A cluster with a topic `t` of these settings, and a queue `t` that reads it."""
    world = founded()
    create_topic(world, "t", 1, configs)
    return with_queue(world, "t")


def kill(world, *values):
    """Send the values to the queue `t`, and reject them all, so that they become dead letters."""
    worker = Worker(world, worker_id=1, prefetch=len(values))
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
    """The number of messages that are ready in `t.dead`."""
    return call(world, leader(world, topic="t.dead"), "describe_queue", pb.QueuePartition(queue="t.dead")).ready


def delete_topic(world):
    """Ask to delete the topic `t`, and return the response, which may be a refusal."""
    node = leader(world)
    replies = []
    node.broker.parts.forwarder.delete_topic(pb.DeleteTopicRequest(name="t"), replies.append)
    node.pump()
    return answer(world, replies)
