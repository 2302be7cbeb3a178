"""Cluster administration: nodes, reassignment and recovery."""

import asyncio
import math
from collections.abc import Mapping, Sequence
from functools import partial

from quorumlog.aio.admin import DEFAULT_TIMEOUT
from quorumlog.aio.cluster import ATTEMPT_SECONDS, Cluster, Deadline, ask_nodes, ask_status
from quorumlog.aio.rpc.channels import Connection
from quorumlog.aio.rpc.requests import ask_metadata
from quorumlog.aio.rpc.starting import once_started
from quorumlog.core.arguments import require_text, require_whole_number
from quorumlog.core.consumer.positions import PARTITION_MAX
from quorumlog.core.recovery import (
    CLUSTER,
    HeldReplica,
    choose_source,
    furthest_replica,
    hint_without_replica,
    is_stalled,
    refuse_led,
    refuse_unknown,
    refuse_while_missing,
    refuse_while_starting,
    replicas_by_partition,
)
from quorumlog.core.status import feature_level, moving_partitions, node_status, placement_changes, unreachable
from quorumlog.descriptions import (
    ClusterStatus,
    MovingPartition,
    NodeDescription,
    NodeStatus,
    PlacementChange,
    Recovery,
)
from quorumlog.errors import (
    InvalidRequest,
    NotLeader,
    Outcome,
    QuorumlogError,
    raise_if_refused,
)
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import TopicPartition
from quorumlog.util.durations import Timeout, limit

COPYING_SECONDS_MAX = 86_400.0
RECOVERED_AT_ONCE = 32
"""How many partitions are recovered concurrently. Each response waits for a sync and a tick on its node."""
LOOK_AGAIN_SECONDS = 1.0
GROUPS_TOPIC = "__groups"
TRANSACTIONS_TOPIC = "__transactions"


FOUNDING_SECONDS = 30.0
"""The time limit of one bootstrap attempt, in which a node finds the others, asks them, and may forward the request."""


class ClusterAdmin:
    """Manages nodes and replicas; available as `client.cluster`."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    async def status(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> ClusterStatus:
        """Return the status of every node. A node that does not answer is listed as unreachable."""
        deadline = Deadline(limit("timeout", timeout))

        async def list_nodes(connection: Connection, seconds: float) -> pb.MetadataResponse:
            call = partial(ask_metadata, no_topics=True)
            return (await self._cluster.prefer_current(call, connection, seconds))[1]

        answer = await self._cluster.ask_anyone(list_nodes, deadline.left())
        leader = answer.cluster_leader.node_id if answer.HasField("cluster_leader") else None
        members = {node.node_id: node for node in answer.nodes}
        told: dict[str, pb.StatusResponse] = {}
        failures: dict[str, QuorumlogError] = {}

        async def ask(address: str) -> None:
            try:
                told[address] = await self._cluster.ask(address, ask_status, deadline.remaining(ATTEMPT_SECONDS))
            except QuorumlogError as error:
                failures[address] = error

        # Without a leader, the node that answered may not know newer members, which have the most data to recover from.
        others = self._cluster.bootstrap if leader is None else ()
        while unasked := {*others, *(node.address for node in members.values())} - {*told, *failures}:
            await asyncio.gather(*map(ask, sorted(unasked)))
            if leader is None:
                named = (node for one in told.values() if one.cluster_id == answer.cluster_id for node in one.nodes)
                members = {node.node_id: node for node in named} | members

        if not told:
            raise_if_refused(failures.values())
        nodes = tuple(
            node_status(node, told[node.address]) if node.address in told else unreachable(node, failures[node.address])
            for _, node in sorted(members.items())
        )
        answered = {node.node_id: told[node.address] for node in nodes if node.reachable}
        told_by = leader if leader in answered else min(answered, default=None)
        moves = answered[told_by] if told_by is not None else pb.StatusResponse()
        return ClusterStatus(
            answer.cluster_id,
            leader,
            nodes,
            moving_partitions(moves),
            feature_level(answered.values()),
            moving_seconds_left=moves.moving_seconds_left if moves.HasField("moving_seconds_left") else None,
        )

    async def moving(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> tuple[MovingPartition, ...]:
        """Return the partitions that are being reassigned or lack replicas."""

        async def call(connection: Connection, seconds: float) -> pb.StatusResponse:
            answer = await ask_status(connection, seconds)
            if answer.cluster_leader.node_id != answer.node_id:
                message = f"node {answer.node_id} does not lead the metadata group"
                raise NotLeader(message, code="NOT_LEADER", leader=answer.cluster_leader.address)
            return answer

        return moving_partitions(await self._cluster.ask_cluster_leader(call, limit("timeout", timeout)))

    async def upgrade(
        self, *, to: int | None = None, validate_only: bool = False, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> tuple[int, int]:
        """Raise the cluster's feature level, and return the level before and after. This cannot be undone.

        Args:
            to: the level; None: the newest.
            validate_only: check the nodes, change nothing.
            timeout: for the answer.

        Raises:
            Fatal: with code UNSUPPORTED_VERSION, if a node is down or its version does not support the level.
        """
        if to is not None and not require_whole_number("to", to, PARTITION_MAX):
            raise InvalidRequest("to=0 is not a feature level", hint="levels count from 1")
        deadline = Deadline(limit("timeout", timeout))
        if to is None:  # a leader that runs an older version would take its own level for the newest
            nodes = (await self.status(timeout=timeout)).nodes
            to = max((node.feature_level_max or 0 for node in nodes), default=0)
        request = pb.UpgradeClusterRequest(feature_level=to, validate_only=validate_only)

        async def call(connection: Connection, seconds: float) -> pb.UpgradeClusterResponse:
            return await connection.admin.UpgradeCluster(request, timeout=seconds)

        answer = await self._cluster.ask_cluster_leader(call, deadline.left())
        return answer.previous_feature_level, answer.feature_level

    async def add(
        self, address: str, *, validate_only: bool = False, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> NodeDescription:
        """Add the uninitialized node at this peer address to the cluster.

        It receives the partitions that lack replicas; call `balance` to give it a share of the others. For an existing
        member, this updates its address, which is needed if most nodes changed address at once.

        Args:
            validate_only: check the request, and change nothing.

        Raises:
            InvalidRequest: there is no uninitialized node at the address, or its node id is taken.
            NotYetAvailable: nothing answers there, and the cluster has no leader to confirm that.
        """

        async def call(connection: Connection, seconds: float) -> pb.AddNodeResponse:
            # The leader may wait twice this long, and must answer before this call times out, or it seems unreachable.
            max_wait_ms = math.ceil(1000 * min(seconds / 3, ATTEMPT_SECONDS))
            request = pb.AddNodeRequest(address=address, validate_only=validate_only, max_wait_ms=max_wait_ms)
            return await connection.admin.AddNode(request, timeout=seconds)

        attempt = partial(self._cluster.ask_cluster_leader, call)
        node = (await once_started(self._cluster, attempt, limit("timeout", timeout))).node
        return NodeDescription(node.node_id, node.address, node.host, node.rack)

    async def remove(self, node_id: int, *, validate_only: bool = False, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Remove a drained node permanently.

        Args:
            validate_only: check the request, and change nothing.

        Raises:
            InvalidRequest: the node still has replicas, or is not a member.
        """
        request = pb.RemoveNodeRequest(node_id=node_id, validate_only=validate_only)

        async def call(connection: Connection, seconds: float) -> pb.RemoveNodeResponse:
            return await connection.admin.RemoveNode(request, timeout=seconds)

        deadline = Deadline(limit("timeout", timeout))
        if not self._cluster.cache.nodes:  # a lazy client
            await self._cluster.connect(deadline.left())
        was_member = node_id in self._cluster.cache.nodes
        try:
            await self._cluster.ask_cluster_leader(call, deadline.left())
        except InvalidRequest as error:
            if validate_only or not was_member or error.outcome is not Outcome.UNKNOWN:
                raise
            members = (await self._cluster.ask_cluster_leader(ask_nodes, deadline.left())).nodes
            if any(node.node_id == node_id for node in members):  # otherwise an earlier attempt has removed it
                raise

    async def drain(
        self, node_id: int, *, end: bool = False, validate_only: bool = False, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> tuple[PlacementChange, ...]:
        """Start moving all replicas off a node, and return the planned moves.

        The node gets no new replicas until the drain is ended. Use `moving` to follow the progress.

        Args:
            node_id: the node to drain.
            end: end the drain, so that the node can get replicas again.
            validate_only: return the moves without starting them.
            timeout: for the answer, not for the moves.

        Raises:
            InvalidRequest: the other nodes cannot take the replicas, or the node is not a member.
        """
        request = pb.DrainNodeRequest(node_id=node_id, end=end, validate_only=validate_only)

        async def call(connection: Connection, seconds: float) -> pb.DrainNodeResponse:
            return await connection.admin.DrainNode(request, timeout=seconds)

        answer = await self._cluster.ask_cluster_leader(call, limit("timeout", timeout))
        return placement_changes(answer.changes)

    async def reassign(
        self,
        placements: Mapping[TopicPartition, Sequence[int]],
        *,
        validate_only: bool = False,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> tuple[PlacementChange, ...]:
        """Start moving partitions to the given nodes, and return the planned moves.

        The first node of each list is the preferred leader, and the list's length becomes the replication factor.
        Either all moves are accepted or none. Use `moving` to follow the progress.

        Args:
            placements: node ids by topic and partition.
            validate_only: check the request, and change nothing.

        Raises:
            InvalidRequest: a node, topic or partition does not exist, or a node cannot take replicas or lacks
                the disk space.
        """
        if not placements:
            raise InvalidRequest("no partition is named", hint="list the partitions to move, or use balance")
        request = pb.ReassignRequest(
            placements=[
                pb.PartitionPlacement(
                    topic=require_text("topic", one.topic, "pass the name as a str"),
                    partition=one.partition,
                    replicas=replicas,
                )
                for one, replicas in placements.items()
            ],
            validate_only=validate_only,
        )
        return await self._reassign(request, timeout)

    async def balance(
        self, *, partitions_max: int | None = None, validate_only: bool = False, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> tuple[PlacementChange, ...]:
        """Start spreading each topic's replicas and preferred leaders evenly, and return the planned moves.

        Args:
            partitions_max: copy at most this many partitions; None copies all at once. When they have moved, call again
                until no moves are returned. Changes of the preferred leader do not count, and a partition may move
                twice. An exchange of two partitions, which evens out bytes, may exceed the limit by one.
            validate_only: return the moves without starting them.
            timeout: for the answer. Use `moving` to follow the progress.

        Raises:
            InvalidRequest: the only moves that are left do not fit on their nodes' disks.
        """
        if partitions_max is not None and partitions_max < 1:
            raise InvalidRequest(f"partitions_max={partitions_max} is out of range", hint="give a number of at least 1")
        return await self._reassign(
            pb.ReassignRequest(validate_only=validate_only, groups_max=partitions_max or 0), timeout
        )

    async def _reassign(self, request: pb.ReassignRequest, timeout: Timeout) -> tuple[PlacementChange, ...]:
        async def call(connection: Connection, seconds: float) -> pb.ReassignResponse:
            return await connection.admin.Reassign(request, timeout=seconds)

        answer = await self._cluster.ask_cluster_leader(call, limit("timeout", timeout))
        return placement_changes(answer.changes)

    async def init(
        self, nodes: Mapping[int, str] | int, *, cluster_id: bytes = b"", timeout: Timeout = DEFAULT_TIMEOUT
    ) -> bytes:
        """Initialize a new cluster and return its id.

        Args:
            nodes: `{node id: peer address}`, including the node at the first bootstrap address. Or the number of nodes,
                which that node then waits for at the addresses in its `peers` setting.
            cluster_id: 16 bytes; random if empty.
            timeout: for the whole call.

        Raises:
            Fatal: with code ALREADY_FOUNDED, if one of the nodes already belongs to a cluster.
        """
        if not nodes or (isinstance(nodes, int) and not 0 < nodes < 1 << 32):
            raise InvalidRequest("no nodes to initialize the cluster with", hint="name each by its id and peer address")
        request = pb.InitClusterRequest(cluster_id=cluster_id)

        async def call(connection: Connection, seconds: float) -> pb.InitClusterResponse:
            return await connection.admin.InitCluster(request, timeout=seconds)

        seconds = limit("timeout", timeout)
        if isinstance(nodes, int):
            request.expected_nodes = nodes
            return (await self._cluster.ask_anyone(call, seconds, FOUNDING_SECONDS)).cluster_id
        request.nodes.extend(pb.FoundingNode(node_id=number, address=address) for number, address in nodes.items())

        async def attempt(left: float | None) -> pb.InitClusterResponse:
            return await self._cluster.ask(self._cluster.bootstrap[0], call, 3600.0 if left is None else left)

        return (await once_started(self._cluster, attempt, seconds)).cluster_id

    async def recover(
        self,
        topic: str,
        partition: int,
        *,
        from_node: int | None = None,
        from_quarantine: bool | str = False,
        accept_loss: bool = False,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> Recovery:
        """Restart a partition from one replica, after a majority of its replicas has lost its data.

        Without `accept_loss`, this only reports which records may be lost.

        Args:
            topic: the topic's name; internal topics are allowed.
            partition: the partition's number.
            from_node: the node whose replica to use; by default the reachable one with the most recent log.
            from_quarantine: use a database that `from_node` has quarantined: True for the only one that has the
                partition, or a folder such as "quarantine/0001-wiped". The copy continues after `timeout`.
            accept_loss: carry out the recovery.
            timeout: for the whole call.

        Raises:
            InvalidRequest: the partition does not exist, has a leader, or has no reachable replica. Also if the most
                recent replica is damaged and another is not; choose with `from_node` then.
            NotYetAvailable: `from_node`, or any node if it is not given, is still opening its database.
        """
        deadline = Deadline(limit("timeout", timeout))
        if from_quarantine and from_node is None:
            raise InvalidRequest("recovering from quarantine needs a node", hint="name the node: --from NODE_ID")
        nodes = (await self.status(timeout=deadline.left())).nodes
        place = TopicPartition(topic, partition)
        replicas = replicas_by_partition(nodes).get(place, [])
        refuse_led(place, replicas)
        if from_node is None and (undecided := refuse_while_starting(nodes)) is not None:
            raise undecided
        held = [one for one in replicas if from_node in (None, one.node.node_id)]
        best = next((node for node in nodes if node.node_id == from_node), None)
        if from_node is not None and best is None:
            raise InvalidRequest(f"node {from_node} is not a member", hint="quorumlog cluster status lists the members")
        if best is not None and not best.reachable:
            silent = f"node {from_node} does not answer: {best.error}"
            raise refuse_while_starting([best]) or InvalidRequest(silent, hint="start it, or name another")
        if best is None or not from_quarantine:
            best = furthest_replica(held).node if held else None
        if best is None:
            # Use a full timeout: unreachable nodes may have used up the remaining time.
            refuse_unknown(place, await self._partitions(deadline.timeout))
            who = "no node that answers has a" if from_node is None else f"node {from_node} has no"
            raise InvalidRequest(f"{who} replica of {place}", hint=hint_without_replica(place))
        request = pb.RecoverRequest(
            topic=topic,
            partition=partition,
            accept_loss=accept_loss,
            from_quarantine=bool(from_quarantine),
            folder=from_quarantine if isinstance(from_quarantine, str) else "",
        )
        seconds = deadline.remaining(COPYING_SECONDS_MAX if from_quarantine else ATTEMPT_SECONDS)
        return await self._recover(best, request, seconds)

    async def recover_all(
        self, *, accept_loss: bool = False, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> dict[TopicPartition, Recovery | QuorumlogError]:
        """Recover every partition that has lost its majority, starting with `__cluster`.

        Each uses its most recent replica. Two kinds get an error instead and need `recover`: a partition of which no
        reachable node has data, and a leaderless one with a majority and damaged entries, which may yet be repaired.

        Args:
            accept_loss: carry out the recoveries.
            timeout: for finding the partitions, and again for each one.

        Returns:
            For each partition, what may be lost, or its error. One error does not stop the others.

        Raises:
            NotYetAvailable: a node is still opening its database, or may only be restarting. Nothing was changed.
        """
        seconds = limit("timeout", timeout)
        lost = await self._stalled(Deadline(seconds))
        room = asyncio.Semaphore(RECOVERED_AT_ONCE)

        async def recover(place: TopicPartition) -> Recovery | QuorumlogError:
            request = pb.RecoverRequest(topic=place.topic, partition=place.partition, accept_loss=accept_loss)
            try:
                node = choose_source(place, lost[place])
                async with room:
                    return await self._recover(node, request, Deadline(seconds).remaining(ATTEMPT_SECONDS))
            except QuorumlogError as error:
                return error

        first = {CLUSTER: await recover(CLUSTER)} if CLUSTER in lost else {}
        rest = [place for place in lost if place != CLUSTER]
        return first | dict(zip(rest, await asyncio.gather(*map(recover, rest)), strict=True))

    async def _partitions(self, timeout: float | None) -> set[TopicPartition]:
        """Return the partitions that one node knows, including internal ones. This needs no leader."""

        async def metadata(connection: Connection, seconds: float) -> pb.MetadataResponse:
            answer = await connection.log.Metadata(pb.MetadataRequest(), timeout=seconds)
            if answer.catalogue_version:  # or it knows of no topic at all
                internal = await connection.log.Metadata(
                    pb.MetadataRequest(topics=[GROUPS_TOPIC, TRANSACTIONS_TOPIC]), timeout=seconds
                )
                answer.topics.extend(internal.topics)
            return answer

        topics = (await self._cluster.ask_anyone(metadata, timeout)).topics
        return {CLUSTER, *(TopicPartition(topic.name, one.partition) for topic in topics for one in topic.partitions)}

    async def _stalled(self, deadline: Deadline) -> dict[TopicPartition, list[HeldReplica]]:
        """The remaining replicas of partitions that may fail to elect, once each node has answered or is gone."""
        named = await self._partitions(deadline.left())
        while True:
            # Use a full timeout: with no time left, a healthy node would seem unreachable.
            nodes = (await self.status(timeout=deadline.timeout)).nodes
            found = replicas_by_partition(nodes)
            # The node that has named the topics may be behind.
            places = named | {place for place, held in found.items() if any(one.replica.wanted for one in held)}
            lost = {place: held for place in sorted(places) if is_stalled(held := found.get(place, []))}
            undecided = refuse_while_starting(nodes) or refuse_while_missing(nodes)
            if not lost or undecided is None:
                return lost
            if deadline.passed:
                raise undecided
            self._cluster.waiting(undecided, deadline.began)
            await asyncio.sleep(deadline.remaining(LOOK_AGAIN_SECONDS))

    async def _recover(self, node: NodeStatus, request: pb.RecoverRequest, seconds: float) -> Recovery:
        async def call(connection: Connection, seconds: float) -> pb.RecoverResponse:
            return await connection.admin.Recover(request, timeout=seconds)

        told = await self._cluster.ask(node.address, call, seconds)
        return Recovery(
            request.topic,
            request.partition,
            told.from_node_id,
            told.last_index,
            told.first_offset_in_doubt,
            told.from_folder or None,
            told.damaged_entries,
        )

    async def transfer(
        self,
        topic: str,
        partition: int,
        to_node_id: int,
        *,
        temporary: bool = False,
        validate_only: bool = False,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> bool:
        """Transfer a partition's leadership to another replica, and wait until that replica leads.

        It becomes the preferred leader, until the partition is transferred or reassigned again. Another replica leads
        only while it is down or much slower. Returns whether it becomes that, so False with `temporary`.

        Args:
            temporary: keep the preferred leader, which takes the leadership back within seconds.
            validate_only: only check the request.

        Raises:
            InvalidRequest: the topic is `__cluster`.
            QuorumlogError: the transfer did not finish within `timeout`, but still may. The message names the leader.
        """
        if topic == CLUSTER.topic:
            raise InvalidRequest(
                f"the leader of the metadata group {topic} cannot be chosen manually",
                hint="to move it, restart the node that leads it",
            )
        deadline = Deadline(limit("timeout", timeout))
        await self._cluster.topic(topic, deadline.left())
        request = pb.TransferLeadershipRequest(
            topic=topic, partition=partition, to_node_id=to_node_id, validate_only=validate_only, prefer=not temporary
        )

        async def call(connection: Connection, seconds: float) -> pb.TransferLeadershipResponse:
            return await connection.admin.TransferLeadership(request, timeout=seconds)

        await self._cluster.ask_partition_leader(topic, partition, call, deadline.left())
        return request.prefer
