"""What the description of a queue says about its keys, and about the work that they allow."""

from functools import partial

from quorumlog.core.queues.key_counts import KeyCounts, merge_keys
from quorumlog.node.queues.requests import key_stats
from quorumlog.node.queues.requests.stats import describe, stats_of
from tests.node.queues.rig import Attached


def ask(queue, count=2):
    replies = []
    describe(queue.dispatcher, 0, partial(key_stats.add_keys, queue.dispatcher, count, replies.append))
    queue.run()
    return replies


def test_it_lists_the_busiest_and_the_paused_keys_under_any_leader():
    queue = Attached(fair_by_key=True)
    queue.send(b"refused", key=b"paused")
    queue.receive()
    queue.settle(b"refused", "POSTPONE", delay_ms=60_000, pause="PAUSE_KEY")
    for key, count in (b"x" * 300, 9), (None, 8), (b"small", 1):
        queue.send(*[b"job"] * count, key=key)
    queue.fail_over()
    queue.run(10)
    (stats,) = ask(queue)
    assert (stats.paused_keys, stats.is_listing) == (1, False)
    assert merge_keys([stats], is_fair=True) == (
        KeyCounts(key=b"x" * 200, waiting=9, running=0, paused_for=0),
        KeyCounts(key=None, waiting=8, running=0, paused_for=0),
        KeyCounts(key=b"paused", waiting=0, running=0, paused_for=50),
    )
    queue.stream(worker_id=1, credit=3)
    (stats,) = ask(queue, 3)
    assert [(one.waiting, one.running) for one in merge_keys([stats] * 2, is_fair=True)] == [
        (16, 2),
        (14, 2),
        (0, 2),
        (0, 0),
    ]


def test_it_answers_although_the_log_cannot_be_read():
    queue = Attached(fair_by_key=True)
    queue.send(b"job", key=b"a")
    queue.log.reads_max = 0
    replies = ask(queue)
    queue.run(key_stats.READ_SECONDS)
    assert [(one.ready, list(one.keys), one.is_listing) for one in replies] == [(1, [], True)]


def test_demand_counts_only_what_limits_and_pauses_let_start():
    queue = Attached(fair_by_key=True, max_running_per_key=2)

    def limits():
        stats = stats_of(queue.dispatcher)
        return stats.demand, stats.limited_by

    for key in b"a", b"b":
        queue.send(*[key + b"%d" % number for number in range(50)], key=key)
    assert limits() == (4, "")
    while queue.receive():
        pass
    assert limits() == (4, "max_running_per_key")
    queue.settle(b"a0", "ACK")
    queue.settle(b"b0", "POSTPONE", delay_ms=60_000, pause="PAUSE_QUEUE")
    assert limits() == (2, "paused")
    assert stats_of(queue.dispatcher).paused_ms == 60_000
