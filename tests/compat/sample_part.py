"""What the parts of a sample share; see sample_data.py."""

import base64

import grpc

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import client_pb2_grpc
from tests.harness.waiting import WAIT

USER = "admin"
PASSWORD = "sample password"
GRPC_LOGIN = [("authorization", "Basic " + base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode())]
SLOW_POLL = 0.5
"""The pause of an `until` that waits for seconds, or whose question is costly."""
FOREVER = {"retention.ms": "-1"}
YEAR = 365 * 86_400
DECADES = 30 * YEAR


class Part:
    """What one feature stores. A subclass has the methods `write` and `check`.

    It also gives the feature `level` that it needs, and the `suffix` in which its names end.
    """

    def __init__(self, client, addresses, name, held, restored):
        self.client = client
        self.addresses = addresses
        """One node's addresses, by listener."""
        self.name = name + self.suffix
        """The name of this part's topic, queue or group."""
        self.held = held
        """An ExitStack for what stays open until the sample ends."""
        self.restored = restored
        """Whether the data came from a backup or a mirror, which lack some state, such as MQTT sessions."""

    def read(self, topic=None, **options):
        with self.client.consumer(topic or self.name, start="earliest", stop="latest", **options) as consumer:
            return list(consumer)

    def values(self, topic=None, **options):
        return [record.value for record in self.read(topic, **options)]

    def call(self, service, method, **fields):
        """For what the client has no method for."""
        with grpc.insecure_channel(self.addresses["client"]) as channel:
            call = getattr(getattr(client_pb2_grpc, f"{service}Stub")(channel), method)
            return call(getattr(pb, f"{method}Request")(**fields), timeout=WAIT, metadata=GRPC_LOGIN)

    def kafka_settings(self):
        """For confluent-kafka. SCRAM would take it ten times the CPU time of all else that a part does."""
        login = {"sasl.mechanism": "PLAIN", "sasl.username": USER, "sasl.password": PASSWORD}
        return {"bootstrap.servers": self.addresses["kafka"], "security.protocol": "SASL_PLAINTEXT", **login}

    def committed(self, group):
        """The group's committed offsets, by partition."""
        offsets = self.client.groups.describe(group).offsets
        return {one.partition: one.offset for one in offsets if one.offset is not None}
