"""In which order a backup reads the state of topics."""

from collections.abc import Iterator

from quorumlog.proto.internal_pb2 import ClusterSnapshot


def checkpoint_order(cluster: ClusterSnapshot, notes: list[str]) -> Iterator[set[str]]:
    """Yield sets of topic names, with each dead-letter queue before the attached queues that feed it.

    A redrive reopens the original record and then settles the dead letter. That writes no new record, so in the other
    order a backup could have both as settled.
    """
    topic_of = {queue.name: queue.topic for queue in cluster.queues}
    waits_for: dict[str, set[str]] = {topic.name: set() for topic in cluster.topics}
    for queue in cluster.queues:
        if not queue.owns_topic and (target := topic_of.get(queue.policy.dead_letters, queue.topic)) != queue.topic:
            waits_for[queue.topic].add(target)
    while waits_for:
        if not (ready := {name for name, targets in waits_for.items() if not targets}):
            name = min(waits_for)
            for _ in waits_for:  # ends inside a cycle
                name = min(waits_for[name])
            notes.append(f"dead letters of topic {name!r} lead back to it: if its queues were redriven, back up again")
            ready = {name}
        yield ready
        waits_for = {name: targets - ready for name, targets in waits_for.items() if name not in ready}
