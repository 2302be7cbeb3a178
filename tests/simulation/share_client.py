"""A Kafka share consumer on a simulated node, request by request."""

from quorumlog.chaos.sim.clients.kafka.client import BY_NAME, request, response
from tests.simulation.amqp_client import AmqpClient

GROUP = "my group: 1"


class ShareClient(AmqpClient):
    """It reads all partitions of the topic `t`. An ack is (first offset, last offset, *types), for partition 0."""

    listener = "kafka"

    def __init__(self, world, node, member="m", group=GROUP, principal=None, host="127.0.0.1"):
        self.principal, self.ids, self.epoch = principal, {"group_id": group, "member_id": member}, 0
        self.asked = []
        super().__init__(world, node, host)
        self.topic = node.broker.catalogue.topics["t"]

    def write(self, data):
        api = self.asked.pop(0)
        self.methods.append(response(api.name, api.versions[1], data[8:]))

    def send(self, name, **fields):
        self.send_together((name, fields))

    def send_together(self, *requests):
        self.asked += (BY_NAME[name] for name, _ in requests)
        self.feed(b"".join(request(name, BY_NAME[name].versions[1], **fields) for name, fields in requests))

    def call(self, name, **fields):
        self.send(name, **fields)
        return self.next()

    def configure(self, values, **fields):
        configs = [{"name": name, "value": value, "config_operation": value is None} for name, value in values.items()]
        resource = {"resource_type": 32, "resource_name": self.ids["group_id"], "configs": configs}
        return self.call("IncrementalAlterConfigs", resources=[resource], **fields)["responses"][0]["error_code"]

    def heartbeat(self, epoch=0, topics=("t",)):
        return self.call("ShareGroupHeartbeat", **self.ids, member_epoch=epoch, subscribed_topic_names=topics)

    def in_session(self, name, acks=(), **fields):
        batches = [{"first_offset": a, "last_offset": b, "acknowledge_types": types} for a, b, *types in acks]
        numbers = range(bool(acks) if self.epoch else len(self.topic.partitions))
        partitions = [{"partition_index": one, "acknowledgement_batches": batches} for one in numbers]
        topics = [{"topic_id": self.topic.topic_id, "partitions": partitions}]
        self.send(name, **self.ids | {"share_session_epoch": self.epoch, "topics": topics} | fields)
        self.epoch += "share_session_epoch" not in fields

    def start_fetch(self, *acks, **fields):
        self.in_session("ShareFetch", acks, **{"max_wait_ms": 300, "max_bytes": 1 << 20, "max_records": 500} | fields)

    def rows(self):
        self.response = self.next()
        return [row for topic in self.response["responses"] for row in topic["partitions"]]

    def acquired(self):
        return [tuple(one.values()) for row in self.rows() for one in row["acquired_records"]]

    def fetch(self, *acks, **fields):
        """Returns ranges: first offset, last offset, delivery count."""
        self.start_fetch(*acks, **fields)
        return self.acquired()

    def error(self):
        return next((row["error_code"] for row in self.rows()), self.response["error_code"])

    def ack(self, *acks, **fields):
        self.in_session("ShareAcknowledge", acks, **fields)
        return self.error()

    def offsets(self):
        """Start offset and lag of each partition."""
        [group] = self.call("DescribeShareGroupOffsets", groups=[{"group_id": self.ids["group_id"]}])["groups"]
        return [(one["start_offset"], one["lag"]) for topic in group["topics"] for one in topic["partitions"]]
