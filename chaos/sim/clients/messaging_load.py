"""Clients of `Publish` and `Consume` behind a load balancer: each call goes to any node."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from quorumlog.chaos.sim.clients.workload import Workload
from quorumlog.chaos.sim.cluster.channel import Stream
from quorumlog.chaos.sim.cluster.committed_metadata import CommittedMetadata
from quorumlog.chaos.sim.cluster.node import CALLER, SimNode
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.messaging.publishing import publish
from quorumlog.node.api.messaging.stream import HEARTBEAT_SECONDS, ConsumeStream
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import messaging_pb2 as mp

TOPIC: Final = "payments"
PARTITIONS: Final = 2
GROUP: Final = "streamers"
REPEAT_SECONDS: Final = 100.0
"""A request that is repeated for longer may have left the window of request ids, and so be stored twice."""


class _Listener:
    """The node's end of a stream. As over gRPC, an error is its last response."""

    def __init__(self, world: World, node: SimNode, api: ClientApi, send: Callable[[object], None], _: object) -> None:
        self._world = world
        self._node = node
        self._broker = node.broker
        self._send = send
        self._stream = ConsumeStream(api, CALLER, "simulator", partial(world.after, 0, self._wake))
        self.on_request, self.close = self._stream.on_request, self._stream.close

    def _wake(self) -> None:
        if self._node.broker is self._broker:
            self._node.enter(self._write)

    def _write(self) -> None:
        while (response := self._stream.take()) is not None:
            self._send(response)
        if self._stream.error is not None:
            self._send(self._stream.error)


class MessagingLoad(Workload):
    """Nothing is lost or stored twice, and a message is delivered only after the previous one of its key was acked."""

    def __init__(self, world: World, metadata: CommittedMetadata, replicas: int) -> None:
        super().__init__(world, metadata)
        create_topic(world, TOPIC, PARTITIONS, replicas=replicas)
        self._previous: dict[bytes, bytes | None] = {}
        """For each value that was sent, the one before it with its key."""
        self._latest: dict[bytes, bytes] = {}
        self._places: dict[bytes, set[tuple[int, int]]] = {}
        self._sent_at: dict[bytes, float] = {}
        """For the values whose request has not succeeded within REPEAT_SECONDS."""
        self._acked: set[bytes] = set()
        self._is_drained = False
        for publisher in b"a", b"b":
            self.spawn_writer(partial(self._publish, publisher))
        for _ in range(3):
            self.spawn_reader(self._consume)
        self.spawn(self._finish())

    async def _publish(self, publisher: bytes) -> None:
        request, began = mp.PublishRequest(topic=TOPIC, request_id=str(len(self._previous))), self.world.clock.now()
        for _ in range(self.rng.randint(1, 3)):
            key = b"%b%d" % (publisher, self.rng.randrange(4))
            value = b"payment %d" % len(self._previous)
            request.messages.add(key=key, value=value)
            self._previous[value], self._latest[key], self._sent_at[value] = self._latest.get(key), value, began

        def send(api: ClientApi, reply: Callable[[pb.Error], None]) -> None:
            publish(api, CALLER, request, lambda error: reply(error or pb.Error()), 3.0)

        while (error := await self.ask(self.any_node(), send)) is None or error.code:
            self.require(error is None or error.retriable, f"Publish is refused: {error}")
            await self.pause(0.4)
        for message in request.messages if self.world.clock.now() < began + REPEAT_SECONDS else ():
            del self._sent_at[message.value]
        await self.pause(1.0)

    async def _consume(self) -> None:
        node, clock, window = self.any_node(), self.world.clock, self.rng.choice((1, 3, 32))
        inbox, heard_at = deque[mp.ConsumeResponse](), clock.now()

        def on_response(response: mp.ConsumeResponse | pb.Error) -> None:
            nonlocal heard_at
            heard_at = clock.now()
            if isinstance(response, pb.Error):
                self.require(response.retriable, f"Consume is refused: {response.message}")
                stream.lose()
            elif response.ack_id:
                self._check(response)
                inbox.append(response)
                self.require(len(inbox) <= window, "a stream exceeds max_unacked")

        if node.broker is None:
            return
        stream = Stream(self.world, node, partial(_Listener, self.world, node), on_response, lambda: None, 0.2)
        stream.write(mp.ConsumeRequest(topic=TOPIC, group=GROUP, max_unacked=window))
        while stream.open and not self.stopped and clock.now() < heard_at + 1.5 * HEARTBEAT_SECONDS:
            if inbox and self.misbehaves(0.02):
                break
            if inbox:
                self._settle(stream, inbox.popleft())
            await self.pause(2.0 if self.misbehaves(0.01) else 0.02 if inbox else 0.2)
        stream.break_off()

    def _check(self, delivery: mp.ConsumeResponse) -> None:
        value = delivery.message.value
        self.require(value in self._previous, f"{value!r} is delivered, but was never published")
        previous = self._previous[value]
        self.require(
            previous is None or previous in self._acked, f"{value!r} is delivered before {previous!r} is acked"
        )
        places = self._places.setdefault(value, set())
        places.add((delivery.partition, delivery.offset))
        is_late = self.world.clock.now() > self._sent_at.get(value, self.world.clock.now()) + REPEAT_SECONDS
        self.require(len(places) == 1 or is_late, f"{value!r} is stored twice: {sorted(places)}")

    def _settle(self, stream: Stream, delivery: mp.ConsumeResponse) -> None:
        if delivery.attempt < 3 and self.misbehaves(0.05):  # later backoffs would outlast the run
            stream.write(mp.ConsumeRequest(retry=[delivery.ack_id]))
        else:
            self._acked.add(delivery.message.value)
            self.world.count("stream_acks")
            stream.write(mp.ConsumeRequest(ack=[delivery.ack_id]))

    async def _finish(self) -> None:
        while self.active or self.writers > 1 or len(self._acked) < len(self._previous):
            await self.sleep(0.25)
        await self.repeat(self._read_lag, lambda: self._is_drained)

    async def _read_lag(self) -> None:
        """A second copy of a message would still be waiting."""
        request = pb.DescribeGroupRequest(group=GROUP)
        described = await self.ask(self.any_node(), lambda api, reply: api.describe_group(CALLER, request, reply))
        backlogs = [] if described is None else described.backlogs
        self._is_drained = sum(one.offset >= 0 and not one.unsettled for one in backlogs) == PARTITIONS
