"""Which topics a consumer group reads."""

from collections.abc import Iterator, Mapping

from quorumlog.node.groups.group import Group
from quorumlog.node.groups.kafka.embedded import CONSUMER, decode_assignment, decode_subscription
from quorumlog.node.groups.topics import TopicDirectory, TopicPartition


def topics_of(group: Group, ids_by_name: Mapping[str, bytes]) -> set[bytes]:
    """The topics that a group is known to read, and those of `ids_by_name` to which a member subscribes."""
    topic_ids = group.topic_ids()
    if group.transactions.open:
        topic_ids.update(partition.topic_id for partition in group.unstable())
    if group.size:
        topic_ids.update(with_members(group, ids_by_name))
    return topic_ids


def with_members(group: Group, ids_by_name: Mapping[str, bytes]) -> set[bytes]:
    """Those of these topics to which a member subscribes."""
    return {ids_by_name[name] for name in _subscriptions(group) if name in ids_by_name}


def subscribed_ids(group: Group, topics: TopicDirectory) -> set[bytes]:
    """The existing topics to which a member subscribes."""
    return {topic.topic_id for topic in map(topics.by_name, set(_subscriptions(group))) if topic is not None}


def native_ids(group: Group, topics: TopicDirectory) -> set[bytes]:
    """The existing topics to which a member subscribes that is no Kafka client."""
    names = {name for member in group.members.values() if member.kafka is None for name in member.topics}
    return {topic.topic_id for topic in map(topics.by_name, names) if topic is not None}


def owned_by_client(group: Group, client_id: str, host: str, topics: TopicDirectory) -> dict[TopicPartition, str]:
    """The partitions of the Kafka members with this client id and host, each with its member's id."""
    owners = {}
    for member in group.members.values():
        if member.kafka is not None and (member.client_id, member.kafka.client_host) == (client_id, host):
            owners.update(dict.fromkeys(member.owned, member.member_id))
    if group.classic is not None and group.classic.protocol_type == CONSUMER:
        for member_id, classic in sorted(group.classic.members.items()):
            if (classic.client_id, classic.client_host) != (client_id, host):
                continue
            for name, numbers in decode_assignment(classic.assignment).items():
                if (topic := topics.by_name(name)) is not None:
                    owners.update({TopicPartition(topic.topic_id, number): member_id for number in numbers})
    return owners


def _subscriptions(group: Group) -> Iterator[str]:
    for member in group.members.values():
        yield from member.topics
    if group.classic is not None and group.classic.protocol_type == CONSUMER:
        for classic in group.classic.members.values():
            for protocol in classic.protocols[:1]:  # each assignor gets the same topics
                yield from decode_subscription(protocol.metadata)
            yield from decode_assignment(classic.assignment)


def is_copy(group: Group, topic_id: bytes) -> bool:
    """Whether the group reads the topic only in the cluster from which a mirror copies it."""
    if group.size or group.transactions.open:
        return False
    commits = [one for partition, one in group.offsets.items() if partition.topic_id == topic_id]
    if not commits and topic_id in group.starts:
        return group.starts[topic_id].mirrored
    return all(one.mirrored for one in commits)
