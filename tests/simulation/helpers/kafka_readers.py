"""Groups as Kafka's clients run them by default: they reset to `latest`, and commit only what they have read."""

from quorumlog.chaos.sim.clients.kafka.client import decode_batches, fetch_request, partitions_of
from quorumlog.node.groups.kafka import embedded
from quorumlog.node.groups.kafka.errors import GroupError
from quorumlog.node.listeners.kafka.errors import Code
from tests.simulation.consumers import coordinator
from tests.simulation.helpers.reader_kinds import Kind, Place
from tests.simulation.scenes import leader
from tests.simulation.share_client import ShareClient

LATEST = -1
EARLIEST = -2
LEAVE_EPOCH = -1
JOINS_MAX = 6
REJOINING = (GroupError.MEMBER_ID_REQUIRED, GroupError.NOT_COORDINATOR, GroupError.UNKNOWN_MEMBER_ID)
SESSION_MS = 1_800_000
"""Longer than a run, so that a member needs no heartbeats to stay."""


class ClassicGroup(Kind):
    """A group of one member, in the classic protocol."""

    topic = "wide"
    resets_to_latest = True
    commits = True
    stays = False
    """Whether its member remains in the group between reads."""

    def __init__(self, world, name):
        super().__init__(world, name)
        self._host = f"10.0.{world.rng.randrange(256)}.{world.rng.randrange(256)}"
        """Its own, so that no first fetch of another client can be taken for its member's."""
        self._connections = {}
        """By node, during a read."""
        self._member_id = ""
        self._epoch = 0
        """The generation, or the member's epoch."""
        self._positions = {}
        """By partition: the next offset to fetch."""
        self._has_committed = False

    def begin(self, write):
        self._start()
        got = self._poll()
        write()
        got |= self._poll()
        self._stop()
        return got

    def read(self):
        self._start()
        got = self._poll()
        self._stop()
        return got

    def has_position(self):
        return self._has_committed

    @property
    def _catalogued(self):
        return leader(self.world, topic=self.topic).broker.catalogue.topics[self.topic]

    def _call(self, node, name, /, **fields):
        if node not in self._connections:
            self._connections[node] = ShareClient(self.world, node, host=self._host)
        return self._connections[node].call(name, **fields)

    def _ask_coordinator(self, name, /, **fields):
        return self._call(coordinator(self.world, self.name), name, **fields)

    def _as_member(self, name, /, **fields):
        return self._ask_coordinator(name, group_id=self.name, member_id=self._member_id, **fields)

    def _start(self):
        partitions = self._join()
        asked = {"group_id": self.name, "topics": [{"name": self.topic, "partition_indexes": partitions}]}
        [group] = self._ask_coordinator("OffsetFetch", groups=[asked])["groups"]
        assert not group["error_code"]
        self._positions = {}
        for row in group["topics"][0]["partitions"]:
            assert not row["error_code"]
            partition = row["partition_index"]
            offset = row["committed_offset"]
            self._positions[partition] = offset if offset >= 0 else self._reset(partition)

    def _stop(self):
        self.world.run(0.5)
        if not self.stays:
            self._leave()
            self._member_id = ""
        while self._connections:
            self._connections.popitem()[1].close()
        self.world.run(0.1)

    def _join(self):
        """Returns the assigned partitions."""
        join = {
            "session_timeout_ms": SESSION_MS,
            "rebalance_timeout_ms": 3000,
            "protocol_type": embedded.CONSUMER,
            "protocols": [{"name": "range", "metadata": embedded.encode_subscription([self.topic])}],
        }
        for _ in range(JOINS_MAX):
            joined = self._as_member("JoinGroup", **join)
            if joined["error_code"] == GroupError.NOT_COORDINATOR:
                self.world.run(0.1)  # it is moving
            else:
                self._member_id = joined["member_id"]
            if joined["error_code"] not in REJOINING:
                break
            if joined["error_code"] == GroupError.UNKNOWN_MEMBER_ID:
                self._member_id = ""
        assert not joined["error_code"]
        self._epoch = joined["generation_id"]
        assignment = embedded.encode_assignment({self.topic: range(len(self._catalogued.partitions))})
        assignments = [{"member_id": self._member_id, "assignment": assignment}]
        synced = self._as_member("SyncGroup", generation_id=self._epoch, assignments=assignments)
        assert not synced["error_code"]
        return embedded.decode_assignment(bytes(synced["assignment"]))[self.topic]

    def _leave(self):
        left = self._ask_coordinator("LeaveGroup", group_id=self.name, members=[{"member_id": self._member_id}])
        assert not left["error_code"]

    def _reset(self, partition):
        wanted = {"partition_index": partition, "timestamp": LATEST if self.resets_to_latest else EARLIEST}
        node = leader(self.world, partition, self.topic)
        [topic] = self._call(node, "ListOffsets", topics=[{"name": self.topic, "partitions": [wanted]}])["topics"]
        [row] = topic["partitions"]
        assert not row["error_code"]
        return row["offset"]

    def _poll(self):
        got = {Place(partition, offset) for partition in self._positions for offset in self._fetch_all(partition)}
        if got and self.commits:
            self._commit({one.partition for one in got})
        return got

    def _fetch_all(self, partition):
        while True:
            position = self._positions[partition]
            request = fetch_request(self._catalogued.topic_id, partition, position) | {"max_wait_ms": 0}
            [fetched] = partitions_of(self._call(leader(self.world, partition, self.topic), "Fetch", **request))
            if fetched["error_code"] == Code.OFFSET_OUT_OF_RANGE:
                self._positions[partition] = self._reset(partition)
                continue
            assert not fetched["error_code"]
            offsets = [one.offset for one in decode_batches(fetched["records"]) if one.offset >= position]
            if not offsets:
                return
            yield from offsets
            self._positions[partition] = offsets[-1] + 1

    def _commit(self, partitions):
        rows = [{"partition_index": one, "committed_offset": self._positions[one]} for one in sorted(partitions)]
        topics = [{"name": self.topic, "partitions": rows}]
        [topic] = self._as_member("OffsetCommit", generation_id_or_member_epoch=self._epoch, topics=topics)["topics"]
        assert not any(row["error_code"] for row in topic["partitions"])
        self._has_committed = True


class ConsumerProtocolGroup(ClassicGroup):
    """The same in the protocol of KIP-848, in which the coordinator assigns."""

    def _join(self):
        self._member_id = f"member-{self.world.rng.getrandbits(32)}"
        self._epoch = 0
        fields = {"rebalance_timeout_ms": 3000, "subscribed_topic_names": [self.topic], "topic_partitions": []}
        for _ in range(50):
            answer = self._as_member("ConsumerGroupHeartbeat", member_epoch=self._epoch, **fields)
            assert not answer["error_code"]
            self._epoch = answer["member_epoch"]
            if answer["assignment"] and (owned := answer["assignment"]["topic_partitions"]):
                answer = self._as_member("ConsumerGroupHeartbeat", member_epoch=self._epoch, topic_partitions=owned)
                self._epoch = answer["member_epoch"]
                return owned[0]["partitions"]
            self.world.run(0.1)
        raise AssertionError(f"{self.name} is assigned nothing")

    def _leave(self):
        assert not self._as_member("ConsumerGroupHeartbeat", member_epoch=LEAVE_EPOCH)["error_code"]


class StuckGroup(ClassicGroup):
    """Its member is always there, so it is firm whatever its name."""

    stays = True


class Tail(ClassicGroup):
    """It runs, shows only what is new, and never commits."""

    commits = False
    stays = True


class Replayer(ClassicGroup):
    """It reads everything at each start, and never commits."""

    commits = False
    resets_to_latest = False
