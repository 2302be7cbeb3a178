"""The checker of readers: months of drawn writes, reads, leader changes, restarts and filling disks.

It keeps its own account of what each reader is owed, and asks the cluster only what clients can see. The rules:

- A lasting reader is never ended, and misses no record unless a retention is set. Nor does one that is connected.
- A soft reader, which is throw-away or has no position, misses records only if a disk fills while some are overdue.
- A group that resets to `latest` and never commits is not sent back.
- A topic refuses writes only while a disk fills and a firm reader holds much of it.
- Such a refusal outlasts leader changes and restarts, and no node has to stop all writes.
- Once all have read, nothing is held.

In each seed, one kind of reader is away throughout. Most runs end with a flood of its topic and of a soft reader's.
"""

import uuid
from dataclasses import dataclass, field, replace
from random import Random
from typing import NamedTuple

import pytest

from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.proto import client_pb2 as pb
from tests.simulation.consumers import call, change_queue
from tests.simulation.helpers import reader_kinds
from tests.simulation.helpers.compaction import EAGER
from tests.simulation.helpers.filling_disks import MARGIN_BYTES, Disks, scale_down
from tests.simulation.helpers.kafka_readers import ClassicGroup, ConsumerProtocolGroup, Replayer, StuckGroup, Tail
from tests.simulation.helpers.reader_kinds import GroupOnTombstones, Kind, Place, Workers
from tests.simulation.helpers.unread import pass_days, stored_offsets
from tests.simulation.mqtt_client import MqttClient
from tests.simulation.scenes import FAST, founded, leader, others, replica_of, restart

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

KINDS = (*reader_kinds.KINDS, ClassicGroup, ConsumerProtocolGroup, StuckGroup)
THROW_AWAY_KINDS = [kind for kind in KINDS if kind.may_be_throw_away and kind not in (StuckGroup, GroupOnTombstones)]
NEVER_COMMITTING = (Tail, Replayer)
KEPT_DAYS = {"t": 7, "wide": 7, "mqtt": 7, "table": 1, "jobs": 0}
"""By topic: after how many days a record may be overdue."""
SET_RETENTION_DAYS = 10
STEPS = 14
QUICK_SEEDS = (7, 8)
"""A share group and an MQTT session are away. Two mutants name these seeds."""

PACE = replace(FAST, tick_seconds=0.05)
HOUR_SECONDS = 0.05
"""Of the clock by which groups age. A run lasts for months of it."""
SETTLE_SECONDS = 45
"""By when the cluster must have acted on a change. Copying forward for an idle `$share` takes longest."""
MATCH_SECONDS = 7.5
"""By when the cluster knows which MQTT sessions a message is for. A day must not pass sooner."""

LARGE_BYTES = 512 << 10
"""Of a large record. One of them is much, and all the small ones of a run together are not."""
BULK_RECORDS = 4
CHATTER_RECORDS = 50
"""Other devices' messages beside each large one, so that those of an absent device are few in number too."""
FLOOD_ROUNDS = MARGIN_BYTES // (BULK_RECORDS * LARGE_BYTES) + 1
"""So many that a topic which goes on taking and keeping its bulk stops the node."""


class Written(NamedTuple):
    day: int
    is_large: bool


@dataclass
class Account:
    """What the cluster owes to one reader."""

    reader: Kind
    is_throw_away: bool = False
    unread: dict[Place, Written] = field(default_factory=dict)
    """What was written for it since it began, and it has not got."""
    excused: set[Place] = field(default_factory=set)
    """Those of `unread` that the rules allow it to miss."""

    @property
    def is_firm(self):
        return not self.is_throw_away and not isinstance(self.reader, NEVER_COMMITTING)


class Refusal(NamedTuple):
    """A partition was seen to refuse writes."""

    reliefs: int
    """`Disks.reliefs` at that time."""
    held: set[Place]
    """The large overdue records of its topic that firm readers held then."""


def make_world(seed, group_settings, **options):
    settings = replace(group_settings, hour_seconds=HOUR_SECONDS)
    return World(seed, group_settings=settings, groups_partitions=2, **options)


class Run:
    def __init__(self, seed):
        self.rng = Random(seed)
        self.world = founded(seed, make=make_world, pace=PACE)
        self.nodes = list(self.world.nodes.values())
        self.disks = Disks(self.world)
        self.day = 0
        self.partitions = dict.fromkeys(KEPT_DAYS, 1) | {"wide": 3}
        self.has_set_retention = False
        self.refusals = {}
        """By topic and partition, until it takes a write again."""
        self.had_reason = {}
        """By topic: when it last had a reason to refuse writes, on the world's clock."""
        self.large_key = self.rng.choice([b"wanted", b"other"])
        """With `other`, MQTT's sessions are owed only a few bytes between the large records."""
        self.accounts = []
        create_topic(self.world, "t", 1)
        create_topic(self.world, "wide", self.partitions["wide"])
        create_topic(self.world, "table", 1, EAGER)
        change_queue(self.world, pb.CreateQueueRequest(name="jobs"))
        MqttClient(self.nodes[0]).connect().disconnect()
        self.write("wide", 1)  # so that a group finds partitions with and without records

        absent_kind = KINDS[seed % len(KINDS)]
        self.absent = self.start_lasting(absent_kind)
        for kind in self.rng.sample([kind for kind in KINDS if kind not in (absent_kind, Workers)], 2):
            self.start_lasting(kind)
        self.workers = self.absent if absent_kind is Workers else self.start_lasting(Workers)

    # Readers

    def generated_name(self):
        return f"run-{uuid.UUID(int=self.rng.getrandbits(128))}"

    def start(self, kind, name, *, is_throw_away):
        account = Account(kind(self.world, name), is_throw_away)
        account.reader.begin(lambda: self.write(kind.topic, 0))
        self.accounts.append(account)
        self.fall_behind(account)
        return account

    def start_lasting(self, kind):
        """It has a name of its own, or else continues once or stays connected."""
        if not kind.may_be_throw_away or self.rng.random() < 0.6:
            return self.start(kind, kind.__name__, is_throw_away=False)
        account = self.start(kind, self.generated_name(), is_throw_away=False)
        if kind is not StuckGroup:
            self.read(account)
            self.fall_behind(account)
        return account

    def start_soft(self):
        kind = self.rng.choice([*THROW_AWAY_KINDS, *NEVER_COMMITTING])
        if kind in NEVER_COMMITTING:
            return self.start(kind, f"{kind.__name__}-{len(self.accounts)}", is_throw_away=False)
        return self.start(kind, self.generated_name(), is_throw_away=True)

    def fall_behind(self, account):
        """Mostly write something for it. A lasting reader must also outlive weeks without a backlog."""
        if account.is_throw_away or self.rng.random() < 0.7:
            self.write(account.reader.topic, 0, key=b"wanted")

    def read(self, account):
        reader = account.reader
        if not account.is_throw_away:
            self.world.run_until(reader.exists, 10, f"{reader.name} was ended")
        owed = set(account.unread) if reader.has_position() or not reader.resets_to_latest else set()
        got = reader.read()
        self.take_stock()
        if isinstance(reader, Tail):
            assert not got, f"{reader.name} was sent back"
        if reader.resets_to_latest:
            skipping = {place.partition for place in account.excused}
            owed = {place for place in owed if place.partition not in skipping}
        assert owed - account.excused <= got, f"{reader.name} has missed records"
        account.unread = {}
        account.excused = set()

    def read_and_fall_behind(self):
        account = self.rng.choice([one for one in self.accounts if one is not self.absent and not one.is_throw_away])
        self.read(account)
        self.fall_behind(account)

    def return_of_a_throw_away(self):
        """One that has had a backlog all along has not expired. Having continued, it is lasting."""
        for account in self.accounts:
            first_places = [place for place in account.unread if place.partition == 0]
            if account.is_throw_away and first_places and not account.excused and account.reader.has_position():
                self.read(account)
                account.is_throw_away = False
                return

    def overdue(self, account):
        kept_days = KEPT_DAYS[account.reader.topic]
        return {place: one for place, one in account.unread.items() if self.day - one.day >= kept_days}

    def take_stock(self):
        """Note what may be deleted, and which topics may refuse. Call it when the day, a disk or the records change."""
        for account in self.accounts:
            if self.disks.filling and not account.is_firm:
                account.excused.update(self.overdue(account))
            if self.has_set_retention and account.reader.topic == "t":
                unread = account.unread.items()
                account.excused.update(place for place, one in unread if self.day - one.day >= SET_RETENTION_DAYS)
        for topic in filter(self.firmly_held, KEPT_DAYS) if self.disks.filling else ():
            self.had_reason[topic] = self.world.clock.now()

    def firmly_held(self, topic):
        """The large overdue records that firm readers have not read."""
        accounts = [one for one in self.accounts if one.is_firm and one.reader.topic == topic]
        return {
            place
            for account in accounts
            for place, written in self.overdue(account).items()
            if written.is_large and place not in account.excused
        }

    # Writes

    def write(self, topic, partition, *, key=b"other", is_large=False):
        """Write one record, and check the answer against the rules. Returns whether it was taken."""
        deadline = self.world.clock.now() + SETTLE_SECONDS
        refusal = self.refusals.get((topic, partition))
        while (result := self.produce(topic, partition, key, is_large)).error.code:
            assert not self.disks.has_stopped_a_node, "held records have stopped a node"
            if result.error.code != pb.STORAGE_FULL:
                assert result.error.retriable, result.error
            elif self.disks.filling and (held := self.firmly_held(topic)):
                self.refusals[topic, partition] = Refusal(self.disks.reliefs, held)
                return False
            else:  # only a refusal that had a reason may take a while to end
                is_ending = self.world.clock.now() < self.had_reason.get(topic, 0) + SETTLE_SECONDS
                assert is_ending, f"{topic} refuses writes without reason: {result.error}"
            assert self.world.clock.now() < deadline, f"{topic} still refuses writes: {result.error}"
            self.world.run(0.2)
        if refusal is not None:
            has_same_reason = refusal.reliefs == self.disks.reliefs and refusal.held <= self.firmly_held(topic)
            assert not has_same_reason, f"the refusal of {topic}[{partition}] has lapsed"
            del self.refusals[topic, partition]
        for account in self.accounts:
            if account.reader.topic == topic and account.reader.wants(key):
                account.unread[Place(partition, result.base_offset)] = Written(self.day, is_large)
        self.take_stock()
        return True

    def produce(self, topic, partition, key, is_large):
        node = leader(self.world, partition, topic)
        offset = replica_of(node, partition, topic).log_end_offset
        value = b"%d" % offset
        if topic == "table":
            record = pb.Record(key=value)  # a tombstone
        else:
            record = pb.Record(key=key, value=value.ljust(LARGE_BYTES) if is_large else value)
        records = [record]
        if is_large and topic == "mqtt" and key == b"other":
            records += [pb.Record(key=key, value=b"0")] * CHATTER_RECORDS
        request = pb.ProduceRequest(batches=[{"topic": topic, "partition": partition, "rows": {"records": records}}])
        result = call(self.world, lambda api: api.produce, request, node)
        assert result.error.code or result.base_offset == offset
        return result

    def any_partition(self):
        topic = self.rng.choice([self.absent.reader.topic, *KEPT_DAYS])
        return topic, self.rng.randrange(self.partitions[topic])

    def write_some(self):
        for _ in range(5):
            self.write(*self.any_partition(), key=self.rng.choice([b"wanted", b"other"]))

    def write_bulk(self, topic, partition):
        """Returns whether all was taken. Nothing but workers frees a queue, so they keep up."""
        if topic == "table" or (topic == "jobs" and self.workers is self.absent):
            return self.write(topic, partition)
        is_taken = all(self.write(topic, partition, key=self.large_key, is_large=True) for _ in range(BULK_RECORDS))
        if topic == "jobs":
            self.read(self.workers)
        elif topic == "mqtt" and is_taken:
            self.world.run(MATCH_SECONDS)
        return is_taken

    def write_bulk_if_there_is_room(self):
        if not self.disks.is_crowded:
            self.write_bulk(*self.any_partition())

    # Time, faults and operators

    def wait(self, days=None):
        self.day += days or self.rng.choice([1, 4, 9, 30])
        self.take_stock()
        pass_days(self.world, self.day, seconds=1 if days else self.rng.choice([1, 5]))

    def change_leader(self, topic=None, partition=0):
        if topic is None:
            topic, partition = self.rng.choice([self.any_partition(), ("__groups", self.rng.randrange(2))])
        node = leader(self.world, partition, topic)
        target = self.rng.choice(others(self.world, node))
        request = pb.TransferLeadershipRequest(topic=topic, partition=partition, to_node_id=target.node_id)
        error = call(self.world, lambda api: api.transfer_leadership, request, node).error
        assert not error.code or error.retriable, error
        self.insist(seconds=0.5)

    def restart(self):
        for node in self.rng.sample(self.nodes, self.rng.choice([1, 1, 3])):
            restart(self.world, node)
        self.insist(seconds=3)

    def insist(self, seconds):
        """Producers that were refused try again at once, and keep trying."""
        end = self.world.clock.now() + seconds
        while self.world.clock.now() < end:
            for topic, partition in list(self.refusals):
                self.write(topic, partition)
            self.world.run(0.1)

    def fill_or_free_a_disk(self):
        self.take_stock()
        if self.disks.is_crowded:
            self.disks.free_all()
        else:
            self.disks.fill(self.rng.choice(self.nodes))
        self.take_stock()
        self.world.run(1.5)

    def add_partition(self):
        self.partitions["wide"] += 1
        request = pb.AddPartitionsRequest(name="wide", total=self.partitions["wide"])
        assert not call(self.world, lambda api: api.add_partitions, request).error.code
        self.world.run(1)
        self.write("wide", self.partitions["wide"] - 1)

    def set_retention(self):
        request = pb.AlterTopicRequest(name="t", set={"retention.ms": f"{SET_RETENTION_DAYS}d"})
        assert not call(self.world, lambda api: api.alter_topic, request).error.code
        self.has_set_retention = True
        self.take_stock()

    # The end of a run

    def flood(self):
        """Week after week on a filling disk, producers write much. All readers but the absent and soft ones keep up."""
        self.take_stock()
        self.disks.free_all()
        self.world.run(1)
        topics = sorted({self.absent.reader.topic, self.start_soft().reader.topic})
        flooded = [(topic, self.rng.randrange(self.partitions[topic])) for topic in topics]
        self.disks.fill(self.rng.choice(self.nodes))
        self.take_stock()
        for _ in range(FLOOD_ROUNDS):
            taking = [place for place in flooded if self.write_bulk(*place)]
            for account in self.accounts:
                if (
                    account.is_firm
                    and account is not self.absent
                    and any(one.is_large for one in account.unread.values())
                ):
                    self.read(account)
            self.wait(days=8)
            for place in taking:
                self.await_verdict(*place)
            if self.rng.random() < 0.3:
                self.restart()
            else:
                self.change_leader(*self.rng.choice(flooded))

    def await_verdict(self, topic, partition):
        """Give the cluster time to drop a bulk or to refuse the next. It need do neither while little is at stake."""
        if topic == "t" and self.has_set_retention:
            return  # no reader holds it
        deadline = self.world.clock.now() + SETTLE_SECONDS
        while (
            self.disks.filling and self.size_bytes(topic, partition) > 2 * LARGE_BYTES and self.write(topic, partition)
        ):
            if self.world.clock.now() > deadline:
                return
            self.world.run(1)

    def size_bytes(self, topic, partition):
        return replica_of(leader(self.world, partition, topic), partition, topic).log.size_bytes

    def is_held(self, topic):
        partitions = range(self.partitions[topic])
        if any(one.reader.topic == topic and not one.is_firm for one in self.accounts):  # it may keep a few bytes
            return any(self.size_bytes(topic, one) >= LARGE_BYTES for one in partitions)
        if topic != "wide":
            return len(stored_offsets(self.world, topic)) > (topic == "table")  # compaction leaves the last record
        replicas = [replica_of(leader(self.world, one, topic), one, topic) for one in partitions]
        return any(one.log_start_offset < one.high_watermark for one in replicas)

    def catch_up(self):
        """All lasting readers read on, and a filling disk takes what the soft ones hold."""
        self.disks.fill(self.nodes[0])
        self.wait(days=8)
        self.world.run(3)
        for account in self.accounts:
            if not account.is_throw_away:
                self.read(account)
        self.wait(days=8)
        for _ in range(SETTLE_SECONDS):
            self.disks.fill(self.nodes[0])
            if not (held := [topic for topic in KEPT_DAYS if self.is_held(topic)]):
                break
            self.world.run(1)
        assert held == []
        assert all(self.write(topic, 0) for topic in KEPT_DAYS)


@pytest.mark.sweep(quick=len(QUICK_SEEDS))
@pytest.mark.parametrize("seed", [*QUICK_SEEDS, *(seed for seed in range(4 * len(KINDS)) if seed not in QUICK_SEEDS)])
def test_readers_get_all_that_they_are_owed_and_then_hold_nothing(seed, monkeypatch):
    scale_down(monkeypatch)
    run = Run(seed)
    steps = {
        run.write_some: 5,
        run.write_bulk_if_there_is_room: 2,
        run.read_and_fall_behind: 3,
        run.wait: 5,
        run.start_soft: 2,
        run.return_of_a_throw_away: 1,
        run.add_partition: 1,
        run.change_leader: 2,
        run.restart: 1,
        run.fill_or_free_a_disk: 2,
        run.set_retention: 1 if seed >= len(KINDS) else 0,
    }
    for step in run.rng.choices(list(steps), list(steps.values()), k=STEPS):
        step()
    if seed % 4 == 1 or seed >= len(KINDS):  # a flood takes longer than all the rest
        run.flood()
    run.catch_up()
    assert not run.disks.has_stopped_a_node
