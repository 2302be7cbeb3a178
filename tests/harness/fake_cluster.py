"""A test double at the network border: two gRPC nodes in one process over the model log.

It has just enough of the contract for the client; what real nodes do is tested with real nodes.
"""

# ruff: noqa: N802 - the names of calls are the contract's

import asyncio
import math
import threading
from collections.abc import AsyncIterator, Callable
from typing import Any, Self

import grpc

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import client_pb2_grpc as pb_grpc
from quorumlog.proto.errors import make_error
from tests.harness.model_log import ModelPartition, columns_of

VERSION = "0.9.0"


class FakeGroup:
    """Members, who owns what, and committed offsets. A partition moves only after its owner has released it."""

    def __init__(self) -> None:
        self.members: dict[str, asyncio.Queue[pb.GroupResponse]] = {}
        self.owner: dict[tuple[str, int], str] = {}
        self.releasing: set[tuple[str, int]] = set()
        self.committed: dict[tuple[str, int], tuple[int, int | None]] = {}
        self.epoch = 0
        self.joins = 0
        self.commits: list[tuple[str, int, int]] = []
        self.roll_calls: dict[str, int] = {}
        """By member: the number of its unanswered roll call."""

    def answer_roll_calls(self) -> None:
        """They wait while a partition is on its way to another member."""
        while self.roll_calls and not self.releasing:
            member, number = self.roll_calls.popitem()
            if member in self.members:
                self.members[member].put_nowait(pb.GroupResponse(roll_call=number))


class FakeCluster:
    """Two nodes on free ports of this machine, in a thread of their own; a context manager."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self.addresses: list[str] = []
        self.cluster_id = b"c" * 16
        self.misled = threading.Event()
        """Somebody wanted another cluster."""
        self.topics: dict[str, list[ModelPartition]] = {}
        self.groups: dict[str, FakeGroup] = {}
        self.producers = 0
        self.hold_acks: asyncio.Event | None = None
        self.hold_node = ""
        self.hold_topics: asyncio.Event | None = None
        self.fetch_seconds = 0.0
        self.request_bytes_max = math.inf
        """What is larger never arrives, as over a link that would take too long for it."""
        self.lost_answers = 0
        self.refuse: Callable[[pb.PartitionBatch], pb.Error | None] = lambda batch: None
        self.limits: dict[str, int] = {}
        self.behind = ""
        self.cut_off = ""
        self.adrift = ""
        """The node that hears no leader of the metadata, and tells of topics that were deleted since."""
        self.outsider = ""
        """The node that is no member, not yet or not any more."""
        self.questions = 0
        self.refuse_changes: pb.Error | None = None
        self.altered: list[bytes] = []
        self.requests: list[list[int]] = []
        self.pongs = 0
        self.call_log: list[str] = []
        self.news = asyncio.Event()
        self.denied = asyncio.Event()
        self._servers: list[grpc.aio.Server] = []

    @property
    def bootstrap(self) -> str:
        return ",".join(self.addresses)

    def __enter__(self) -> Self:
        self.thread.start()
        self.run(self._start())
        return self

    def __exit__(self, *exc: object) -> None:
        self.run(self._stop())
        self.run(self._unwind())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
        self.loop.close()

    def restart(self) -> None:
        """Start nodes anew at the same addresses: every connection breaks."""
        self.stop()
        self.run(self._start())

    def stop(self) -> None:
        """End all nodes until they are restarted."""
        self.run(self._stop())
        self._servers.clear()

    def run(self, work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(20)

    async def _unwind(self) -> None:
        """End what is left of calls. Collected in some later test, gRPC would print their tracebacks there."""
        while left := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in left:
                task.cancel()
            await asyncio.wait(left)

    async def _start(self) -> None:
        addresses, self.addresses = self.addresses or ["127.0.0.1:0"] * 2, []
        for address in addresses:
            server = grpc.aio.server()
            node = FakeNode(self)  # type: ignore[abstract] # calls that are not tested are not there
            pb_grpc.add_LogServicer_to_server(node, server)
            pb_grpc.add_GroupsServicer_to_server(node, server)
            pb_grpc.add_AdminServicer_to_server(node, server)
            node.address = f"127.0.0.1:{server.add_insecure_port(address)}"
            self.addresses.append(node.address)
            await server.start()
            self._servers.append(server)

    async def _stop(self) -> None:
        for held in (self.hold_acks, self.hold_topics):
            if held is not None:
                held.set()
        await asyncio.gather(*(server.stop(None) for server in self._servers))

    def create(self, name: str, partitions: int, topic_id: bytes = b"") -> list[ModelPartition]:
        topic_id = (topic_id or name.encode()).ljust(16, b"0")
        self.topics[name] = [
            ModelPartition(name, topic_id, n, self.addresses[n % 2], leader_id=n % 2 + 1) for n in range(partitions)
        ]
        return self.topics[name]

    def recreate(self, topic: str, group: str) -> None:
        """Delete a topic and create it again. As with real nodes, the group's members are denied the old one before
        they hear of it; here they have even come again.
        """

        async def recreate() -> None:
            self.create(topic, len(self.topics[topic]), b"again")
            self.wake()
            for _ in range(2):
                self.denied.clear()
                await self.denied.wait()
            self.groups[group].committed.clear()
            self.rebalance(self.groups[group], sorted(self.topics))

        asyncio.run_coroutine_threadsafe(recreate(), self.loop)

    def wake(self) -> None:
        """Let long polls look again."""

        def wake() -> None:
            self.news.set()
            self.news = asyncio.Event()

        self.loop.call_soon_threadsafe(wake)

    def values(self, topic: str) -> list[bytes]:
        return [value for partition in self.topics[topic] for value in partition.values()]

    def ping(self, group: str) -> None:
        """Ping every member of a group."""

        def ping() -> None:
            for queue in self.groups[group].members.values():
                queue.put_nowait(pb.GroupResponse(ping=42))

        self.loop.call_soon_threadsafe(ping)

    # -- groups

    def rebalance(self, group: FakeGroup, topics: list[str]) -> None:
        group.epoch += 1
        members = sorted(group.members)
        wanted: dict[tuple[str, int], str] = {}
        everything = [(topic, p.number) for topic in topics for p in self.topics[topic]]
        for index, tp in enumerate(everything):
            if members:
                wanted[tp] = members[index % len(members)]
        for tp, owner in list(group.owner.items()):
            if owner not in group.members:
                del group.owner[tp]
                group.releasing.discard(tp)
            elif wanted.get(tp) != owner:
                group.releasing.add(tp)
        for tp, member in wanted.items():
            group.owner.setdefault(tp, member)
        for member, queue in group.members.items():
            mine = [tp for tp, owner in group.owner.items() if owner == member]
            queue.put_nowait(
                pb.GroupResponse(
                    assignment=pb.GroupAssignment(
                        group_epoch=group.epoch,
                        member_epoch=group.epoch,
                        assigned=[self._position(group, tp) for tp in mine if tp not in group.releasing],
                        revoked=[self._tp(tp) for tp in mine if tp in group.releasing],
                    )
                )
            )
        group.answer_roll_calls()

    def _tp(self, tp: tuple[str, int]) -> pb.TopicPartition:
        return pb.TopicPartition(topic_id=self.topics[tp[0]][0].topic_id, topic=tp[0], partition=tp[1])

    def _position(self, group: FakeGroup, tp: tuple[str, int]) -> pb.OffsetAndEpoch:
        offset, epoch = group.committed.get(tp, (-1, None))
        return pb.OffsetAndEpoch(partition=self._tp(tp), offset=offset, leader_epoch=epoch)


class FakeNode(pb_grpc.LogServicer, pb_grpc.GroupsServicer, pb_grpc.AdminServicer):
    """One node; both are alike but for what they lead."""

    def __init__(self, cluster: FakeCluster) -> None:
        self.cluster = cluster
        self.address = ""

    async def Hello(self, request: pb.HelloRequest, context: Any) -> pb.HelloResponse:
        if request.cluster_id not in (b"", self.cluster.cluster_id):
            self.cluster.misled.set()
            return pb.HelloResponse(error=make_error(pb.WRONG_CLUSTER, "this is another cluster"))
        return pb.HelloResponse(protocol_version=1, cluster_id=self.cluster.cluster_id, node_id=1, version=VERSION)

    async def Metadata(self, request: pb.MetadataRequest, context: Any) -> pb.MetadataResponse:
        cluster = self.cluster
        if self.address == cluster.outsider:
            return pb.MetadataResponse(error=make_error(pb.NOT_A_MEMBER, f"{self.address} is no member"))
        names = [] if request.no_topics else list(request.topics) or list(cluster.topics)
        cluster.questions += bool(names)
        if names and cluster.hold_topics is not None:
            await cluster.hold_topics.wait()
        heard = [self.address] if self.address == cluster.cut_off else cluster.addresses
        nodes = [pb.NodeInfo(node_id=n + 1, address=a, up=a in heard) for n, a in enumerate(cluster.addresses)]
        leader = pb.Leader(node_id=1, address=cluster.addresses[0], leader_epoch=1)
        return pb.MetadataResponse(
            cluster_id=cluster.cluster_id,
            nodes=[node for node in nodes if node.address != cluster.outsider],
            topics=[self.topic(name) for name in names],
            cluster_leader=None if self.address == cluster.adrift else leader,
        )

    def topic(self, name: str) -> pb.TopicMetadata:
        partitions = self.cluster.topics.get(name)
        if partitions is None:
            return pb.TopicMetadata(name=name, error=make_error(pb.UNKNOWN_TOPIC, f"no topic {name!r}", name=name))
        if self.address == self.cluster.behind:
            return pb.TopicMetadata(name=name, error=make_error(pb.NOT_YET_AVAILABLE, f"{name!r} is not known here"))
        return pb.TopicMetadata(
            name=name,
            topic_id=b"d" * 16 if self.address == self.cluster.adrift else partitions[0].topic_id,
            configs={"max.message.bytes": str(self.cluster.limits[name])} if name in self.cluster.limits else None,
            partitions=[
                pb.PartitionMetadata(
                    partition=p.number,
                    replicas=range(1, len(self.cluster.addresses) + 1),
                    leader=pb.Leader(node_id=p.leader_id, address=p.leader, leader_epoch=p.leader_epoch)
                    if p.leader and self.address != self.cluster.cut_off
                    else None,
                )
                for p in partitions
            ],
        )

    async def InitProducer(self, request: pb.InitProducerRequest, context: Any) -> pb.InitProducerResponse:
        self.cluster.producers += 1
        return pb.InitProducerResponse(producer_id=self.cluster.producers, producer_epoch=0)

    async def Produce(
        self, requests: AsyncIterator[pb.ProduceRequest], context: Any
    ) -> AsyncIterator[pb.ProduceResponse]:
        cluster = self.cluster
        async for request in requests:
            if request.ByteSize() > cluster.request_bytes_max:
                await asyncio.Event().wait()
            cluster.requests.append([part.batch.count for part in request.batches])
            results = [self.produce(request, index) for index in range(len(request.batches))]
            await self.answer(context)
            if cluster.hold_acks is not None and cluster.hold_node in ("", self.address):
                await cluster.hold_acks.wait()
            yield pb.ProduceResponse(results=results)

    async def answer(self, context: Any) -> None:
        """Break the connection instead, as often as was asked for: what was to be done is done."""
        if self.cluster.lost_answers:
            self.cluster.lost_answers -= 1
            await context.abort(grpc.StatusCode.UNAVAILABLE, "the connection breaks before the answer")

    def find(
        self, wanted: pb.PartitionBatch | pb.FetchPartition | pb.ListOffsetsPartition
    ) -> tuple[ModelPartition, pb.Error | None]:
        """The partition that a request means, and why this node cannot answer for it."""
        for partition in self.cluster.topics.get(wanted.topic, []):
            if (partition.topic_id, partition.number) == (wanted.topic_id, wanted.partition):
                return partition, partition.leads(self.address)
        self.cluster.denied.set()
        error = make_error(pb.UNKNOWN_TOPIC, f"topic id {wanted.topic_id.hex()} does not exist")
        return ModelPartition(wanted.topic, wanted.topic_id, wanted.partition), error

    def produce(self, request: pb.ProduceRequest, index: int) -> pb.ProduceResult:
        part = request.batches[index]
        result = pb.ProduceResult(correlation_id=request.correlation_id, batch=index)
        partition, error = self.find(part)
        error = error or self.cluster.refuse(part)
        if error is None:
            error, result.base_offset, result.duplicate = partition.produce(part.batch, part.attempt)
            self.cluster.wake()
        if error is not None:
            result.error.CopyFrom(error)
        return result

    async def Fetch(self, request: pb.FetchRequest, context: Any) -> pb.FetchResponse:
        news = self.cluster.news
        response = self.fetch(request)
        await asyncio.sleep(self.cluster.fetch_seconds)
        if not any(part.batches or part.HasField("error") for part in response.partitions):
            try:
                await asyncio.wait_for(news.wait(), request.max_wait_ms / 1000)
            except TimeoutError:
                return response
            return self.fetch(request)
        return response

    async def Subscribe(self, requests, context):
        session = {}
        async for message in requests:
            request = message.fetch.request
            for one in message.fetch.remove:
                session.pop((one.topic_id, one.partition), None)
            named = {(one.topic_id, one.partition): one for one in request.partitions}
            session |= named
            whole = pb.FetchRequest(partitions=session.values(), max_wait_ms=request.max_wait_ms)
            found = await self.Fetch(whole, context)
            response = pb.FetchResponse(error=found.error if found.HasField("error") else None)
            for part in found.partitions:
                if part.batches or part.HasField("error") or (part.topic_id, part.partition) in named:
                    response.partitions.append(part)
                if part.HasField("error"):
                    del session[part.topic_id, part.partition]
            yield response

    def fetch(self, request: pb.FetchRequest) -> pb.FetchResponse:
        response = pb.FetchResponse()
        for wanted in request.partitions:
            partition, error = self.find(wanted)
            part = response.partitions.add(topic=wanted.topic, topic_id=wanted.topic_id, partition=wanted.partition)
            if error is None and wanted.last_leader_epoch > partition.leader_epoch:
                error = make_error(pb.DIVERGED, "the logs part", end_offset=1, leader_epoch=partition.leader_epoch)
            if error is None and not partition.log_start_offset <= wanted.offset <= partition.next_offset:
                error = make_error(
                    pb.OUT_OF_RANGE,
                    f"offset {wanted.offset} is not in the log",
                    log_start_offset=partition.log_start_offset,
                    log_end_offset=partition.next_offset,
                )
            if error is not None:
                part.error.CopyFrom(error)
                continue
            part.high_watermark = partition.next_offset
            size = 0
            for batch in partition.batches:
                if batch.base_offset + batch.count > wanted.offset and size < wanted.max_bytes:
                    part.batches.append(batch)
                    size += len(batch.payload)
        return response

    async def ListOffsets(self, request: pb.ListOffsetsRequest, context: Any) -> pb.ListOffsetsResponse:
        response = pb.ListOffsetsResponse()
        for wanted in request.partitions:
            partition, error = self.find(wanted)
            listed = response.offsets.add(topic_id=wanted.topic_id, topic=wanted.topic, partition=wanted.partition)
            if error is not None:
                listed.error.CopyFrom(error)
                continue
            listed.leader_epoch = partition.leader_epoch
            if wanted.WhichOneof("position") == "earliest":
                listed.offset = partition.log_start_offset
            elif wanted.WhichOneof("position") == "latest":
                listed.offset = partition.next_offset
            else:
                listed.offset = partition.next_offset
                for batch in reversed(partition.batches):
                    for index, stamp in reversed(list(enumerate(columns_of(batch).timestamps_ms))):
                        if stamp >= wanted.timestamp_ms:
                            listed.offset = batch.base_offset + index
        return response

    # -- admin

    async def CreateTopic(self, request: pb.CreateTopicRequest, context: Any) -> pb.CreateTopicResponse:
        if self.cluster.refuse_changes is not None:
            return pb.CreateTopicResponse(error=self.cluster.refuse_changes)
        if request.name in self.cluster.topics:
            error = make_error(pb.TOPIC_EXISTS, f"topic {request.name!r} exists")
            return pb.CreateTopicResponse(error=error)
        self.cluster.create(request.name, request.partitions or 1)
        if "max.message.bytes" in request.configs:
            self.cluster.limits[request.name] = int(request.configs["max.message.bytes"])
        await self.answer(context)
        return pb.CreateTopicResponse(topic=self.topic(request.name))

    async def DescribeTopic(self, request: pb.DescribeTopicRequest, context: Any) -> pb.DescribeTopicResponse:
        topic = self.topic(request.name)
        return pb.DescribeTopicResponse(error=topic.error if topic.HasField("error") else None, topic=topic)

    async def AlterTopic(self, request: pb.AlterTopicRequest, context: Any) -> pb.AlterTopicResponse:
        if self.cluster.refuse_changes is not None:
            return pb.AlterTopicResponse(error=self.cluster.refuse_changes)
        topic = self.topic(request.name)
        if request.topic_id not in (b"", topic.topic_id):
            return pb.AlterTopicResponse(error=make_error(pb.UNKNOWN_TOPIC, f"{request.name!r} has another id"))
        self.cluster.altered.append(topic.topic_id)
        await self.answer(context)
        return pb.AlterTopicResponse(topic=topic)

    async def DeleteTopic(self, request: pb.DeleteTopicRequest, context: Any) -> pb.DeleteTopicResponse:
        if self.cluster.refuse_changes is not None:
            return pb.DeleteTopicResponse(error=self.cluster.refuse_changes)
        topic = self.topic(request.name)
        if topic.HasField("error") or request.topic_id not in (b"", topic.topic_id):
            error = make_error(pb.UNKNOWN_TOPIC, f"no topic {request.name!r} with id {request.topic_id.hex()}")
            # As a node does it: a call that fails as a whole ends with a status, the error in its trailing metadata.
            context.set_trailing_metadata((("quorumlog-error-bin", error.SerializeToString()),))
            await context.abort(grpc.StatusCode.NOT_FOUND, error.message)
        del self.cluster.topics[request.name]
        await self.answer(context)
        return pb.DeleteTopicResponse()

    # -- groups: coordinated by the second node

    async def FindCoordinator(self, request: pb.FindCoordinatorRequest, context: Any) -> pb.FindCoordinatorResponse:
        leader = pb.Leader(node_id=2, address=self.cluster.addresses[1], leader_epoch=1)
        return pb.FindCoordinatorResponse(coordinator=leader)

    async def GroupSession(
        self, requests: AsyncIterator[pb.GroupRequest], context: Any
    ) -> AsyncIterator[pb.GroupResponse]:
        join = (await anext(aiter(requests))).join
        group = self.cluster.groups.setdefault(join.group, FakeGroup())
        group.joins += 1
        member = join.member_id or f"member-{group.joins}"
        queue: asyncio.Queue[pb.GroupResponse] = asyncio.Queue(maxsize=100)
        for tp in join.owned:
            group.owner.setdefault((tp.topic, tp.partition), member)
        group.members[member] = queue
        topics = list(join.topics)
        queue.put_nowait(
            pb.GroupResponse(
                joined=pb.GroupJoined(member_id=member, member_epoch=group.epoch, session_timeout_ms=10_000)
            )
        )
        self.cluster.rebalance(group, topics)
        reader = asyncio.ensure_future(self.read(requests, group, member, topics, queue))
        try:
            while True:
                response = await queue.get()
                if not response.WhichOneof("message"):
                    return
                yield response
        finally:
            reader.cancel()
            if group.members.get(member) is queue:
                del group.members[member]
                self.cluster.rebalance(group, topics)

    async def read(
        self,
        requests: AsyncIterator[pb.GroupRequest],
        group: FakeGroup,
        member: str,
        topics: list[str],
        queue: asyncio.Queue[pb.GroupResponse],
    ) -> None:
        async for request in requests:
            kind = request.WhichOneof("message")
            if kind == "pong":
                self.cluster.pongs += 1
            elif kind == "commit":
                results = []
                for entry in request.commit.offsets:
                    tp = (entry.partition.topic, entry.partition.partition)
                    result = pb.OffsetAndEpoch(partition=entry.partition, offset=entry.offset)
                    if group.owner.get(tp) == member:
                        epoch = entry.leader_epoch if entry.HasField("leader_epoch") else None
                        group.committed[tp] = (entry.offset, epoch)
                        group.commits.append((member, tp[1], entry.offset))
                    else:
                        result.error.CopyFrom(make_error(pb.PARTITION_NOT_OWNED, f"{tp} is not yours"))
                    results.append(result)
                committed = pb.GroupCommitted(commit_id=request.commit.commit_id, results=results)
                queue.put_nowait(pb.GroupResponse(committed=committed))
            elif kind == "release":
                for released in request.release.partitions:
                    group.releasing.discard((released.topic, released.partition))
                    group.owner.pop((released.topic, released.partition), None)
                self.cluster.rebalance(group, topics)
            elif kind == "roll_call":
                group.roll_calls[member] = request.roll_call
                group.answer_roll_calls()
            elif kind == "leave":
                queue.put_nowait(pb.GroupResponse())

    async def ListGroups(self, request: pb.ListGroupsRequest, context: Any) -> pb.ListGroupsResponse:
        if self.address != self.cluster.addresses[1]:
            return pb.ListGroupsResponse(partition_count=1)
        mine = self.cluster.groups.items()
        groups = [pb.GroupSummary(group=n, state="stable", members=len(g.members)) for n, g in mine]
        return pb.ListGroupsResponse(groups=groups, partitions=[0], partition_count=1)

    async def DescribeGroup(self, request: pb.DescribeGroupRequest, context: Any) -> pb.DescribeGroupResponse:
        group = self.cluster.groups.get(request.group)
        if group is None:
            return pb.DescribeGroupResponse(error=make_error(pb.UNKNOWN_GROUP, f"no group {request.group!r}"))
        offsets = [self.cluster._position(group, tp) for tp in group.committed]
        return pb.DescribeGroupResponse(group=request.group, state="stable", offsets=offsets)

    async def CommitOffsets(self, request: pb.CommitOffsetsRequest, context: Any) -> pb.CommitOffsetsResponse:
        group = self.cluster.groups.setdefault(request.group, FakeGroup())
        if group.members:
            error = make_error(pb.GROUP_NOT_EMPTY, f"group {request.group!r} has members")
            return pb.CommitOffsetsResponse(error=error)
        answer = pb.CommitOffsetsResponse()
        for entry in request.offsets:
            result = answer.results.add(partition=entry.partition, offset=entry.offset)
            if entry.partition.topic_id == self.topic(entry.partition.topic).topic_id:
                epoch = entry.leader_epoch if entry.HasField("leader_epoch") else None
                group.committed[(entry.partition.topic, entry.partition.partition)] = (entry.offset, epoch)
            else:
                result.error.CopyFrom(make_error(pb.UNKNOWN_TOPIC, "no topic has this id"))
        return answer

    async def DeleteGroup(self, request: pb.DeleteGroupRequest, context: Any) -> pb.DeleteGroupResponse:
        if self.cluster.groups.pop(request.group, None) is None:
            return pb.DeleteGroupResponse(error=make_error(pb.UNKNOWN_GROUP, f"no group {request.group!r}"))
        await self.answer(context)
        return pb.DeleteGroupResponse()
