"""What the producer's core asks its shell for."""

import contextlib
import itertools
import random
from collections import deque
from collections.abc import Iterable
from typing import Any
from unittest.mock import Mock

import pytest

from quorumlog.core.producer.batch import PendingBatch
from quorumlog.core.producer.core import BUSY_LEADER_BATCHES, FAILED_BATCH_BYTES, ProducerCore, ProducerSettings
from quorumlog.core.producer.encoding import encode
from quorumlog.core.producer.flow import GROWN_BATCH_BYTES_MAX, LONE_BATCH_BYTES_MAX, WINDOW_BYTES_MIN
from quorumlog.core.producer.partition_sender import Attempt
from quorumlog.core.producer.timing import Trigger
from quorumlog.core.producer.turns import TURN_BATCHES, TURN_SECONDS, WAIT_SECONDS_MAX
from quorumlog.errors import ConnectionFailed, DeliveryFailed, Fenced, NoLeader, TimedOut, UnknownTopic, from_wire
from quorumlog.futures import SendFuture
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from tests.harness.model_log import REMEMBERED_BATCHES, ModelPartition


def make() -> ProducerCore:
    return ProducerCore(ProducerSettings(linger=0.005, delivery_timeout=60.0), 1, 0, random.Random(1))


def test_a_batch_that_waits_for_a_leader_does_not_wake_the_loop_again_and_again() -> None:
    core = make()
    core.append("t", bytes(16), 0, b"value", None, (), 0, now=100.0)
    assert list(core.poll(100.0, lambda sender: None)) == []
    first = core.next_wakeup(100.0)
    assert first is not None
    assert first <= 100.005
    assert list(core.poll(101.0, lambda sender: None)) == []
    later = core.next_wakeup(101.0)
    assert later is not None
    assert later > 150.0, "only its deadline is left to time"


def sent_batches(core: ProducerCore) -> list[list[int]]:
    """Acknowledge all that the core sends, and return the numbers in the values of each batch."""
    batches = []
    while requests := core.poll(1.0, lambda sender: "a"):
        for _, attempts in requests:
            for attempt in attempts:
                batches.append([int(value or 0) for value in attempt.batch.values])
                core.appended(attempt, 0)
            core.request_done("a")
    assert (core.buffered_bytes, core.unsettled) == (0, False)
    return batches


def test_delayed_records_between_plain_ones_close_no_batch() -> None:
    core = make()
    for number in range(100):
        trigger = Trigger(relative=True) if number % 10 == 5 else None
        core.append("t", bytes(16), 0, b"%d" % number, None, (), 0, 0.0, trigger)
    assert len(core.unsettled_batches()) == 2
    assert sent_batches(core) == [[number for number in range(100) if number % 10 != 5], list(range(5, 100, 10))]


@pytest.mark.parametrize("seed", range(10))
def test_only_a_plain_record_overtakes_and_only_a_delayed_one(seed: int) -> None:
    rng = random.Random(seed)
    core = make()
    kinds = [None, Trigger(relative=True), Trigger(), Trigger(checker="c")]
    triggers = rng.choices(kinds, [rng.random() ** 3 for _ in kinds], k=300)
    batches = []
    for number, trigger in enumerate(triggers):
        core.append("t", bytes(16), 0, b"%d" % number, bytes(rng.choice([0, 9000])), (), 0, 0.0, trigger)
        if rng.random() < 0.02:
            batches += sent_batches(core)
    batches += sent_batches(core)
    assert all(len({triggers[number] for number in batch}) == 1 for batch in batches)
    order = [number for batch in batches for number in batch]
    assert sorted(order) == list(range(300))
    for first, second in itertools.combinations(order, 2):
        assert first < second or (triggers[first] is None and triggers[second] is not None)


class Interrupted(list[Any]):
    """A column in which Ctrl-C comes whenever something was put."""

    def append(self, item: Any, /) -> None:
        super().append(item)
        raise KeyboardInterrupt

    def extend(self, items: Iterable[Any], /) -> None:
        super().extend(items)
        raise KeyboardInterrupt


@pytest.mark.parametrize("column", ["values", "timestamps_ms", "keys"])
def test_records_whose_sending_is_interrupted_leave_nothing_behind(column: str) -> None:
    core = make()
    first = core.append("t", bytes(16), 0, b"1", b"1", (), 1, now=0.0)
    assert first is not None
    batch = first._batch
    whole = getattr(batch, column)
    setattr(batch, column, Interrupted(whole))
    with pytest.raises(KeyboardInterrupt):
        core.append("t", bytes(16), 0, b"2", b"2", (("trace", b"2"),), 2, now=0.0)
    with pytest.raises(KeyboardInterrupt):
        core.extend("t", bytes(16), 0, [b"3", b"4"], [b"3", b"4"], [3, 4], 40, now=0.0)
    setattr(batch, column, list(getattr(batch, column)))
    core.append("t", bytes(16), 0, b"5", b"5", (), 5, now=0.0)
    ((_, (attempt,)),) = core.poll(1.0, lambda sender: "a")
    assert (attempt.batch.values, attempt.batch.keys) == ([b"1", b"5"], [b"1", b"5"])
    assert (attempt.batch.timestamps_ms, attempt.batch.headers or None) == ([1, 5], None)
    core.appended(attempt, 0)
    assert core.buffered_bytes == 0


def test_a_batch_whose_first_record_is_interrupted_is_not_there(monkeypatch: pytest.MonkeyPatch) -> None:
    core = make()
    monkeypatch.setattr(PendingBatch, "add", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        core.append("t", bytes(16), 0, b"value", None, (), 0, now=0.0)
    assert core.unsettled_batches() == []


class InterruptedQueue(deque[Any]):
    """One in which Ctrl-C comes whenever something was put."""

    def extend(self, items: Iterable[Any], /) -> None:
        super().extend(items)
        raise KeyboardInterrupt


def test_a_full_batch_behind_which_the_next_record_was_interrupted_is_sent_once() -> None:
    core = make()
    half = bytes(core.settings.batch_size // 2 + 1)
    core.append("t", bytes(16), 0, half, None, (), 0, now=0.0)
    (sender,) = core._busy
    sender.queue = InterruptedQueue()
    with pytest.raises(KeyboardInterrupt):
        core.append("t", bytes(16), 0, half, None, (), 0, now=0.0)
    sender.queue = deque(sender.queue)
    core.append("t", bytes(16), 0, b"later", None, (), 0, now=0.0)
    ((_, attempts),) = core.poll(1.0, lambda sender: "a")
    assert [attempt.batch.values for attempt in attempts] == [[half], [b"later"]]


def test_a_record_that_was_never_sent_is_given_up_with_what_was_heard_of_its_leader() -> None:
    core = make()
    future = core.append("t", bytes(16), 0, b"value", None, (), 0, now=100.0)
    assert future is not None
    core.unreachable("other", TimedOut("127.0.0.1:7072 did not answer in time"), 110.0)
    core.unreachable("t", NoLeader("nobody leads t[0]"), 120.0)
    core.expire(160.0)
    with pytest.raises(DeliveryFailed, match=r"delivery_timeout: it was never sent; last error: nobody leads t\[0\]"):
        future.result(0)


def test_a_record_is_not_given_up_together_with_those_that_have_waited_for_longer() -> None:
    core = make()
    early, soon_after, late = (core.append("t", bytes(16), 0, b"v", None, (), 0, now=now) for now in (0.0, 0.3, 59.9))
    assert early is not None
    assert soon_after is not None
    assert late is not None
    core.expire(60.0)
    assert (soon_after.done(), late.done()) == (False, False)
    core.expire(60.3)
    assert (early.done(), soon_after.done(), late.done()) == (True, True, False)


def test_records_that_wait_for_answers_fill_batches_and_arrive_in_time() -> None:
    core = ProducerCore(ProducerSettings(delivery_timeout=1.0), 1, 0, random.Random(1))
    futures = []
    answers: deque[tuple[float, list[Attempt]]] = deque()
    for millisecond in range(5000):
        now = millisecond / 1000
        futures.append(core.append("t", bytes(16), 0, b"value", None, (), 0, now))
        while answers and answers[0][0] <= now:
            for attempt in answers.popleft()[1]:
                core.appended(attempt, 0)
            core.request_done("a")
        core.expire(now)
        answers.extend((now + 0.4, attempts) for _, attempts in core.poll(now, lambda sender: "a"))
    assert core.take_failed() == []
    assert all(future is not None and future.done() for future in futures[:-1000])


def test_what_others_took_from_a_flush_that_was_broken_off_is_told_to_the_next_once() -> None:
    core = make()
    core.append("t", bytes(16), 0, b"value", None, (), 0, now=100.0)
    with contextlib.suppress(TimedOut), core.flush(), core.flush():
        core.expire(200.0)
        assert len(core.take_failed()) == 1
        raise TimedOut("neither flush has told anybody")
    with core.flush() as failed:
        assert failed == []
    assert len(failed) == 1
    assert core.take_failed() == []


def test_failures_that_nobody_asks_for_are_counted_and_not_piled_up(monkeypatch: pytest.MonkeyPatch) -> None:
    core = make()
    monkeypatch.setattr("quorumlog.core.producer.core.FAILED_BYTES", 8 * FAILED_BATCH_BYTES)
    for number in range(100):
        core.append("t", bytes(16), number % 2, b"value", None, (), 0, now=100.0)
        core.expire(200.0)
    failed = core.take_failed()
    assert sum(batch.count for batch in failed) == 100
    assert len(failed) < 10


class Log:
    """A partition's leader, and the core that sends to it; only the topic of `topic_id` exists."""

    def __init__(self, core: ProducerCore, topic_id: bytes) -> None:
        self.core = core
        self.partition = ModelPartition("t", topic_id, 0, leader="a")

    def send(self, topic_id: bytes, value: bytes, now: float = 0.0) -> SendFuture:
        future = self.core.append("t", topic_id, 0, value, None, (), 0, now)
        assert future is not None
        self.deliver(now)
        return future

    def deliver(self, now: float) -> None:
        for _, attempts in self.core.poll(now, lambda sender: "a"):
            for attempt in attempts:
                self.answer(attempt, now)
            self.core.request_done("a")

    def answer(self, attempt: Attempt, now: float) -> None:
        sender = attempt.sender
        error: pb.Error | None
        if sender.topic_id != self.partition.topic_id:
            error = make_error(pb.UNKNOWN_TOPIC, "no such topic")
        else:
            sent = encode(attempt.batch, sender.producer_id, 0)
            error, base_offset, duplicate = self.partition.produce(sent, attempt.number)
        if error is None:
            self.core.appended(attempt, base_offset, duplicate=duplicate)
        else:
            self.core.refused(attempt, from_wire(error), now)


def test_a_topic_that_comes_to_light_again_goes_on_with_its_sequences() -> None:
    log = Log(make(), b"n" * 16)
    for number in range(8):
        log.send(b"n" * 16, b"%d" % number)
    stray = log.send(b"o" * 16, b"for the topic that had the name before")
    assert isinstance(stray.exception(0), DeliveryFailed)
    assert log.send(b"n" * 16, b"after it").result(0).offset == 8
    assert log.partition.values()[-1] == b"after it"


def test_the_sequences_of_another_producer_with_the_same_id_are_no_acknowledgement() -> None:
    first, copied = Log(make(), b"n" * 16), Log(make(), b"n" * 16)
    copied.partition = first.partition
    for number in range(2 * REMEMBERED_BATCHES):
        first.send(b"n" * 16, b"%d" % number)
    late = copied.send(b"n" * 16, b"lost")  # its sequence was forgotten as one of the last five, or not
    with pytest.raises(DeliveryFailed, match="another process uses the same producer id"):
        late.result(0)
    with pytest.raises(Fenced):
        copied.send(b"n" * 16, b"not taken any more")


def test_after_a_topic_was_given_up_its_records_are_sent_again_under_the_next_epoch() -> None:
    log = Log(make(), b"n" * 16)
    log.send(b"n" * 16, b"1").result(0)
    lost = log.core.append("t", b"n" * 16, 0, b"2", None, (), 0, 0.0)
    assert lost is not None
    assert log.core.poll(0.0, lambda sender: "a"), "sent, and lost on the way"
    log.core.request_done("a")
    log.core.fail_topic("t", UnknownTopic("a node that is behind knows no topic t", hint=""))
    assert lost.done()
    assert log.send(b"n" * 16, b"3").result(0).offset == 1


def test_a_record_behind_a_back_off_is_looked_at_when_that_is_over() -> None:
    core = make()
    first = core.append("t", bytes(16), 0, b"a", None, (), 0, now=0.0)
    ((_, (attempt,)),) = core.poll(0.0, lambda sender: "a")
    core.request_done("a")
    core.lost(attempt, ConnectionFailed("down", hint="", address="a", stage="tcp"), 59.9)
    sender = attempt.sender
    sender.retry_at = 61.0
    second = core.append("t", bytes(16), 0, b"b", None, (), 0, now=59.95)
    core.expire(60.0)
    assert first is not None
    assert second is not None
    assert (first.done(), second.done()) == (True, False)
    assert core.next_wakeup(60.0) == 61.0


def with_batches(partitions: int, batches: int, settings: ProducerSettings) -> ProducerCore:
    """Each partition has so many batches to send, and each batch fills the narrowest window."""
    core = ProducerCore(settings, 1, 0, random.Random(1))
    for partition in range(partitions):
        for _ in range(batches):
            core.append("t", bytes(16), partition, bytes(WINDOW_BYTES_MIN), None, (), 0, now=0.0)
    return core


def sent(core: ProducerCore, now: float, address: str = "a") -> list[Attempt]:
    return [attempt for _, attempts in core.poll(now, lambda sender: address) for attempt in attempts]


def test_partitions_take_turns_on_a_link_that_has_room_for_one_batch() -> None:
    core = with_batches(3, 2, ProducerSettings())
    core.flow.narrow("a")
    turns = []
    for now in range(1, 7):
        (attempt,) = sent(core, now)
        assert sent(core, now) == []
        core.appended(attempt, now)
        turns.append(attempt.sender.partition)
    assert turns == [0, 1, 2, 0, 1, 2]


def test_quick_answers_double_what_is_in_flight_until_the_link_is_like_any_other() -> None:
    core = with_batches(30, 1, ProducerSettings(buffer_memory=31 * WINDOW_BYTES_MIN))
    core.flow.narrow("a")
    counts = []
    while attempts := sent(core, 1.0):
        counts.append(len(attempts))
        for attempt in attempts:
            core.appended(attempt, 0)
            core.flow.widen("a", attempt.batch.size_bytes)
    assert counts == [1, 2, 4, 8, 15]
    assert not core.flow._windows


def test_a_slow_link_to_one_node_holds_back_nothing_for_another() -> None:
    core = with_batches(3, 2, ProducerSettings())
    core.flow.narrow("a")
    assert len(sent(core, 1.0, "b")) == 6


def with_backlog(partitions=1, topic_limit=None):
    core = make()
    core.limit_topic("t", topic_limit)
    for number in range(2000):
        core.append("t", bytes(16), number % partitions, number.to_bytes(16384 - 16), None, (), 0, now=0.0)
    return core


@pytest.mark.parametrize(
    ("partitions", "topic_limit", "expected"),
    [(1, None, LONE_BATCH_BYTES_MAX), (2, None, GROWN_BATCH_BYTES_MAX), (1, 81920, 81920)],
)
def test_batches_grow_with_the_backlog_as_far_as_the_topic_allows(partitions, topic_limit, expected):
    sizes = [batch.size_bytes for batch in with_backlog(partitions, topic_limit).unsettled_batches()]
    assert (sizes[0], max(sizes)) == (65536, expected)


@pytest.mark.parametrize(("answered", "expected"), [(0, 65536), (65536, 4 * 65536), (1 << 20, LONE_BATCH_BYTES_MAX)])
def test_grown_batches_are_sent_in_order_and_no_larger_than_the_link_has_shown_to_carry(answered, expected):
    core, sizes, numbers = with_backlog(), [], []
    core.flow.widen("a", answered)
    while attempts := sent(core, 1.0):
        for attempt in attempts:
            assert attempt.batch.base_sequence == len(numbers)
            sizes.append(attempt.batch.size_bytes)
            numbers += map(int.from_bytes, attempt.batch.values)
            core.appended(attempt, attempt.batch.base_sequence)
    assert (max(sizes), numbers, core.buffered_bytes) == (expected, list(range(2000)), 0)
    core.flow.narrow("a")
    assert core.flow.send_limit(65536) == 65536


def test_a_link_that_turns_slow_gets_small_batches_also_after_large_chunks_until_it_recovers():
    core, values, sizes = make(), [bytes(16384 - 16)] * 32, []
    for _ in range(4):
        core.extend("t", bytes(16), 0, values, None, [0] * 32, 32 * 16384, now=0.0)
    core.flow.narrow("a")
    while attempts := sent(core, 1.0):
        for attempt in attempts:
            sizes.append(attempt.batch.size_bytes)
            core.appended(attempt, attempt.batch.base_sequence)
            core.flow.widen("a", attempt.batch.size_bytes)
    assert (sizes[0], sizes[-1], core.buffered_bytes) == (65536, 32 * 16384, 0)


def test_at_a_busy_leader_a_partition_waits_only_for_its_own_answer():
    core = with_batches(BUSY_LEADER_BATCHES + 5, 1, ProducerSettings())
    first, *_ = sent(core, 0.0)
    for partition in (0, 1, 99):
        core.append("t", bytes(16), partition, b"v", None, (), 0, now=0.0)
    assert [attempt.sender.partition for attempt in sent(core, 1.0)] == [99]
    core.appended(first, 0)
    assert [attempt.sender.partition for attempt in sent(core, 1.0)] == [0]


def scattered(partitions, value_bytes, **settings):
    core = ProducerCore(ProducerSettings(**settings), 1, 0, random.Random(1))
    for partition in range(partitions):
        core.append("t", bytes(16), partition, bytes(value_bytes), None, (), 0, now=0.0)
    return core


def test_a_backlog_over_many_partitions_goes_out_in_turns_and_stuck_ones_lose_theirs():
    core = scattered(1000, 10_000)
    first = sent(core, 0.01)
    assert [attempt.sender.partition for attempt in first] == list(range(TURN_BATCHES))
    core.append("t", bytes(16), 0, b"later", None, (), 0, now=0.01)
    core.append("t", bytes(16), 999, bytes(30_000), None, (), 0, now=0.01)
    core.append("quiet", b"q" * 16, 7, b"lone", None, (), 0, now=0.01)
    assert [attempt.sender.partition for attempt in sent(core, 0.02)] == [999, 7]
    for attempt in first[:3]:
        core.appended(attempt, 0)
    assert [attempt.sender.partition for attempt in sent(core, 0.02)] == [TURN_BATCHES + one for one in range(3)]
    now, counts = 0.02, []
    while (now := core.next_wakeup(now)) < 2 * WAIT_SECONDS_MAX:  # nothing is answered any more
        counts.append(len(sent(core, now := now + 1e-6)))
        assert now < WAIT_SECONDS_MAX + 2 * TURN_SECONDS
    assert (counts[:2], sum(counts)) == ([TURN_BATCHES] * 2, 1001 - TURN_BATCHES - 4)


def test_a_light_stream_takes_no_turn_from_another_topic():
    core = scattered(300, 100)
    assert len(sent(core, 0.01)) == 300
    for partition in range(100):
        core.append("burst", b"b" * 16, partition, bytes(10_000), None, (), 0, now=0.02)
    assert [attempt.sender.topic for attempt in sent(core, 0.03)] == ["burst"] * TURN_BATCHES


@pytest.mark.parametrize(
    ("value_bytes", "settings", "flushes"),
    [(100, {}, 0), (10_000, {}, 1), (10_000, {"buffer_memory": 16 << 20}, 0), (10_000, {"delivery_timeout": 0.05}, 0)],
)
def test_no_batch_waits_for_its_turn_under_a_light_load_a_flush_or_a_near_limit(value_bytes, settings, flushes):
    core = scattered(1000, value_bytes, **settings)
    with core.flush() if flushes else contextlib.nullcontext():
        assert len(sent(core, 0.01)) == 1000
