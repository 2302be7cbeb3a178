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
    """Manages topics; available as `client.topics`."""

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
        """Create a topic and return its description."""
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
        """Return all topics except the internal ones, sorted by name."""
        return self._session.call(self._topics.list(timeout=timeout), timeout)

    def describe(self, name: str, *, timeout: Timeout = DEFAULT_TIMEOUT) -> TopicDescription:
        """Return a topic with all its settings, including defaults."""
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
        """Change a topic's settings, or `reset` them to their defaults, and return the new description."""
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
        """Delete a topic and its records permanently."""
        self._session.call(self._topics.delete(name, if_exists=if_exists, timeout=timeout), timeout)


class GroupsFace:
    """Manages consumer groups; available as `client.groups`."""

    def __init__(self, session: Session) -> None:
        self._session = session

    @property
    def _groups(self) -> Groups:
        return self._session.client.groups

    def list(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> "list[GroupSummary]":
        """Return all groups, sorted by name. Retries until every coordinator has answered."""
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
        """Set a group's committed offsets in one topic, and return them by partition."""
        return self._session.call(self._groups.reset(group, topic, to=to, timeout=timeout), timeout)

    def delete(self, group: str, *, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Delete a group and its committed offsets."""
        self._session.call(self._groups.delete(group, timeout=timeout), timeout)


class ClusterFace:
    """Manages nodes and replicas; available as `client.cluster`."""

    def __init__(self, session: Session) -> None:
        self._session = session

    @property
    def _cluster(self) -> ClusterAdmin:
        return self._session.client.cluster

    def status(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> ClusterStatus:
        """Return the status of every node. A node that does not answer is listed as unreachable."""
        return self._session.call(self._cluster.status(timeout=timeout), timeout)

    def init(
        self, nodes: Mapping[int, str] | int, *, cluster_id: bytes = b"", timeout: Timeout = DEFAULT_TIMEOUT
    ) -> bytes:
        """Initialize a new cluster and return its id."""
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
        """Transfer a partition's leadership to another replica, and wait until that replica leads."""
        self._session.call(
            self._cluster.transfer(topic, partition, to_node_id, validate_only=validate_only, timeout=timeout), timeout
        )

    def moving(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> tuple[MovingPartition, ...]:
        """Return the partitions that are being reassigned or lack replicas."""
        return self._session.call(self._cluster.moving(timeout=timeout), timeout)

    def upgrade(
        self, *, to: int | None = None, validate_only: bool = False, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> tuple[int, int]:
        """Raise the cluster's feature level, and return the level before and after. This cannot be undone."""
        return self._session.call(self._cluster.upgrade(to=to, validate_only=validate_only, timeout=timeout), timeout)

    def add(self, address: str, *, validate_only: bool = False, timeout: Timeout = DEFAULT_TIMEOUT) -> NodeDescription:
        """Add the uninitialized node at this peer address to the cluster."""
        return self._session.call(self._cluster.add(address, validate_only=validate_only, timeout=timeout), timeout)

    def remove(self, node_id: int, *, validate_only: bool = False, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Remove a drained node permanently."""
        self._session.call(self._cluster.remove(node_id, validate_only=validate_only, timeout=timeout), timeout)

    def drain(
        self, node_id: int, *, end: bool = False, validate_only: bool = False, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> tuple[PlacementChange, ...]:
        """Start moving all replicas off a node, and return the planned moves."""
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
        """Start moving partitions to the given nodes, and return the planned moves."""
        return self._session.call(
            self._cluster.reassign(placements, validate_only=validate_only, timeout=timeout), timeout
        )

    def balance(
        self, *, partitions_max: int | None = None, validate_only: bool = False, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> tuple[PlacementChange, ...]:
        """Start spreading each topic's replicas and preferred leaders evenly, and return the planned moves."""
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
        """Restart a partition from one replica, after a majority of its replicas has lost its data."""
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
        """Recover every partition that has lost its majority, starting with `__cluster`."""
        return self._session.call(self._cluster.recover_all(accept_loss=accept_loss, timeout=timeout), timeout)
