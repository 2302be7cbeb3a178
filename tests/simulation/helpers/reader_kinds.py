"""One client for each kind of reader whose position the cluster has.

`read` connects, settles all that is there, leaves, and returns the offsets that it got. Each topic has one partition,
and a record's value is its offset.
"""

from quorumlog.chaos.sim.clients.kafka.share_load import ACCEPT
from quorumlog.chaos.sim.clients.members import SimMember
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.findings.archives import GROUP_PREFIX
from quorumlog.proto.names import ROCKETMQ_GROUP, group_queue_name
from tests.simulation import consumers
from tests.simulation.helpers.kafka import EARLIEST, at_coordinator, join
from tests.simulation.helpers.unread import DAY_SECONDS, commit, stored_offsets
from tests.simulation.mqtt_client import MqttClient
from tests.simulation.scenes import leader
from tests.simulation.share_client import ShareClient

READ_SECONDS = 1.5


class Kind:
    topic = "t"

    def __init__(self, world, name):
        self.world = world
        self.name = name

    def wants(self, offset):
        return True


class Group(Kind):
    def read(self):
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

    def read(self):
        offsets = stored_offsets(self.world, self.topic)
        commit(self.world, GROUP_PREFIX + self.name, max(offsets) + 1 if offsets else 0)
        return set(offsets)


class ConsumeGroup(Kind):
    def read(self):
        return self._drain(self.topic, self.name)

    def _drain(self, source, group):
        reader = consumers.Reader(self.world, leader(self.world, topic=self.topic), source, group, handler_seconds=0)
        reader.opened()
        self.world.run(READ_SECONDS)
        reader.finish()
        return set(map(int, reader.values))


class Workers(ConsumeGroup):
    topic = "jobs"

    def read(self):
        return self._drain(self.topic, "")


class RocketMqGroup(ConsumeGroup):
    """The bridge makes such a queue for a group, and works on it."""

    def __init__(self, world, name):
        super().__init__(world, name)
        self._queue = group_queue_name(ROCKETMQ_GROUP, name, self.topic)
        request = pb.CreateQueueRequest(name=self._queue, topic=self.topic, group=name, group_type=ROCKETMQ_GROUP)
        request.policy.follows_retention = True
        consumers.change_queue(world, request)

    def read(self):
        return self._drain(self._queue, "")


class ShareGroup(Kind):
    _configs = EARLIEST

    def read(self):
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
    """MQTT 3.1.1, which names no expiry. It subscribes to the records with even offsets."""

    topic = "mqtt"
    filter = "even"

    def wants(self, offset):
        return offset % 2 == 0

    def connect(self, node):
        return MqttClient(node, version=4).connect(self.name, clean=False)

    def read(self):
        device = self.connect(self.world.rng.choice(list(self.world.nodes.values())))
        if not device.session_present:
            device.subscribe(self.filter)
        offsets = set(map(int, device.take_payloads(READ_SECONDS)))
        device.disconnect()
        self.world.run(0.3)
        return offsets


class MqttSession(OldMqttSession):
    def connect(self, node):
        return MqttClient(node).resume(self.name, SessionExpiryInterval=365 * DAY_SECONDS)


class MqttShare(OldMqttSession):
    @property
    def filter(self):
        return f"$share/{self.name}/even"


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
