"""Long backlogs behind a key, and `coalesce`."""

import random

import pytest

from quorumlog.chaos.sim.checks.work_queues import broken_by_dispatcher, broken_by_state
from quorumlog.node.config.fields import MESSAGE_SIZE_BYTES_MAX
from quorumlog.node.queues import capacity, chooser, dispatcher, table
from quorumlog.node.queues.replicated import packing
from quorumlog.node.queues.replicated.message import Status
from quorumlog.node.queues.replicated.state import PartitionQueues
from quorumlog.node.queues.requests import calls
from quorumlog.node.queues.requests.stats import stats_of
from quorumlog.node.queues.unsettled import Unsettled, is_pending
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from tests.node.queues.rig import Attached

KINDS = ({}, {"coalesce": True}, {"ttl_ms": 6000}, {"max_length": 15, "drop_head": True}, {"follows_retention": True})


def peek(queue, page=7):
    offsets = []
    while True:
        request = pb.PeekQueueRequest(max_messages=page, offset=offsets[-1] + 1 if offsets else 0)
        if not (records := queue.call(calls.peek, request).deliveries.records):
            return offsets
        offsets += [record.offset for record in records]


def check_invariants(queue):
    assert [*broken_by_dispatcher(queue.dispatcher), *broken_by_state(queue.log.state)] == []


class History:
    """A queue beside a plain model of it: the keys of its unsettled messages by offset."""

    def __init__(self, rng, kind):
        self.rng, self.queue = rng, Attached(ordered_by_key=True, max_attempts=0, **kind)
        self.log, self.policy = self.queue.log, self.queue.definition.policy
        self.unsettled, self.running, self.covered = {}, {}, set()

    def forget(self, offsets):
        for offset in set(offsets) - self.running.keys():
            self.unsettled.pop(offset, None)

    def send(self):
        for key in self.rng.choices((b"a", b"", b"c", None), (8, 4, 1, 1), k=self.rng.randrange(12)):
            self.unsettled[self.log.end] = key
            self.queue.send(b"%d" % self.log.end, key=key)

    def receive(self):
        count, before = self.rng.choice((1, 50)), self.unsettled.items()
        for offset in (got := list(map(int, self.queue.receive(count, lease_ms=10**8)))):
            key, self.running[offset] = self.unsettled[offset], self.log.end
            assert key is None or {one for one, other in before if other == key and one < offset} <= self.covered
        if not got:
            busy = {self.unsettled[offset] for offset in self.running}
            assert {key for offset, key in before if offset not in self.covered} <= busy, "a free key is held up"

    def settle(self, actions=("ACK", "ACK", "NACK", "REJECT")):
        if not self.running:
            return
        offset, action = self.rng.choice(list(self.running)), self.rng.choice(actions)
        end, key = self.running.pop(offset), self.unsettled[offset]
        action = action if offset in self.log._records else "ACK"
        assert not self.queue.settle(b"%d" % offset, action, delay_ms=0).refused
        if action == "ACK":
            del self.unsettled[offset]
        if action == "ACK" and key is not None and self.policy.coalesce:
            self.covered |= {one for one, other in self.unsettled.items() if other == key and one < end}

    def lose_updates(self):
        """The leader packs messages, and fails after committing only some of that."""
        self.log.held = []
        self.send()
        poll = calls.receive(self.queue.dispatcher, pb.ReceiveRequest(max_messages=50), lambda _: None)
        for _ in range(self.rng.randrange(4)):
            self.queue.run(0.4)
            if self.log.held:
                update, done = self.log.held.pop()
                self.log.state.apply(update)
                done()
        self.queue.dispatcher.workers.detach(poll)
        self.queue.fail_over()

    def purge(self):
        self.queue.call(calls.purge)
        self.forget(self.unsettled)

    def compact(self):
        log = self.log
        if self.policy.follows_retention:
            log.start = min(log.start + self.rng.randrange(6), log.end)
            self.forget(gone := [one for one in log._records if one < log.start or self.rng.random() < 0.2])
        else:
            kept = Unsettled(log.state, self.policy)
            gone = [
                one for one, (row, _) in log._records.items() if not kept.holds(row) or kept.next_candidate(one) > one
            ]
        log.remove(gone)
        log.passes, log.compacted_end = log.passes + 1, log.end

    def check(self):
        self.queue.send()
        self.queue.run(1.01)
        check_invariants(self.queue)
        self.forget(int(value) for value, _ in self.queue.dead)
        found, stats = peek(self.queue), stats_of(self.queue.dispatcher)
        self.forget(self.covered.difference(found))
        assert found == [offset for offset in self.unsettled if offset in self.log._records]
        waiting = self.unsettled.keys() - self.running.keys()
        assert (stats.ready, stats.leased) == (len(waiting), len(self.running))
        assert self.queue.dispatcher.table.size_bytes == sum(len(str(offset)) for offset in waiting)
        state = self.log.state
        packed = {one for one in waiting - state.open.keys() if one < state.cursors().get(0, state.scanned)}
        assert set(filter(state.is_packed, range(self.log.end))) == packed
        if table.REWRITTEN_MAX > 1:  # a new leader counts a dead letter again if its row was postponed
            assert sum(stats.totals.values()) - stats.totals["retried"] == self.log.end - len(self.unsettled)
        assert len(waiting) <= (self.policy.max_length or self.log.end)
        for offset in waiting if self.policy.ttl_ms else ():
            assert self.queue.clock.wall_ms() <= self.log.read(offset)[1] + self.policy.ttl_ms


@pytest.mark.slow
@pytest.mark.sweep(quick=4)
@pytest.mark.parametrize("seed", range(40))
def test_a_key_holds_up_only_itself_and_every_message_is_accounted_for(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(packing, "PACKED_MAX", rng.choice((1, 3, 64)))
    monkeypatch.setattr(table, "REPACKED_MAX", rng.choice((2, 100)))
    monkeypatch.setattr(table, "REWRITTEN_MAX", rng.choice((1, 100)))
    monkeypatch.setattr(dispatcher, "WINDOW_MAX", rng.choice((2, 100)))
    run = History(rng, KINDS[seed % len(KINDS)] | rng.choice(KINDS[:4]))
    steps = {run.send: 8, run.receive: 10, run.settle: 10, run.lose_updates: 2, run.compact: 2, run.purge: 0.5}
    for step in rng.choices(list(steps), steps.values(), k=40):
        step()
        run.check()


class Stream:
    """A worker of a queue whose commits wait for `commit`. It checks the order of each key."""

    def __init__(self, keys, credit, **policy):
        self.queue = Attached(ordered_by_key=True, max_attempts=0, **policy)
        self.credit = credit
        self.unacked = dict(enumerate(keys))
        for key in keys:
            self.queue.log.append(pb.Record(value=b"", key=key), self.queue.clock.wall_ms())
        self.attach()

    def attach(self):
        self.worker, self.held = self.queue.stream(1, self.credit)
        self.queue.log.held = []

    def ack(self, count):
        offsets = [record.offset for record in self.held[:count]]
        del self.held[:count]
        request = pb.WorkRequest(acks=offsets, credit=len(offsets), sequence=1, linger=True)
        self.queue.dispatcher.workers.on_request(self.worker, request)
        self.queue.run()

    def commit(self):
        log = self.queue.log
        if log.held:
            update, done = log.held.pop(0)
            log.state.apply(update)
            passed = log.state.cursors().get(0, log.state.scanned)
            for offset in [one for one in self.unacked if one < passed and one not in log.state.open]:
                if not log.state.is_packed(offset):
                    del self.unacked[offset]
            done()
            self.queue.run()

    def fail_over(self):
        self.queue.fail_over()
        self.attach()

    def check(self):
        """Only the first message of a key runs, by the committed state. Without a commit to wait for, all do."""
        check_invariants(self.queue)
        first_of_key = {key: offset for offset, key in reversed(self.unacked.items())}
        assert {record.offset for record in self.held} <= set(first_of_key.values())
        if not self.queue.log.held:
            self.queue.run(chooser.SEARCH_PAUSE_SECONDS)
        if not self.queue.log.held:
            assert len(self.held) == min(self.credit, len(first_of_key)), "a free key is held up"


@pytest.mark.slow
@pytest.mark.sweep(quick=8)
@pytest.mark.parametrize("seed", range(30))
def test_waiting_for_the_commit_of_acks_keeps_the_order_and_holds_up_no_free_key(seed, monkeypatch):
    rng = random.Random(seed)
    pause_threshold = rng.choice((1, 3))
    monkeypatch.setattr(chooser, "RELEASING_KEYS_MIN", pause_threshold)
    monkeypatch.setattr(chooser, "BUSY_HEADS_MIN", pause_threshold)
    monkeypatch.setattr(chooser, "IDLE_CREDIT_SHARE_MAX", rng.choice((0, 1)))
    names = [b"%d" % number for number in range(8)]
    stretches = [rng.sample(names, rng.randint(1, 8)) * rng.randint(1, 6) for _ in range(6)]
    stream = Stream([key for stretch in stretches for key in stretch], credit=rng.randint(1, 8))
    steps = {lambda: stream.ack(rng.randint(1, 8)): 10, stream.commit: 10, stream.fail_over: 1}
    for step in rng.choices(list(steps), steps.values(), k=150):
        step()
        stream.check()


@pytest.mark.parametrize("keys", [100, 150])
def test_keys_that_only_wait_for_a_commit_do_not_move_the_backlog_into_the_table(keys):
    stream = Stream([b"%d" % number for number in range(keys)] * 8, credit=100)
    while stream.held:
        stream.ack(100)
        assert stream.queue.dispatcher.table.counts[Status.BLOCKED] < 300
        while stream.queue.log.held:
            stream.commit()
    assert not stream.unacked


@pytest.mark.slow
@pytest.mark.parametrize(("idle_credit", "pauses"), [(5, True), (50, False)])
def test_only_a_little_idle_credit_waits_and_only_while_keys_are_being_freed(idle_credit, pauses):
    stream = Stream([b"%d" % number for number in range(100)] * 8 + [b"free"], credit=100)
    queue = stream.queue
    stream.ack(100)
    queue.dispatcher.workers.on_request(stream.worker, pb.WorkRequest(credit=idle_credit))
    queue.run()
    while queue.log.held:
        stream.commit()
    assert len(stream.held) == (100 if pauses else 101)
    queue.run(chooser.SEARCH_PAUSE_SECONDS)
    while queue.log.held:
        stream.commit()
    assert stream.held[-1].key == b"free"


def test_a_queue_keeps_its_length_while_some_keys_always_wait_for_a_commit():
    names = [b"%d" % number for number in range(200)]
    stream = Stream(names * 5, credit=200, max_length=1000, drop_head=True)
    queue = stream.queue
    stream.ack(100)
    for _ in range(6):
        stream.ack(100)  # while the acks of the other half are being committed
        for name in names:
            queue.log.append(pb.Record(value=b"", key=name), queue.clock.wall_ms())
        stream.commit()
        check_invariants(queue)
        assert queue.dispatcher.table.length <= 1000


def test_receive_finds_a_free_key_behind_those_that_wait_for_a_commit():
    stream = Stream([b"%d" % number for number in range(100)] * 2 + [b"free"], credit=100)
    queue = stream.queue
    queue.dispatcher.workers.on_request(stream.worker, pb.WorkRequest(acks=range(100)))
    replies = []
    calls.receive(queue.dispatcher, pb.ReceiveRequest(max_messages=1), replies.append)
    queue.run()
    while queue.log.held:
        stream.commit()
    assert [record.key for record in replies[0].deliveries.records] == [b"free"]


def behind_a_key(count, **policy):
    queue = Attached(ordered_by_key=True, **policy)
    queue.send(*(b"%d" % number for number in range(count)), key=b"busy")
    queue.send(b"other", key=b"other")
    return queue


@pytest.mark.slow
def test_a_long_backlog_takes_few_bytes_rows_and_commits(monkeypatch):
    monkeypatch.setattr(capacity, "OPEN_MAX", 300)
    queue, updates = behind_a_key(12_000, ttl_ms=10_000), []
    commit, queue.log.commit = queue.log.commit, lambda *update: (updates.append(update), commit(*update))
    assert queue.receive() + queue.receive() == [b"0", b"other"]
    assert (stored := queue.log.state.stored()).ByteSize() < 6 * 12_000
    assert is_pending(
        pb.Record(), 11_999, [queue.definition], PartitionQueues(internal_pb2.QueuesSnapshot(queues=[stored]))
    )
    queue.run(11)
    assert (len(queue.dead), len(updates) < 50) == (11_999, True)


def test_the_state_stays_small_enough_for_a_backup(monkeypatch):
    share = capacity.BLOCKED_MAX / 3000
    monkeypatch.setattr(capacity, "BLOCKED_MAX", 3000)
    queue = Attached(ordered_by_key=True)
    queue.send(b"first", *[b"x" * 200] * 7000, key=b"busy")
    assert queue.receive() + queue.receive() == [b"first"]
    queue.run(2)
    assert share * queue.log.state.stored().ByteSize() < MESSAGE_SIZE_BYTES_MAX
    assert stats_of(queue.dispatcher).problem
    queue.settle(b"first", "ACK")
    assert len(queue.receive()) == 1


def test_a_redriven_message_changes_neither_the_order_nor_the_number_of_the_others():
    queue, got = behind_a_key(5), []
    queue.receive()
    for value in (b"0", b"other"):
        queue.settle(value, "REJECT")
    queue.log.restored_end = 5  # so that any leader epoch is accepted
    queue.call(
        calls.settle, [pb.Settlement(action="REOPEN", lease={"offset": one, "leader_epoch": 1}) for one in (0, 4)]
    )
    queue.send(b"6", b"7", key=b"busy")
    queue.receive()
    queue.run(2)
    queue.fail_over()
    while values := queue.receive():
        got += values
        queue.settle(*values, "ACK")
    assert got == b"0 1 2 3 4 6 7".split()


@pytest.mark.parametrize("lease_ms", [0, 60_000])
@pytest.mark.parametrize("fair_by_key", [False, True])
def test_a_running_job_keeps_its_key_from_a_redriven_one_under_a_new_leader(fair_by_key, lease_ms):
    queue = Attached(ordered_by_key=True, fair_by_key=fair_by_key)
    queue.send(b"dead", b"running", b"later", key=b"a")
    queue.receive()
    queue.settle(b"dead", "REJECT")
    assert queue.receive(lease_ms=lease_ms) == [b"running"]
    queue.log.restored_end = 3  # so that any leader epoch is accepted
    queue.call(calls.settle, [pb.Settlement(action="REOPEN", lease={"offset": 0, "leader_epoch": 1})])
    queue.run(2)
    queue.fail_over()
    queue.leases[b"running"].attempt = 1
    assert not queue.settle(b"running", "RENEW").refused
    assert queue.receive() == []
    for settled, following in (b"running", b"dead"), (b"dead", b"later"):
        queue.settle(settled, "ACK")
        assert queue.receive() == [following]


@pytest.mark.parametrize("prefetch", [1, 2])
def test_an_ack_covers_what_its_key_had_before_that_delivery(prefetch):
    queue = behind_a_key(200, coalesce=True)
    got = queue.receive(prefetch)
    queue.send(b"later", b"covered", key=b"busy")
    queue.send(b"no key", b"none either")
    queue.settle(b"0", "ACK")
    assert queue.log.state.totals == {"acked": 1, "coalesced": 199}
    assert got + queue.receive() == [b"0", b"other", b"later", b"no key", b"none either"]
    queue.settle(b"later", "ACK")
    assert (queue.receive(), queue.log.state.totals["coalesced"]) == ([], 200)


@pytest.mark.slow
def test_a_late_ack_does_not_cover_what_only_the_next_delivery_would():
    queue = Attached(ordered_by_key=True, coalesce=True)
    worker, got = queue.stream(1, 5)
    queue.send(b"first", key=b"k")
    queue.send(b"second", key=b"k")
    queue.run(31)
    for request in (pb.WorkRequest(renew=True), pb.WorkRequest(acks=[0])):
        queue.dispatcher.workers.on_request(worker, request)
        queue.run()
    assert [record.value for record in got] == [b"first", b"first", b"second"]
