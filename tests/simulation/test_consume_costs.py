"""How a `Consume` stream shares its window among partitions, and when the window grows."""

import pytest

from quorumlog.node.queues.workers import Workers
from quorumlog.proto import client_pb2 as pb
from tests.simulation.consumers import Reader, change_queue, numbered, store, with_topic
from tests.simulation.helpers.costs import calls_of

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


class ListReader(Reader):
    """Acks each list as a whole, after `list_seconds`; never, once it has a value in `stops_at`."""

    list_seconds = 0.001
    stops_at = ()

    def _read(self):
        known = len(self.lists)
        super()._read()
        for deliveries in self.lists[known:]:
            if not any(one.message.value in self.stops_at for one in self.received):
                ids = [one.ack_id for one in deliveries]
                self.world.after(self.list_seconds, lambda ids=ids: self.send(ack=ids))

    @property
    def held(self):
        return len(self.stream._window.unsettled)


def with_backlog(count, partitions=1, **policy):
    world = with_topic(partitions)
    change_queue(world, pb.CreateQueueRequest(name="q", topic="t", policy=policy))
    for partition in range(partitions):
        store(world, *numbered(count), partition=partition)
    return world


def test_partitions_with_a_backlog_take_turns_with_large_deliveries(monkeypatch):
    world = with_backlog(200, partitions=6)
    deliveries = calls_of(monkeypatch, Workers, "deliver")
    received = Reader(world, world.nodes[1], "q", "", handler_seconds=0.0002).wait(1200)
    assert len(deliveries) < 1200 / 12
    assert {one.partition for one in received[:150]} == set(range(6))


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(
    ("policy", "first_request", "grows"),
    [
        ({}, {}, True),
        ({}, {"max_unacked": 32}, False),
        ({"max_running": 999}, {}, False),
        ({"max_priority": 1}, {}, False),
    ],
)
def test_lists_grow_while_they_are_settled_quickly(policy, first_request, grows):
    world = with_backlog(1500, **policy)
    reader = ListReader(world, world.nodes[1], "q", "", lists=True, **first_request)
    reader.wait(1500)
    assert (reader.values, max(map(len, reader.lists)) > 32) == (numbered(1500), grows)
    reader.list_seconds = 1.0
    store(world, *numbered(1500))
    world.run(2.5)
    assert 0 < reader.held <= 32


def test_the_crash_of_a_grown_stream_costs_first_deliveries_no_attempt_and_a_bad_message_still_runs_out():
    world = with_backlog(600, max_attempts=3, backoff_min_ms=1, backoff_max_ms=1)
    attempts = []
    for crash in range(4):
        reader = ListReader(world, world.nodes[1], "q", "", lists=True)
        reader.stops_at = (b"300",)
        world.run_until(lambda reader=reader: b"300" in reader.values, 10, "it is not delivered")
        attempts.append(reader.received[reader.values.index(b"300")].attempt)
        assert crash or reader.held > 100
        assert crash != 1 or {one.attempt for one in reader.received} == {1}
        reader.close()
    assert attempts == [1, 1, 2, 3]
    assert Reader(world, world.nodes[2], "q.dead", "").wait(1)[0].message.value == b"300"
