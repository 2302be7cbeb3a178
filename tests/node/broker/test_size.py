"""A node's work, counted in function calls, does not grow with the queues and partitions that are not involved."""

import pytest

from quorumlog.node.broker.cleanup.retention import QUEUE_TRIM_SECONDS_MAX
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ClusterCommand
from tests.harness.profiling import python_calls
from tests.node.broker.lone_broker import LoneBroker

pytestmark = pytest.mark.slow


def calls(work):
    with python_calls() as entries:
        work()
    return sum(entry.callcount for entry in entries)


def ask(node, method, request):
    answers = []
    method(request, answers.append)
    node.pass_time(0)
    node.until(lambda: answers)
    assert not answers[0].HasField("error"), answers[0].error


def create_queue(node, name):
    request = pb.CreateQueueRequest(name=name, policy=pb.QueuePolicy(dead_letters=""))
    ask(node, node.broker.parts.queue_admin.change, request)


def with_queues(count):
    node = LoneBroker(scrub_bytes_per_second=0)
    limits = pb.QuotaSettings(teams=[pb.TeamLimits(scope="vhost", name="/", limits={"queues": count + 1})])
    node.broker.cluster.propose(ClusterCommand(alter_quotas=limits), [].append)
    for number in range(count):
        create_queue(node, f"old-{number}")
    node.pass_time(12 + QUEUE_TRIM_SECONDS_MAX)  # until each has had its first retention check
    assert len(list(node.broker.parts.queues.stats())) == count
    return node


@pytest.fixture(scope="module")
def nodes():
    return with_queues(4), with_queues(400)


def idle(node):
    node.pass_time(10)


def queues_come_and_go(node):
    for _ in range(10):
        create_queue(node, "new")
        node.pass_time(0.3)
        ask(node, node.broker.parts.queue_admin.change, pb.DeleteQueueRequest(name="new"))


def topics_come_and_go(node):
    for _ in range(10):
        node.create("new")
        node.pass_time(0.3)
        ask(node, node.broker.parts.admin.delete_topic, pb.DeleteTopicRequest(name="new"))


@pytest.mark.sweep(quick=0)
def test_a_wide_topic_is_created_in_many_short_iterations():
    node, iterations = LoneBroker(), []
    pump = node.broker.pump
    node.broker.pump = lambda: iterations.append(calls(pump))
    node.create("wide", 1000)
    assert max(iterations) < sum(iterations) / 5


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("work", [idle, queues_come_and_go, topics_come_and_go])
def test_a_hundred_times_the_queues_add_little_work(nodes, work):
    few, many = nodes
    assert calls(lambda: work(many)) < 1.3 * calls(lambda: work(few))
