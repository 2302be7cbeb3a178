"""What one client is owed, in order. While it keeps up, the hub offers it messages. A client that returns or is slow
reads on from the log by itself, so it holds up nobody and takes little memory.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice, takewhile
from typing import Final, NamedTuple

from quorumlog.node.broker.mqtt.hub import Hub
from quorumlog.node.broker.mqtt.reading import STEP_RECORDS, Batch
from quorumlog.node.broker.mqtt.uplink import explain
from quorumlog.node.mqtt.flights import NOT_IN_LOG, Delivery, Flights
from quorumlog.node.mqtt.messages import Message, sender_tag
from quorumlog.node.mqtt.packets import NO_LOCAL, QOS, RETAIN_AS_PUBLISHED
from quorumlog.node.mqtt.retained import Kept, Stub, message_of
from quorumlog.node.mqtt.session import Backlog, Filter
from quorumlog.node.mqtt.wire import MqttError, Reason
from quorumlog.node.util.drops import Drop
from quorumlog.node.util.mqtt_filters import Trie, is_topic
from quorumlog.node.util.tasks import Refused
from quorumlog.proto import mqtt_pb2 as mq

OWED_BYTES_MAX: Final = 512 << 10
STEP_NODES: Final = 512
"""How much of the retained messages' trie one call walks."""


class _Walk(NamedTuple):
    """The retained messages of a new subscription. Those from `since` on come as live messages instead."""

    subscription: Filter
    since: int
    messages: Iterator[Kept | None]


class Subscriber:
    """`wake` is called when `peek` is worth calling again. It must not call back."""

    def __init__(self, hub: Hub, key: bytes, flights: Flights, wake: Callable[[], None]) -> None:
        self.wake = wake
        self.filters: dict[bytes, Filter] = {}
        self.owed_bytes = 0
        self.walks = 0
        self._error: MqttError | None = None
        self._hub = hub
        self._key = key
        self._flights = flights
        self._owed: deque[Delivery | _Walk] = deque()
        self._behind: int | None = None
        """The next offset that it must read by itself; None while the hub's offers count."""
        self._later: list[_Walk] = []
        """Walks that wait until it has read up to their `since`, so that no older message follows a retained one."""
        self._backlog: Backlog | None = None
        self._matched = 0
        self._resumed_at = 0
        self._own_index: Trie[Filter] | None = None
        self._is_loading = False
        self._awaits_payload = False

    def resume(self, stored: mq.Session, matched: int, resumed_at: int) -> None:
        """Begin with a session's backlog. Messages with QoS 0 from before `resumed_at` are not owed."""
        self._backlog = Backlog(stored.cursor, stored.scan_end, stored.offsets)
        self._behind = stored.cursor
        self._matched = matched
        self._resumed_at = resumed_at

    def add(self, subscription: Filter, *, with_retained: bool) -> None:
        self.filters[subscription.name], self._own_index = subscription, None
        self._hub.index.add(subscription.name, self, subscription)
        if with_retained:
            self.walks += 1
            walk = _Walk(subscription, self._hub.position, self._hub.retained.matching(subscription.name))
            (self._owed if self._behind is None else self._later).append(walk)

    def remove(self, name: bytes) -> None:
        if self.filters.pop(name, None) is not None:
            self._hub.index.discard(name, self)
            self._own_index = None

    def close(self) -> None:
        """Call `progress` before."""
        for name in list(self.filters):
            self.remove(name)
        self._owed.clear()
        self._later.clear()
        self._behind = None
        self.owed_bytes = 0

    def offer(self, message: Message, subscription: Filter) -> None:
        """Take a message from the hub, once for each filter that matches."""
        if self._behind is None:
            if self.owed_bytes < OWED_BYTES_MAX or self._last_of(message) is not None:
                self._owe(message, subscription)
            else:
                self._behind = message.offset

    def _last_of(self, message: Message) -> Delivery | None:
        last = self._owed[-1] if self._owed else None
        return last if isinstance(last, Delivery) and last.offset == message.offset else None

    def _owe(self, message: Message, subscription: Filter) -> None:
        _, options, subscription_id, since = subscription
        if message.offset < since or self._is_own(message, options):
            return
        qos = min(message.qos, options & QOS)
        retain = message.retain and bool(options & RETAIN_AS_PUBLISHED)
        ids = (subscription_id,) if subscription_id else ()
        is_old = message.offset < self._resumed_at
        if (last := self._last_of(message)) is not None:
            last.qos, last.retain = max(qos, last.qos), retain or last.retain
            last.subscription_ids += ids
        elif not (is_old and (not qos or self._flights.is_done(message.offset))):
            self._owed.append(Delivery(message, message.offset, qos, retain, ids, may_repeat=is_old))
            self.owed_bytes += message.size_bytes

    def _is_own(self, message: Message, options: int) -> bool:
        return bool(options & NO_LOCAL) and message.sender == sender_tag(self._key, message.topic)

    @property
    def next_offset(self) -> int:
        """The first offset that it may still have to send."""
        for one in self._owed:
            if isinstance(one, Delivery) and one.offset != NOT_IN_LOG:
                return one.offset
        return self._hub.position if self._behind is None else self._behind

    def shed(self) -> None:
        """Free the messages that wait. They are read from the log again when the client is ready."""
        if self.owed_bytes and (offset := self.next_offset) < self._hub.position:
            kept = list(takewhile(lambda one: isinstance(one, _Walk) or one.offset == NOT_IN_LOG, self._owed))
            self._later[:0] = [one for one in islice(self._owed, len(kept), None) if isinstance(one, _Walk)]
            self.owed_bytes = sum(one.message.size_bytes for one in kept if isinstance(one, Delivery))
            self._behind, self._owed = offset, deque(kept)

    def peek(self) -> Delivery | None:
        """The next delivery, which stays until `pop`. None if there is none just now. Raises MqttError."""
        if self._error is not None:
            raise self._error
        if not self._owed and self._behind is not None and not self._is_loading:
            self._read_on(self._behind)
        if not self._owed or self._awaits_payload:
            return None
        return self._walk(first) if isinstance(first := self._owed[0], _Walk) else first

    def pop(self) -> None:
        if isinstance(first := self._owed.popleft(), Delivery):
            self.owed_bytes -= first.message.size_bytes

    def _walk(self, walk: _Walk) -> Delivery | None:
        hub = self._hub
        (name, options, _, _) = walk.subscription
        now_ms = hub.context.clock.wall_ms()
        for visited, kept in enumerate(walk.messages if name in self.filters else ()):
            is_owed = kept is not None and (message := message_of(kept)).offset < walk.since
            if is_owed and not (message.has_expired(now_ms) or self._is_own(message, options)):
                if not isinstance(kept, Stub):
                    return self._owe_retained(walk, message)
                self._awaits_payload = True
                hub.part.run(hub.context.tasks.spawn, self._load_payload(walk, kept))
                return None
            if visited >= STEP_NODES:
                break
        else:
            self._owed.popleft()
            self.walks -= 1
        self.wake()
        return None

    def _owe_retained(self, walk: _Walk, message: Message) -> Delivery:
        _, options, subscription_id, _ = walk.subscription
        ids = (subscription_id,) if subscription_id else ()
        self._owed.appendleft(delivery := Delivery(message, NOT_IN_LOG, min(message.qos, options & QOS), True, ids))
        self.owed_bytes += message.size_bytes
        return delivery

    async def _load_payload(self, walk: _Walk, stub: Stub) -> None:
        try:
            if (message := await self._hub.payloads.load(stub)) is not None and self._owed:
                self._owe_retained(walk, message)
        except Refused as refused:
            self._error = MqttError(Reason.SERVER_UNAVAILABLE, explain(refused.error))
        self._awaits_payload = False
        self.wake()

    def _read_on(self, offset: int) -> None:
        hub = self._hub
        offset = self._behind = self._next_from(offset)
        if self._later and (offset >= self._later[0].since or not self.filters):
            self._owed.append(self._later.pop(0))
        elif offset >= hub.position or not self.filters:
            self._behind = None
            self._backlog = None
            self._own_index = None
        elif (batch := hub.cache.find(offset)) is not None:
            self._take(batch, offset)
        else:
            self._is_loading = True
            hub.part.run(hub.context.tasks.spawn, self._load(offset))

    def _next_from(self, offset: int) -> int:
        return offset if self._backlog is None else self._backlog.next_from(offset, self._matched)

    def _is_listed(self, offset: int) -> bool:
        """Whether the backlog names the offsets there, so that the records between them need not be read."""
        return self._backlog is not None and self._backlog.scan_end <= offset < self._matched

    async def _load(self, offset: int) -> None:
        alone = self._is_listed(offset) and self._next_from(offset + 1) > offset + STEP_RECORDS
        try:
            batch = await self._hub.cache.load(offset, alone=alone)
        except Refused as refused:
            self._hub.end(MqttError(Reason.SERVER_UNAVAILABLE, explain(refused.error)))
            return
        self._is_loading = False
        if self._behind == offset and batch is not None:
            self._take(batch, offset)
        elif self._behind == offset:
            self._behind = end = min(self._hub.cache.log_start, self._hub.position)
            missed = end - offset if self._backlog is None else self._backlog.count(offset, end, self._matched)
            self._hub.context.drops[Drop.MQTT_MISSED] += missed
        self.wake()

    def _take(self, batch: Batch, offset: int) -> None:
        if self._own_index is None:
            self._own_index = Trie()
            for one in self.filters.values():
                self._own_index.put(one.name, one)
        stop = self._later[0].since if self._later else self._hub.position
        records, end = batch.take(offset, 1 if self._is_listed(offset) else min(STEP_RECORDS, stop - offset))
        self._behind = min(end, stop)
        for record in records:
            subscriptions = self._own_index.of_filters(record.key)
            if subscriptions and record.offset < self._behind and is_topic(record.key):
                message = Message(record)
                for subscription in subscriptions:
                    self._owe(message, subscription)
        if not self._owed:
            self.wake()
