"""Weeks of drawn writes, reads, changes of leader and low disks, checked against what each reader is owed.

No record that a reader needs is deleted, except by a set retention or for a throw-away reader on a low disk. Once all
have read, no topic is held. In each seed, one kind of reader is away throughout, so that it alone holds its topic.
"""

import uuid
from collections import defaultdict
from dataclasses import dataclass, field
from random import Random

import pytest

from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.proto import client_pb2 as pb
from tests.simulation.consumers import call, change_queue
from tests.simulation.helpers.compaction import EAGER
from tests.simulation.helpers.queues import transfer
from tests.simulation.helpers.reader_kinds import KINDS, ConsumeGroup, Group, Kind, OldMqttSession, Workers
from tests.simulation.helpers.unread import RETENTION_SECONDS, pass_days, quick_world, set_space, stored_offsets
from tests.simulation.mqtt_client import MqttClient
from tests.simulation.scenes import founded, leader, replica_of, restart

pytestmark = pytest.mark.slow

TOPICS = ("t", "jobs", "table", "mqtt")
STEPS = 20
SET_RETENTION_DAYS = 10


@dataclass
class Account:
    """What the cluster owes to one reader."""

    reader: Kind
    is_throw_away: bool = False
    may_have_ended: bool = False
    """It was left without a backlog, so that it may expire, or was a throw-away reader on a low disk."""
    owed: set[int] = field(default_factory=set)
    """The offsets that were written since its first read, and that it has not got."""


class Run:
    def __init__(self, seed):
        self.rng = Random(seed)
        self.world = founded(seed, make=quick_world)
        self.day = 0
        self.written_on = defaultdict(dict)
        """By topic and offset: the day."""
        self.low_nodes = set()
        self.has_set_retention = False
        create_topic(self.world, "t", 1)
        create_topic(self.world, "table", 1, EAGER)
        change_queue(self.world, pb.CreateQueueRequest(name="jobs"))
        MqttClient(self.world.nodes[1]).connect().disconnect()

        absent_kind = KINDS[seed % len(KINDS)]
        other_kinds = self.rng.sample([kind for kind in KINDS if kind not in (absent_kind, Workers)], 3)
        if absent_kind is not Workers:
            other_kinds.append(Workers)
        self.absent, *self.present = [Account(kind(self.world, kind.__name__)) for kind in (absent_kind, *other_kinds)]
        self.accounts = []
        for account in self.absent, *self.present:
            self.start(account)
            self.read_and_fall_behind(account)  # a reader that has resumed once is a service

    def start(self, account):
        self.write(account.reader.topic)  # for a first commit
        self.accounts.append(account)
        self.read_and_fall_behind(account)

    def write(self, topic=None):
        """Returns the error code. Only a topic on a low disk may refuse."""
        topic = topic or self.rng.choice([self.absent.reader.topic, *TOPICS])
        node = leader(self.world, topic=topic)
        offset = replica_of(node, topic=topic).log_end_offset
        if topic == "table":
            record = pb.Record(key=b"%d" % offset)
        else:
            record = pb.Record(key=b"odd" if offset % 2 else b"even", value=b"%d" % offset)
        request = pb.ProduceRequest(batches=[{"topic": topic, "rows": {"records": [record]}}])
        result = call(self.world, lambda api: api.produce, request, node)
        if result.error.code:
            assert (result.error.code, bool(self.low_nodes)) == (pb.STORAGE_FULL, True), result.error
            return result.error.code
        assert result.base_offset == offset
        self.written_on[topic][offset] = self.day
        for account in self.accounts:
            if account.reader.topic == topic and account.reader.wants(offset):
                account.owed.add(offset)
        return pb.OK

    def write_some(self):
        for _ in range(4):
            self.write()

    def read_and_fall_behind(self, account=None):
        account = account or self.rng.choice(self.present)
        self.read(account)
        for _ in range(2):
            self.write(account.reader.topic)
        account.may_have_ended |= not account.owed

    def read(self, account):
        account.owed -= account.reader.read()
        assert not self.needed(account), f"{account.reader.name} did not get these offsets"

    def start_throw_away(self):
        kind = self.rng.choice([Group, ConsumeGroup, OldMqttSession])
        self.start(Account(kind(self.world, f"run-{uuid.UUID(int=self.rng.getrandbits(128))}"), is_throw_away=True))

    def wait(self):
        self.day += self.rng.choice([1, 4, 9])
        pass_days(self.world, self.day, seconds=self.rng.choice([1, RETENTION_SECONDS + 1]))

    def change_leader(self):
        transfer(self.world, self.rng.choice([*TOPICS, "__groups"]))
        self.world.run(0.5)

    def crash(self):
        node = self.rng.choice(list(self.world.nodes.values()))
        restart(self.world, node)
        self.world.run(3)
        set_space(node, is_low=node in self.low_nodes)

    def fill_or_free_a_disk(self):
        node = self.rng.choice(list(self.world.nodes.values()))
        set_space(node, is_low=node not in self.low_nodes)
        self.world.run(1.5)
        self.low_nodes ^= {node}

    def set_retention(self):
        request = pb.AlterTopicRequest(name="t", set={"retention.ms": f"{SET_RETENTION_DAYS}d"})
        assert not call(self.world, lambda api: api.alter_topic, request).error.code
        self.has_set_retention = True

    def needed(self, account):
        """The offsets that it is owed, and that no set retention has ordered away."""
        topic = account.reader.topic
        if account.may_have_ended:
            return set()
        if topic == "t" and self.has_set_retention:
            return {offset for offset in account.owed if self.day - self.written_on[topic][offset] < SET_RETENTION_DAYS}
        return account.owed

    def check(self):
        stored = {topic: set(stored_offsets(self.world, topic)) for topic in TOPICS}
        for account in self.accounts:
            account.may_have_ended |= account.is_throw_away and bool(self.low_nodes)
            assert self.needed(account) <= stored[account.reader.topic], f"{account.reader.name} has lost records"

    def is_held(self, topic):
        # Compaction leaves a log's last record.
        return len(stored_offsets(self.world, topic)) > (topic == "table")


@pytest.mark.sweep(quick=len(KINDS))
@pytest.mark.parametrize("seed", range(5 * len(KINDS)))
def test_readers_get_all_that_they_are_owed_and_then_hold_nothing(seed):
    run = Run(seed)
    steps = {
        run.write_some: 6,
        run.read_and_fall_behind: 4,
        run.wait: 5,
        run.start_throw_away: 1,
        run.change_leader: 2,
        run.crash: 1,
        run.fill_or_free_a_disk: 2,
        run.set_retention: 1 if seed >= len(KINDS) else 0,
    }
    for step in run.rng.choices(list(steps), list(steps.values()), k=STEPS):
        step()
        run.check()

    # Only the absent reader and the throw-away ones are behind now, and a low disk ends the latter.
    for account in run.present:
        run.read(account)
    run.low_nodes.add(run.world.nodes[1])
    set_space(run.world.nodes[1], is_low=True)
    run.day += 8
    pass_days(run.world, run.day, seconds=2 * RETENTION_SECONDS + 4)
    run.check()
    assert run.absent.owed
    run.read(run.absent)

    for _ in range(30):
        if not (held := [topic for topic in TOPICS if run.is_held(topic)]):
            break
        run.world.run(3)
    assert held == []
    run.world.run(1)
    assert [run.write(topic) for topic in TOPICS] == [pb.OK] * len(TOPICS)
