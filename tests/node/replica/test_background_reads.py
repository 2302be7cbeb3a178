"""What may happen to a replica while a thread reads for it."""

import pytest

from quorumlog.node.replica.partition import PartitionMachine
from quorumlog.node.replica.searches import Missed
from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.keys import log_key
from quorumlog.raft import Message, MessageType
from tests.node.replica.rig import Answers, Rig, append, snapshot_at


def with_uncommitted(size_bytes=10):
    rig = Rig()
    replica = rig.leader(7, voters=(1, 2, 3))
    for _ in range(5):
        append(rig, replica, Answers(), size_bytes=size_bytes)
        rig.settle()
    return rig, replica


def test_a_burst_is_applied_without_a_read():
    rig, replica = with_uncommitted(1 << 20)
    rig.acknowledge(replica, 2)
    rig.pump()
    assert (replica.high_watermark, rig.reads) == (5, [])


@pytest.mark.parametrize(
    ("event", "applied", "found"),
    [
        ("deposed", 6, 4),
        ("snapshot", 30, Missed.CUT),
        ("removed", 0, Missed.CLOSED),
        ("stopped", 0, Missed.CLOSED),
        ("damaged", 3, Missed.DAMAGED),
    ],
)
def test_a_change_during_a_read(event, applied, found):
    (rig, replica), answers = with_uncommitted(), Answers()
    replica.log.drop_tail()
    rig.acknowledge(replica, 2)
    rig.multi.searches.submit(replica, lambda log: log.locate(2), answers)
    assert not rig.pump(), "waiting costs no turns"
    assert replica.applied == 0
    if event == "deposed":
        rig.step(7, Message(MessageType.HEARTBEAT, 2, 1, 2))
    elif event == "snapshot":
        replica.install(snapshot_at(30, PartitionMachine().snapshot()), 2, 2)
        rig.multi.touch(replica)
    elif event == "removed":
        rig.multi.remove(7)
    elif event == "stopped":
        replica.stop("its topic was deleted")
    else:
        rig.storage.damage(Family.LOG, log_key(7, 4), b"garbage")
    rig.settle()
    assert (replica.applied, answers.results) == (applied, [found])
    assert replica.log.damaged == ({4} if event == "damaged" else set())


def test_a_leader_takes_no_writes_until_it_has_applied_an_uncached_tail():
    rig, _ = with_uncommitted()
    rig.restart()
    replica = rig.add(7, voters=(1, 2, 3))
    replica.log.drop_tail()
    replica.raft.campaign()
    for kind in (MessageType.PRE_VOTE_RESPONSE, MessageType.VOTE_RESPONSE):
        rig.step(7, Message(kind, 2, 1, 2))
        rig.settle()
    assert (replica.raft.is_leader, replica.leads) == (True, False)
    rig.acknowledge(replica, 2)
    rig.settle()
    assert append(rig, replica, Answers()).base_offset == 5
