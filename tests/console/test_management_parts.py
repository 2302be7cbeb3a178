"""The pure parts of the management API, and of the rates behind it."""

import asyncio
from types import SimpleNamespace

import pytest

from quorumlog.aio.activity import admin
from quorumlog.aio.activity.merging import merge_queues
from quorumlog.console.figures.queue_rates import QueueRates
from quorumlog.console.rabbitmq.call import Fields
from quorumlog.console.rabbitmq.health import _alarms
from quorumlog.console.rabbitmq.listing import arrange
from quorumlog.proto import activity_pb2 as ap

pytestmark = pytest.mark.processes


def answer(node_id, *led, index=1):
    queue = {"definition": {"name": "q", "queue_id": 1}, "partitions": 1, "led": led}
    return ap.ActivityResponse(node_id=node_id, metadata_index=index, queues=[queue])


def test_a_deposed_leader_and_old_metadata_do_not_count():
    old, new = (answer(n, {"stats": {"leader_epoch": n, "ready": 10 * n}}) for n in (1, 2))
    for answers in ([old, new], [new, old]):
        assert [(one.ready, one.nodes) for one in merge_queues(answers)] == [(20, (2,))]
    assert not merge_queues([answer(3)])[0].complete
    assert merge_queues([old, ap.ActivityResponse(metadata_index=2)]) == []


@pytest.mark.parametrize("heard_later", [[1], [1, 2]])
def test_a_listing_waits_for_a_slow_node_but_not_for_one_that_hangs(monkeypatch, heard_later):
    monkeypatch.setattr(admin, "RECHECK_SECONDS", 0.001)
    asked, late = [], asyncio.Event()

    async def ask(node_id, *_, **__):
        asked.append(node_id)
        if asked.count(1) == 3:
            late.set()
        if node_id == 2:
            await asyncio.wait_for(late.wait(), 60)
        return ap.ActivityResponse(node_id=node_id, live_nodes=heard_later if asked.count(1) > 1 else [1, 2])

    cluster = SimpleNamespace(ask=ask, cache=SimpleNamespace(nodes={n: SimpleNamespace(address=n) for n in (1, 2)}))
    assert [one.node_id for one in asyncio.run(admin.ask_activity(cluster, ap.ActivityRequest(), 60))] == heard_later


def test_rates_survive_a_change_of_leader_and_their_history_is_bounded():
    rates = QueueRates(None, 0)

    def sample(at, *led):
        rates.record(queues := merge_queues([answer(1, *led)]), at, at * 1000)
        return queues[0]

    assert rates.of(sample(0, {})) is None
    for at in range(1, 1001):
        queue = sample(at, {"published": 10 * at, "delivered": 4 * at, "stats": {"ready": 6 * at}})
        assert (rates.of(queue), rates.growth(queue)) == ((10, 4, 0), [6, 0])
    assert [one["published_per_second"] for one in rates.points(queue)] == [None] + [10] * 60
    assert rates.of(sample(1005)) is None
    assert rates.of(sample(1010, {"published": 10_100, "delivered": 1})) == (10, 0, 0)
    assert rates.idle_since_ms(sample(1020, {"published": 10_100, "delivered": 1})) == 1_010_000


def test_sorting_paging_and_columns():
    rows = [{"name": "Ab", "s": {"n": 9, "m": 0}}, {"name": "ab"}, {"name": "cab", "s": {"n": 10}}, {"name": "x"}]
    query = {
        "sort": "s.n",
        "sort_reverse": "true",
        "columns": "s.n,name.x",
        "page": "1",
        "page_size": "2",
        "name": "aB",
    }
    page = arrange(rows, Fields(query))
    assert page["items"] == [{"s": {"n": 10}}, {"s": {"n": 9}}]
    assert (page["page_count"], page["filtered_count"], page["total_count"]) == (2, 3, 4)
    assert arrange([{"name": "a" * 250 + "!"}], Fields(query | {"name": "(a+)+$", "use_regex": "true"}))["items"] == []


@pytest.mark.parametrize(
    ("reported", "status"),
    [
        ({"live_nodes": [1]}, 200),
        ({"live_nodes": [1, 2]}, 503),
        ({"resources": {"disk_full": True}}, 503),
        ({"resources": {"memory_short": True}}, 503),
    ],
)
def test_an_alarm_or_a_running_node_that_does_not_answer_fails_the_alarm_check(reported, status):
    assert _alarms([ap.ActivityResponse(node_id=1, **reported)]).status_code == status
