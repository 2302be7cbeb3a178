"""Reads the payloads of retained messages that a hub does not keep in memory."""

from __future__ import annotations

from typing import Final

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.mqtt.reading import BatchCache, ask_leader
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.mqtt.flights import NOT_IN_LOG
from quorumlog.node.mqtt.messages import MqttMessage
from quorumlog.node.mqtt.retained import Stub
from quorumlog.node.util.tasks import Turns
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.relay_pb2 import Request

READS_MAX: Final = 4


class Payloads:
    """A payload comes from the log while that has it, and afterwards from `mqtt.retained`."""

    def __init__(self, context: BrokerContext, cache: BatchCache, retained: Topic) -> None:
        self._context = context
        self._cache = cache
        self._retained = retained
        self._turns = Turns(READS_MAX)
        self._asked = 0
        self._last: tuple[Stub, MqttMessage | None] | None = None
        """A whole fleet may want the same one."""

    async def load(self, stub: Stub) -> MqttMessage | None:
        """None if a newer message has replaced it, which subscribers get from the log. Raises Refused."""
        self._asked += 1
        await self._turns.take(self._asked)
        try:
            if self._last is None or self._last[0] is not stub:
                self._last = stub, stub.filled(await self._read(stub.message))
            return self._last[1]
        finally:
            self._turns.release()

    async def _read(self, message: MqttMessage) -> bytes:
        if message.offset != NOT_IN_LOG and (batch := await self._cache.load(message.offset, alone=True)) is not None:
            return b"".join(one.value for one in batch.take(message.offset, 1)[0])
        wanted = pb.LookupRequest(topic_id=self._retained.topic_id, keys=[message.topic])
        response = await ask_leader(self._context, self._retained, Request(mqtt_lookup=wanted))
        return response.mqtt_lookup.records[0].value
