"""Merges the status of each partition's replicas from several nodes."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from quorumlog.proto import client_pb2 as pb


@dataclass(frozen=True, slots=True)
class Partition:
    """`replicas` are those on nodes that have answered, by node id; `leader` is None where none of them leads."""

    replicas: Mapping[int, pb.ReplicaStatus]
    leader: int | None
    latest: pb.ReplicaStatus
    """The leader's status or, without a leader, that of the replica with the highest commit index."""

    @property
    def name(self) -> str:
        """The partition's name as it appears in the nodes' findings."""
        return f"{self.latest.topic} partition {self.latest.partition}"

    def followers_behind(self, index: int) -> list[int]:
        """Return the voters that the leader hears, and that lack entries up to `index`."""
        peers = (peer for peer in self.latest.peers if peer.alive and peer.node_id in self.latest.voters)
        return [peer.node_id for peer in peers if peer.match_index < index]

    def is_in_repair(self, node_id: int) -> bool:
        """Return whether a node reports that its replica is in repair."""
        return node_id in self.replicas and not self.replicas[node_id].counting


def partitions_of(answers: Iterable[pb.StatusResponse]) -> dict[int, Partition]:
    """Return the partitions by Raft group id, which differs for a recreated topic."""
    replicas: dict[int, dict[int, pb.ReplicaStatus]] = {}
    for answer in answers:
        for replica in answer.replicas:
            replicas.setdefault(replica.group_id, {})[answer.node_id] = replica
    return {group_id: _partition(by_node) for group_id, by_node in sorted(replicas.items())}


def _partition(replicas: Mapping[int, pb.ReplicaStatus]) -> Partition:
    leading = [node_id for node_id, replica in replicas.items() if replica.role == "leader"]
    if not leading:
        return Partition(replicas, None, max(replicas.values(), key=lambda replica: replica.commit_index))
    # A deposed leader may not know it yet.
    leader = max(leading, key=lambda node_id: replicas[node_id].leader_epoch)
    return Partition(replicas, leader, replicas[leader])


def depending_on(node_id: int, answers: Iterable[pb.StatusResponse]) -> list[Partition]:
    """Return the partitions in which the node votes, and whose other voters in sync are no majority."""
    answers = list(answers)
    others = {one.node_id for one in answers if not one.catching_up and one.state != "stopping"} - {node_id}

    def depends(partition: Partition) -> bool:
        followers = (peer.node_id for peer in partition.latest.peers if peer.alive and not peer.out_of_sync)
        remaining = {one for one in others & {partition.leader, *followers} if not partition.is_in_repair(one)}
        # While its voters change, a partition needs a majority of the old ones too.
        groups = partition.latest.voters, partition.latest.outgoing
        return any(node_id in voters and len(remaining.intersection(voters)) <= len(voters) // 2 for voters in groups)

    return list(filter(depends, partitions_of(answers).values()))
