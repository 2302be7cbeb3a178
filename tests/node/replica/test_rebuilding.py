"""A replica that catches up handles entries in runs. That must be cheap, and give the same result as one by one."""

import random

import pytest

from quorumlog.node.broker.core.peers.outbox import Packet
from quorumlog.node.peer.codec import frame_of, packet_of
from quorumlog.node.replica.producers import TIME_STEP_MS_MAX
from quorumlog.node.storage.log.entry import decode_header, encode_entry, sound_prefix
from quorumlog.node.storage.log.reads import read_entries
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import TRANSACTIONAL, header_for
from quorumlog.raft import EntryKind, Message, MessageType
from tests.harness.profiling import python_calls
from tests.node.replica.logs import Log, replayed
from tests.node.replica.rig import Rig

GROUP = 7


def send(rig, entries):
    """Deliver committed entries from a leader, by way of the peers' codec."""
    before, packet = entries[0].index - 1, Packet()
    fields = {"index": before, "log_term": min(before, 1), "commit_index": entries[-1].index, "entries": tuple(entries)}
    packet.raft = [(GROUP, Message(MessageType.APPEND, 2, 1, 1, **fields))]
    rig.step(*packet_of(frame_of([packet], b""), 2, 1).raft[0])
    rig.settle()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_runs_lead_to_the_same_state_as_single_entries(seed):
    rng, log, rig, expected = random.Random(seed), Log(), Rig(), replayed([])
    step_ms = [3, TIME_STEP_MS_MAX // 20, 2 * TIME_STEP_MS_MAX][seed % 3]
    for number in range(600):
        log.time_ms += rng.randint(-step_ms // 4, step_ms)
        header = header_for(
            rng.randint(1, 3),
            first_timestamp_ms=0,
            flags=TRANSACTIONAL * (rng.random() < 0.01),
            producer_id=rng.choice([0, 1, 1, 1, 2, 3 + number // 20]),
            producer_epoch=number // 70,
            base_sequence=number,
        )._replace(format=pb.KAFKA if rng.random() < 0.01 else pb.COLUMNS)
        log._add(EntryKind.RECORDS, header.pack(), header.count)
        if rng.random() < 0.02:
            log.trim(log.next_offset // 2)
    replica, entries = rig.add(GROUP, (1, 2)), sound_prefix(log.entries, GROUP, 1)
    while part := entries[replica.applied :][: rng.randint(1, 80)]:
        send(rig, part)
        for entry in part:
            expected.apply(decode_header(entry.data), entry.data)
        assert replica.machine.snapshot() == expected.snapshot()
    assert rig.applied == [(GROUP, index + 1) for index in range(len(log.entries))]


def test_a_run_ends_before_any_wrong_entry():
    log = Log()
    first, second, third = (log.records(1) for _ in range(3))

    def noop(group_id=GROUP, index=2, term=1, offset=1):
        return encode_entry(EntryKind.NOOP, group_id, index, term, offset, 0, 0, b"", 0)

    wrong = [None, second + b"\0", noop(group_id=8), noop(index=3), noop(term=0), noop(offset=2)]
    for at in range(len(second)):
        wrong += second[:at], second[:at] + bytes([second[at] ^ 1]) + second[at + 1 :]
    previous, _ = sound_prefix([first, noop()], GROUP, 1)
    for data in wrong:
        assert sound_prefix([first, data, third], GROUP, 1) == [previous]
        assert sound_prefix([data, third], GROUP, 2, previous) == []


def test_a_small_entry_is_copied_with_few_calls_and_about_one_write():
    log, source, target, count = Log(), Rig(), Rig(), 2000
    for sequence in range(count):
        log.records(1, producer_id=5, base_sequence=sequence)
    source.add(GROUP, (1, 2))
    send(source, sound_prefix(log.entries, GROUP, 1))
    replica = target.add(GROUP, (1, 2))
    replica._hooks.on_records_applied = lambda *_: None
    with python_calls() as entries:
        send(target, read_entries(source.storage, GROUP, 1, count, 1 << 20))
    assert replica.high_watermark == count
    assert sum(map(len, target.writes)) < 1.05 * count
    calls = sum(one.callcount for one in entries if not one.code.co_filename.endswith("memory.py"))
    assert calls < 6 * count
