"""`consume --time-order`, and the merge behind it."""

import random

import pytest

import quorumlog
from quorumlog.cli.main import main
from quorumlog.core.consumer.time_order import TimeOrder
from quorumlog.records import Record, TopicPartition

LOOKAHEAD_RECORDS = 100
"""For each partition."""
VALUE = bytes(2000)


def merge(timestamps, rng, wanted=lambda _: True):
    """Return the merged records of these partitions, the most that were held at once, and the count of late ones."""
    logs = {
        TopicPartition("t", number): [Record("t", number, *one, None, VALUE, (), 0) for one in enumerate(times)]
        for number, times in enumerate(timestamps)
    }
    order = TimeOrder(logs, len(logs) * LOOKAHEAD_RECORDS * len(VALUE))
    merged = []
    added = most_held = 0
    while (tp := order.next_partition) is not None:
        if read := logs[tp][: rng.randint(1, 30)]:
            del logs[tp][: len(read)]
            order.add(read, filter(wanted, read))
            added += sum(map(wanted, read))
        else:
            order.end_partition()
        most_held = max(most_held, added - len(merged))
        while due := order.take(rng.randint(1, 50)):
            merged += due
    assert len(set(merged)) == len(merged) == added
    return merged, most_held, order.out_of_order


@pytest.mark.parametrize("seed", range(5))
def test_disorder_within_the_lookahead_is_sorted_while_reading(seed):
    rng = random.Random(seed)
    timestamps = [[(at + rng.randrange(40)) * pace // 7 for at in range(1500)] for pace in (1, 3, 10)] + [[], [900]]
    timestamps[0][5] = 10**9  # one record from a wrong clock holds back no other
    merged, most_held, late = merge(timestamps, rng, lambda record: record.offset % 3 != 1)
    assert merged == sorted(merged, key=lambda record: record.timestamp)
    ties = [(record.partition, record.timestamp, record.offset) for record in merged]
    assert sorted(ties, key=lambda tie: tie[:2]) == sorted(ties)
    assert late == 0
    assert most_held < 3 * 2 * LOOKAHEAD_RECORDS


@pytest.mark.parametrize(
    "times",
    [range(3000, 0, -1), [at + at % 2 * 10**6 for at in range(3000)], [*range(2999), 0]],
    ids=["backwards", "half-ahead", "one-late"],
)
def test_greater_disorder_is_counted_and_costs_no_record_and_no_memory(times):
    merged, most_held, late = merge([times, range(3000)], random.Random(1))
    assert len(merged) == 6000
    assert late > 0
    assert most_held < 2 * 3 * LOOKAHEAD_RECORDS


def test_the_command_merges_topics_and_counts_matches(fake, capfd):
    fake.create("a", 4)
    fake.create("b", 1)
    places = [("a", 0), ("a", 1), ("a", 2), ("b", 0)]
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        for number in [*range(1, 40), 0]:
            topic, partition = places[number % 4]
            producer.send(topic, str(number), partition=partition, timestamp=1_700_000_000 + number)

    def consume(*options):
        assert main(["consume", "-b", fake.bootstrap, "--time-order", *options]) == 0
        return [int(line) for line in capfd.readouterr().out.split()]

    assert consume("a", "b") == list(range(40))
    assert consume("a", "b", "--text", "2", "-n", "4") == [2, 12, 20, 21]
    assert consume("a", "-p", "2", "-p", "1", "-p", "2", "-o", "-2") == [33, 34, 37, 38]
    assert consume("a", "b", "--text", "2", "--last", "2") == [29, 32]
    assert main(["consume", "a", "-b", fake.bootstrap, "--time-order", "-g", "readers"]) == 2
