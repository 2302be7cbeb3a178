"""Blocking administration of topics, groups and the cluster, run in the client's background thread."""

from collections.abc import Mapping, Sequence

from quorumlog.aio.admin import DEFAULT_TIMEOUT, Topics
from quorumlog.aio.cluster_admin import ClusterAdmin
from quorumlog.aio.groups import Groups
from quorumlog.core.consumer.positions import Where
from quorumlog.descriptions import (
    ClusterStatus,
    GroupDescription,
    GroupSummary,
    MovingPartition,
    NodeDescription,
    PlacementChange,
    Recovery,
    TopicDescription,
)
from quorumlog.errors import QuorumlogError
from quorumlog.records import TopicPartition
from quorumlog.sync.session import Session
from quorumlog.util.durations import Timeout


class TopicsFace:
    """Topics of the cluster; `client.topics`; see `quorumlog.aio`."""

    def __init__(self, session: Session) -> None:
        self._session = session

    @property
    def _topics(self) -> Topics:
        return self._session.client.topics

    def create(
        self,
        name: str,
        *,
        partitions: int | None = None,
        replicas: int | None = None,
        configs: Mapping[str, str | int] | None = None,
        if_not_exists: bool = False,
        validate_only: bool = False,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> TopicDescription:
        """Create a topic and return it, once its partitions have leaders or the time is over."""
        return self._session.call(
            self._topics.create(
                name,
                partitions=partitions,
                replicas=replicas,
                configs=configs,
                if_not_exists=if_not_exists,
                validate_only=validate_only,
                timeout=timeout,
            ),
            timeout,
        )

    def list(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> "list[TopicDescription]":
        """Return every topic but the internal ones, by name."""
        return self._session.call(self._topics.list(timeout=timeout), timeout)

    def describe(self, name: str, *, timeout: Timeout = DEFAULT_TIMEOUT) -> TopicDescription:
        """Return one topic with every configuration there is."""
        return self._session.call(self._topics.describe(name, timeout=timeout), timeout)

    def alter(
        self,
        name: str,
        *,
        set: Mapping[str, str | int] | None = None,  # noqa: A002 - the command line's word
        reset: Sequence[str] = (),
        validate_only: bool = False,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> TopicDescription:
        """Change configurations: `set` some, `reset` others to their defaults."""
        return self._session.call(
            self._topics.alter(name, set=set, reset=reset, validate_only=validate_only, timeout=timeout), timeout
        )

    def add_partitions(
        self, name: str, *, total: int, validate_only: bool = False, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> TopicDescription:
        """Raise a topic's partition count to `total`. Most keys map to another partition afterwards."""
        return self._session.call(
            self._topics.add_partitions(name, total=total, validate_only=validate_only, timeout=timeout), timeout
        )

    def delete_records(
        self,
        name: str,
        *,
        before: Where | Mapping[int, int],
        validate_only: bool = False,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> dict[int, int]:
        """Permanently delete a topic's oldest records, and return the first remaining offset per partition."""
        return self._session.call(
            self._topics.delete_records(name, before=before, validate_only=validate_only, timeout=timeout), timeout
        )

    def delete(self, name: str, *, if_exists: bool = False, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Delete a topic and its records, for good."""
        self._session.call(self._topics.delete(name, if_exists=if_exists, timeout=timeout), timeout)


class GroupsFace:
    """Consumer groups; `client.groups`; see `quorumlog.aio`."""

    def __init__(self, session: Session) -> None:
        self._session = session

    @property
    def _groups(self) -> Groups:
        return self._session.client.groups

    def list(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> "list[GroupSummary]":
        """Return every group, by name."""
        return self._session.call(self._groups.list(timeout=timeout), timeout)

    def describe(self, group: str, *, timeout: Timeout = DEFAULT_TIMEOUT) -> GroupDescription:
        """Return a group's members, committed offsets and lag."""
        return self._session.call(self._groups.describe(group, timeout=timeout), timeout)

    def reset(
        self,
        group: str,
        topic: str,
        *,
        to: Where | Mapping[int, int],
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> dict[int, int]:
        """Set a group's offsets in a topic, and return them per partition. Only while the group has no members."""
        return self._session.call(self._groups.reset(group, topic, to=to, timeout=timeout), timeout)

    def delete(self, group: str, *, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Delete a group and its committed offsets. Only while it has no members."""
        self._session.call(self._groups.delete(group, timeout=timeout), timeout)


class ClusterFace:
    """The cluster as a whole; `client.cluster`; see `quorumlog.aio`."""

    def __init__(self, session: Session) -> None:
        self._session = session

    @property
    def _cluster(self) -> ClusterAdmin:
        return self._session.client.cluster

    def status(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> ClusterStatus:
        """Ask every node how it is."""
        return self._session.call(self._cluster.status(timeout=timeout), timeout)

    def init(
        self, nodes: Mapping[int, str] | int, *, cluster_id: bytes = b"", timeout: Timeout = DEFAULT_TIMEOUT
    ) -> bytes:
        """Found a cluster, once, from nodes that wait, and return its id."""
        return self._session.call(self._cluster.init(nodes, cluster_id=cluster_id, timeout=timeout), timeout)

    def transfer(
        self,
        topic: str,
        partition: int,
        to_node_id: int,
        *,
        validate_only: bool = False,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> None:
        """Let another replica lead a partition; returns once it does."""
        self._session.call(
            self._cluster.transfer(topic, partition, to_node_id, validate_only=validate_only, timeout=timeout), timeout
        )

    def moving(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> tuple[MovingPartition, ...]:
        """Return what is not yet where it shall be."""
        return self._session.call(self._cluster.moving(timeout=timeout), timeout)

    def upgrade(
        self, *, to: int | None = None, validate_only: bool = False, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> tuple[int, int]:
        """Raise the cluster's feature level, and return the level before and after. This cannot be undone."""
        return self._session.call(self._cluster.upgrade(to=to, validate_only=validate_only, timeout=timeout), timeout)

    def add(self, address: str, *, validate_only: bool = False, timeout: Timeout = DEFAULT_TIMEOUT) -> NodeDescription:
        """Take a node in that waits at this peer address."""
        return self._session.call(self._cluster.add(address, validate_only=validate_only, timeout=timeout), timeout)

    def remove(self, node_id: int, *, validate_only: bool = False, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Take a node out for good. It must be drained before."""
        self._session.call(self._cluster.remove(node_id, validate_only=validate_only, timeout=timeout), timeout)

    def drain(
        self, node_id: int, *, end: bool = False, validate_only: bool = False, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> tuple[PlacementChange, ...]:
        """Move everything off a node, and place nothing on it until the drain is ended."""
        return self._session.call(
            self._cluster.drain(node_id, end=end, validate_only=validate_only, timeout=timeout), timeout
        )

    def reassign(
        self,
        placements: Mapping[TopicPartition, Sequence[int]],
        *,
        validate_only: bool = False,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> tuple[PlacementChange, ...]:
        """Move partitions to these nodes, all or none."""
        return self._session.call(
            self._cluster.reassign(placements, validate_only=validate_only, timeout=timeout), timeout
        )

    def balance(
        self, *, partitions_max: int | None = None, validate_only: bool = False, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> tuple[PlacementChange, ...]:
        """Even the replicas and preferred leaders of each topic out over the nodes, with few moves."""
        return self._session.call(
            self._cluster.balance(partitions_max=partitions_max, validate_only=validate_only, timeout=timeout), timeout
        )

    def recover(
        self,
        topic: str,
        partition: int,
        *,
        from_node: int | None = None,
        from_quarantine: bool | str = False,
        accept_loss: bool = False,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> Recovery:
        """Let a partition go on from what one replica has; without `accept_loss` only say what may be gone."""
        return self._session.call(
            self._cluster.recover(
                topic,
                partition,
                from_node=from_node,
                from_quarantine=from_quarantine,
                accept_loss=accept_loss,
                timeout=timeout,
            ),
            timeout,
        )

    def recover_all(
        self, *, accept_loss: bool = False, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> dict[TopicPartition, Recovery | QuorumlogError]:
        """`recover` every partition whose majority is gone; returns for each what may be gone, or its error."""
        return self._session.call(self._cluster.recover_all(accept_loss=accept_loss, timeout=timeout), timeout)
