"""The life cycle of services, and calls to leaders."""

import random

import pytest

from quorumlog.node.broker.core.service import Service
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.raft import EntryKind
from tests.simulation.helpers.leadership import transfer
from tests.simulation.scenes import answer, isolate, leader, others, replica_of, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


class Terms(Service):
    def __init__(self, context):
        self.open, self.ended = dict(context.leaders.serving), []
        context.services.add(self)

    def on_leader(self, leader):
        assert leader.active
        assert leader.replica.ready_to_decide
        assert leader.replica.group_id not in self.open
        self.open[leader.replica.group_id] = leader

    def on_resigned(self, leader):
        assert self.open.pop(leader.replica.group_id) is leader
        self.ended.append(leader)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(10))
def test_each_term_begins_and_ends_once_and_cannot_write_afterwards(seed):
    world, _ = with_topic(seed)
    rng, watched = random.Random(seed), {broker: Terms(broker.context) for broker in world.brokers().values()}
    for step in range(6):
        node = leader(world)
        if step == 5:
            node.broker.parts.forwarder.delete_topic(pb.DeleteTopicRequest(name="t"), lambda _: None)
        elif rng.random() < 0.5:
            transfer(node, rng.choice(others(world, node)).node_id)
        else:
            isolate(world, node)
        world.run(2)
        world.heal()
        world.run(1)
        for broker, terms in watched.items():
            assert set(terms.open) == {key for key, one in broker.multi.replicas.items() if one.ready_to_decide}
            for ended in terms.ended:
                assert ended.propose(EntryKind.NOOP, b"", pytest.fail).outcome == pb.NOT_APPENDED
    assert sum(one.replica.descriptor.topic == "t" for terms in watched.values() for one in terms.ended) >= 6


@pytest.mark.parametrize(("lost", "outcome"), [(0, pb.NOT_APPENDED), (1, pb.OUTCOME_UNKNOWN)])
def test_a_call_has_an_unknown_outcome_if_any_attempt_went_unanswered(lost, outcome):
    world, _ = with_topic()
    node, sent, results = leader(world), [], []
    calls = node.broker.context.calls

    def send(node_id, correlation_id):
        sent.append(node_id)
        for _ in range(2 * (len(sent) > lost)):  # a duplicate must not count for the lost answer
            calls.on_answer(correlation_id, make_error(pb.THROTTLED if len(sent) < 4 else pb.QUEUE_FULL, ""))

    node.enter(lambda: calls.call(replica_of(node).group_id, send, results.append, timeout=5, resend_seconds=(0.1,)))
    error = answer(world, results)
    assert (sent[0], len(sent), error.code, error.outcome) == (node.node_id, 4, pb.QUEUE_FULL, outcome)
