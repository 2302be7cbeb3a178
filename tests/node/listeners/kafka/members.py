"""Group members that use confluent-kafka, all polled by the test's thread."""

import confluent_kafka as ck

from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.cluster import fresh

CLASSIC = {"heartbeat_interval_ms": 100, "session_timeout_ms": 30_000}
PROTOCOLS = {
    "eager": CLASSIC | {"partition_assignment_strategy": "range"},
    "cooperative": CLASSIC | {"partition_assignment_strategy": "cooperative-sticky"},
    "consumer": {"group_protocol": "consumer"},
}


def result_of(futures):
    (future,) = futures.values()
    return future.result(WAIT)


class Member:
    def __init__(self, client, topic):
        self.client = client
        self.owned, self.revoked, self.values = set(), [], []
        client.subscribe([topic], on_assign=self._assigned, on_revoke=self._revoked)

    def _assigned(self, _, partitions):
        self.owned = self.owned | {one.partition for one in partitions}

    def _revoked(self, _, partitions):
        self.revoked += [one.partition for one in partitions]
        self.owned = self.owned - {one.partition for one in partitions}

    def poll(self):
        while (message := self.client.poll(0.01)) is not None:
            assert message.error() is None, message.error()
            self.values.append(message.value())


class Group:
    """A fresh group on a fresh topic with four partitions."""

    def __init__(self, cluster):
        self.cluster, self.name, self.topic = cluster, fresh("group"), cluster.topic(4)
        self.members = []

    def join(self, protocol, topic=None, **more):
        self.members.append(Member(self.cluster.consumer(self.name, **PROTOCOLS[protocol] | more), topic or self.topic))
        return self.members[-1]

    def close(self, *members):
        for member in members or list(self.members):
            self.members.remove(member)
            member.client.close()

    def until(self, condition, what):
        def poll():
            for member in self.members:
                member.poll()
            return condition()

        return until(poll, what, 0.01)

    def settle(self):
        self.until(lambda: all(len(one.owned) == 4 // len(self.members) for one in self.members), "even shares")
        assert set().union(*(member.owned for member in self.members)) == {0, 1, 2, 3}

    def deliver(self, *numbers):
        """Send number n to partition n % 4, and wait until the members have that many more."""
        count = len(self.received()) + len(numbers)
        records = [{"value": b"%d" % number, "partition": number % 4} for number in numbers]
        self.cluster.send(self.topic, records, enable_idempotence=True)
        self.until(lambda: len(self.received()) >= count, "the records")

    def received(self):
        return sorted(int(value) for member in self.members for value in member.values)

    def committed(self):
        answer = result_of(self.cluster.admin.list_consumer_group_offsets([ck.ConsumerGroupTopicPartitions(self.name)]))
        return {one.partition: one.offset for one in answer.topic_partitions}

    def describe(self):
        return result_of(self.cluster.admin.describe_consumer_groups([self.name]))
