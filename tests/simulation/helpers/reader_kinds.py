"""One client for each kind of reader whose position the cluster has.

`read` connects, settles all that is there, leaves, and returns the places of what it got. A record's value is its
offset, perhaps followed by spaces. Only the topic `wide` has several partitions.
"""

from typing import NamedTuple

from quorumlog.chaos.sim.clients.kafka.share_load import ACCEPT
from quorumlog.chaos.sim.clients.members import SimMember
from quorumlog.common.findings.archives import GROUP_PREFIX
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.names import ROCKETMQ_GROUP, group_queue_name
from tests.simulation import consumers
from tests.simulation.helpers.kafka import EARLIEST, at_coordinator, join
from tests.simulation.helpers.unread import DAY_SECONDS, commit, group_names, stored_offsets
from tests.simulation.mqtt_client import MqttClient
from tests.simulation.scenes import leader, replica_of
from tests.simulation.share_client import ShareClient

READ_SECONDS = 1.5


class Place(NamedTuple):
    partition: int
    offset: int


class Kind:
    topic = "t"
    may_be_throw_away = True
    """Whether a generated name makes it a throw-away reader."""
    resets_to_latest = False
    """If so, a deleted record makes it skip the later ones too."""

    def __init__(self, world, name):
        self.world = world
        self.name = name

    def wants(self, key):
        return True

    def begin(self, write):
        """Read for the first time. `write` appends a record, so that there is something to commit."""
        write()
        return self.read()

    def read(self):
        return {Place(0, offset) for offset in self._read_offsets()}

    def has_position(self):
        """Whether the cluster can know where it stands."""
        return True

    def exists(self):
        return self.name in group_names(self.world)


class Group(Kind):
    def _read_offsets(self):
        deliveries = []
        member = SimMember(self.world, self.world.rng.randrange(1 << 20), self.name, [self.topic], deliveries)
        self.world.run(READ_SECONDS)
        member.leave()
        self.world.run(0.3)
        return {one.offset for one in deliveries}


class GroupOnQueue(Group):
    topic = "jobs"


class GroupOnTombstones(Group):
    topic = "table"


class Archiver(Kind):
    """It commits without being a member."""

    may_be_throw_away = False

    def exists(self):
        return GROUP_PREFIX + self.name in group_names(self.world)

    def _read_offsets(self):
        offsets = stored_offsets(self.world, self.topic)
        commit(self.world, GROUP_PREFIX + self.name, max(offsets) + 1 if offsets else 0)
        return set(offsets)


class ConsumeGroup(Kind):
    def _read_offsets(self):
        return self._drain(self.topic, self.name)

    def _drain(self, source, group):
        reader = consumers.Reader(self.world, leader(self.world, topic=self.topic), source, group, handler_seconds=0)
        reader.opened()
        self.world.run(READ_SECONDS)
        reader.finish()
        return set(map(int, reader.values))


class Workers(ConsumeGroup):
    topic = "jobs"
    may_be_throw_away = False

    def exists(self):
        return self.topic in leader(self.world).broker.catalogue.queues

    def _read_offsets(self):
        return self._drain(self.topic, "")


class RocketMqGroup(ConsumeGroup):
    """The bridge makes such a queue for a group, and works on it."""

    may_be_throw_away = False

    def __init__(self, world, name):
        super().__init__(world, name)
        self._queue = group_queue_name(ROCKETMQ_GROUP, name, self.topic)
        request = pb.CreateQueueRequest(name=self._queue, topic=self.topic, group=name, group_type=ROCKETMQ_GROUP)
        request.policy.follows_retention = True
        consumers.change_queue(world, request)

    def exists(self):
        return self._queue in leader(self.world).broker.catalogue.queues

    def _read_offsets(self):
        return self._drain(self._queue, "")


class ShareGroup(Kind):
    _configs = EARLIEST

    def _read_offsets(self):
        member = join(at_coordinator(self.world, self.name), self._configs)
        self._configs = None
        client = ShareClient(self.world, leader(self.world), group=self.name)
        offsets = set()
        acks = []
        while ranges := client.fetch(*acks):
            offsets.update(offset for first, last, _ in ranges for offset in range(first, last + 1))
            acks = [(first, last, ACCEPT) for first, last, _ in ranges]
        assert not client.ack(share_session_epoch=-1)
        assert not member.heartbeat(epoch=-1)["error_code"]
        return offsets


class OldMqttSession(Kind):
    """MQTT 3.1.1, which names no expiry. It subscribes to the records with the key `wanted`."""

    topic = "mqtt"
    filter = "wanted"

    def wants(self, key):
        return key == b"wanted"

    def begin(self, write):
        return self.read()

    def exists(self):
        sessions = replica_of(leader(self.world, topic=self.topic), topic=self.topic).partition.mqtt
        return b"\0" + self.name.encode() in sessions.by_key

    def connect(self, node):
        return MqttClient(node, version=4).connect(self.name, clean=False)

    def _read_offsets(self):
        device = self.connect(self.world.rng.choice(list(self.world.nodes.values())))
        if not device.session_present:
            device.subscribe(self.filter)
        offsets = set(map(int, device.take_payloads(READ_SECONDS)))
        device.disconnect()
        self.world.run(0.3)
        return offsets


class MqttSession(OldMqttSession):
    may_be_throw_away = False

    def connect(self, node):
        return MqttClient(node).resume(self.name, SessionExpiryInterval=3650 * DAY_SECONDS)


class MqttShare(OldMqttSession):
    @property
    def filter(self):
        return f"$share/{self.name}/wanted"


KINDS = (
    Group,
    GroupOnQueue,
    GroupOnTombstones,
    Archiver,
    ConsumeGroup,
    Workers,
    RocketMqGroup,
    ShareGroup,
    OldMqttSession,
    MqttSession,
    MqttShare,
)
