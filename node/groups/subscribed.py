"""Which topics a consumer group reads."""

from collections.abc import Iterator, Mapping

from quorumlog.node.groups.group import Group
from quorumlog.node.groups.kafka.embedded import CONSUMER, decode_assignment, decode_subscription


def topics_of(group: Group, ids_by_name: Mapping[str, bytes]) -> set[bytes]:
    """The topics in which a group has a commit, and those of `ids_by_name` to which a member subscribes."""
    topic_ids = group.topic_ids()
    if group.transactions.open:
        topic_ids.update(partition.topic_id for partition in group.unstable())
    if group.size:
        topic_ids.update(ids_by_name[name] for name in _subscriptions(group) if name in ids_by_name)
    return topic_ids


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
    return all(one.mirrored for partition, one in group.offsets.items() if partition.topic_id == topic_id)
