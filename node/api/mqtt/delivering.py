"""Sends messages to one MQTT client, handles its acknowledgements, and saves its progress in its session.

Sending is limited by the client's window (how many messages it may leave unacknowledged), its user's quota and the
node's memory. The *progress* is what its next connection needs to continue: the position in the log, and the packet
ids in use. A *report* sends it to the replicated session.

A *walk* sends the retained messages that match a new subscription. QoS 2 takes four packets: the node's PUBLISH, the
client's PUBREC, the node's PUBREL and the client's PUBCOMP.
"""

from typing import Final

from quorumlog.node.api.mqtt.client import MqttClientState
from quorumlog.node.api.mqtt.ordered_replies import OrderedReplies, PendingReply
from quorumlog.node.api.quotas import limiter_of
from quorumlog.node.broker.mqtt.shares import SharedSubscriber
from quorumlog.node.broker.mqtt.subscriber import Subscriber
from quorumlog.node.broker.mqtt.uplink import Answer, taken_over
from quorumlog.node.mqtt.flights import PACKET_IDS, Flights, MqttDelivery
from quorumlog.node.mqtt.packets import PUBACK, PUBCOMP, PUBREC, PUBREL, Ack
from quorumlog.node.mqtt.walks import WALK_BYTES
from quorumlog.node.mqtt.wire import V5, protocol_error, unknown_packet_id
from quorumlog.node.util.drops import Drop
from quorumlog.proto import mqtt_pb2 as mq
from quorumlog.proto.names import MQTT_MESSAGES
from quorumlog.proto.quotas import FETCH_BYTES

# The most that one call of `send` delivers, so that other connections get their turn.
TURN_BYTES: Final = 64 << 10
TURN_MESSAGES: Final = 256
HELD_BYTES_MAX: Final = 256 << 10
"""Sending pauses while this much output waits for the session to store packet ids."""
OWED_POOL_SHARE: Final = 1 / 4
"""The node is short of memory if undelivered messages take more than this fraction of its pool for clients. Slow
clients then drop their queued messages, to read them from the log later, and windows shrink to
`flights.NARROW_WINDOW`.
"""
_DUP: Final = 8
"""The flag of a PUBLISH that may be a repeat."""


class Deliverer:
    """The outgoing half of a connection.

    With QoS 2 and a persistent session, each PUBLISH and PUBREL is held back until the session has stored its packet
    id. So the client's next connection, on any node, can continue the exchange.
    """

    def __init__(self, client: MqttClientState, window: int, progress: mq.Progress) -> None:
        # A node that dies may not have stored its last ids. So a session's connections begin at different ones.
        last_id = client.hub.context.rng.randrange(PACKET_IDS) if client.is_persistent else 0
        self.flights = Flights(window, progress, last_id)
        """The messages that are sent, and not yet fully acknowledged."""
        self.subscriber = Subscriber(client.hub, client.key, self.flights, client.wake)
        """Supplies the messages for its unshared subscriptions. `owed_bytes` is the memory of those that wait."""
        self.members: dict[bytes, SharedSubscriber] = {}
        """The client's shared subscriptions by name, the one that has waited longest first."""
        self._client = client
        self._replies = OrderedReplies(client.output)
        self._awaiting_report: list[PendingReply] | None = None
        """The packets that wait for the next report of progress to be stored; None while no report is queued."""
        self._released: list[int] = []
        """Packet ids of messages that the client has published, which the next report tells the session to forget.

        Not to be confused with `flights.releasing`, which has ids of messages that the node has sent.
        """
        self._final_progress: mq.Progress | None = None
        """Set by `close`, for a report that is still queued."""
        self._counted_bytes = 0
        """How much memory the connection's reservation holds for deliveries."""
        # Repeat each PUBREL for which an earlier connection has got no PUBCOMP.
        for packet_id in self.flights.releasing:
            self._replies.send(client.encoder.ack(PUBREL, packet_id))

    def send(self, *, writable: bool) -> bool:
        """Add deliveries to the client's output, if its socket is `writable`.

        Returns whether it waits for memory or quota. Nothing wakes the connection for those, so the caller must poll.
        """
        client = self._client
        flights = self.flights
        limiter = limiter_of(client.api, client.context.principal)
        over_quota = limiter is not None and limiter.debt_seconds(FETCH_BYTES) > 0
        must_poll = over_quota or not client.context.reservation.has_room
        if writable and not must_poll:
            walk_mark = self.subscriber.walk_mark  # how far the sending of retained messages has come
            flights.is_narrowed = self._is_short_of_memory()
            sent_bytes = self._send_some()
            if self.subscriber.walk_mark is not walk_mark or self.subscriber.has_skipped:
                self.subscriber.has_skipped = False
                self._note_progress()
            if limiter is not None:
                limiter.charge(FETCH_BYTES, sent_bytes)
        # An earlier connection has left these messages unacknowledged. For those with QoS 2 that can no longer be
        # resent, PUBREL makes the client free the packet id.
        if flights.inherited:
            for packet_id in flights.give_up_below(self.subscriber.next_offset):
                self._send_after_save(client.encoder.ack(PUBREL, packet_id))
        self._replies.flush()
        self._count_memory()
        return must_poll

    def _send_some(self) -> int:
        """Deliver for one turn: unshared subscriptions first, then shared ones. Returns the bytes sent."""
        subscriber = self.subscriber
        flights = self.flights
        sent_bytes = 0
        now_ms = self._client.hub.context.clock.wall_ms()
        for _ in range(TURN_MESSAGES):
            # Even with a full window, a message that waits may have QoS 0, and need no place in it.
            may_send = flights.room or subscriber.owed_bytes
            if not may_send or self._replies.size_bytes >= HELD_BYTES_MAX:
                return sent_bytes
            if (delivery := subscriber.peek()) is not None:
                if flights.was_sent_with_qos_2(delivery.offset):  # by an earlier connection, so it keeps that QoS
                    delivery.qos = 2
                packet_id = flights.choose_id(delivery) if delivery.qos else 0
                if delivery.qos and not packet_id:  # it must wait for an acknowledgement
                    return sent_bytes
                subscriber.pop()
            elif (delivery := self._next_shared()) is not None:
                packet_id = flights.choose_id(delivery) if delivery.qos else 0
            else:
                return sent_bytes
            sent_bytes += self._deliver(delivery, packet_id, now_ms)
            if sent_bytes >= TURN_BYTES:
                break
        self._client.wake()  # the turn is used up, and there may be more
        return sent_bytes

    def _next_shared(self) -> MqttDelivery | None:
        if not self.flights.room:
            return None
        for name, member in self.members.items():
            if (delivery := member.take()) is not None:
                self.members[name] = self.members.pop(name)  # the others come first next time
                return delivery
        return None

    def _deliver(self, delivery: MqttDelivery, packet_id: int, now_ms: int) -> int:
        """Send one message, or skip it if it is expired, forbidden or too large. Returns the bytes sent."""
        client = self._client
        message = delivery.message
        packet = b""
        if message.has_expired(now_ms) and not self.flights.was_sent_with_qos_2(delivery.offset):
            client.hub.context.drops[Drop.EXPIRED] += 1
        elif client.access.read.allows(message.topic):  # a forbidden message is not owed, so it counts as no drop
            encoder = client.encoder
            flags = delivery.qos << 1 | delivery.retain
            if delivery.may_repeat and delivery.qos:
                flags |= _DUP
            properties = message.properties(now_ms, delivery.subscription_ids) if encoder.version == V5 else b""
            packet = encoder.publish(flags, message.topic, packet_id, properties, message.payload)
            if len(packet) > encoder.packet_bytes_max:
                client.hub.context.drops[Drop.MQTT_TOO_LARGE] += 1
                packet = b""
        # If no ack will come, the message is done now. `on_done` settles a shared subscription's message in its queue.
        if packet and packet_id:
            self.flights.begin(packet_id, delivery)
            if delivery.share_token:
                self._note_progress()
        elif delivery.on_done is not None:
            delivery.on_done()
        else:
            self._note_progress()
        if packet:
            is_shared = delivery.on_done is not None  # then its queue has counted it
            client.hub.context.delivered[MQTT_MESSAGES] += 0 if is_shared else 1
            if delivery.qos == 2:
                self._send_after_save(packet)
            else:
                self._replies.send(packet)
        return len(packet)

    def _is_short_of_memory(self) -> bool:
        pool = self._client.api.pool
        return pool.undelivered_bytes > OWED_POOL_SHARE * pool.size_bytes_max

    def _count_memory(self) -> None:
        """Bring the connection's reservation up to date with what its deliveries take."""
        subscriber = self.subscriber
        memory = self._client.context.reservation
        if subscriber.owed_bytes and self._is_short_of_memory():
            subscriber.shed()  # frees the messages that wait; they are read from the log again later
        waiting_bytes = subscriber.owed_bytes + WALK_BYTES * subscriber.walk_count + self._replies.size_bytes
        added_bytes = waiting_bytes + self.flights.size_bytes - self._counted_bytes
        if added_bytes:
            self._counted_bytes += added_bytes
            memory.hold(added_bytes)
            memory.mark_undelivered(added_bytes)

    def on_ack(self, ack: Ack) -> None:
        """Handle PUBACK, PUBREC or PUBCOMP. An unknown id may be an earlier connection's, and is no error.

        Raises MqttError.
        """
        kind, packet_id, failed = ack
        awaited_qos = self.flights.awaited_qos(packet_id)
        if awaited_qos and kind != (PUBACK if awaited_qos == 1 else PUBREC):
            raise protocol_error(f"a message with QoS {awaited_qos} is answered with a packet of type {kind}")
        if kind == PUBCOMP:
            self.flights.releasing.pop(packet_id, None)
        elif kind == PUBREC and not failed and not self.flights.is_in_use(packet_id):  # so that the client frees the id
            self._replies.send(self._client.encoder.ack(PUBREL, packet_id, unknown_packet_id(packet_id)))
        elif self.flights.on_ack(packet_id, failed=failed) and (packet_id in self.flights.releasing):
            # `on_ack` handles PUBACK and PUBREC. Only a successful PUBREC leaves the id in `releasing`.
            self._send_after_save(self._client.encoder.ack(PUBREL, packet_id))
        self._note_progress()

    def _note_progress(self) -> None:
        """Have the progress saved at the hub's next periodic report."""
        if self._client.is_persistent:
            self._client.hub.progress_callbacks[self._save] = None  # the dict serves as an ordered set

    def _send_after_save(self, packet: bytes) -> None:
        if self._client.is_persistent:
            self._save(self._replies.hold(packet))
        else:
            self._replies.send(packet)

    def save_release(self, reply: PendingReply, packet_id: int) -> None:
        """Make the session forget the id of a message that the client has published with QoS 2; then send `reply`."""
        self._released.append(packet_id)
        self._save(reply)

    def _save(self, reply: PendingReply | None = None) -> None:
        """Queue a report of progress, unless one is queued already. `reply` is sent once the report is stored."""
        client = self._client

        def make_report() -> mq.Call:
            self._awaiting_report = None
            return mq.Call(connection=client.number, progress=self._progress())

        def on_saved(answer: Answer) -> None:
            if answer.outcome != mq.DONE:
                client.end(taken_over())
            elif pending:
                for one in pending:
                    one.is_ready = True
                client.wake()

        # While this report is queued, later calls add their replies to this same list.
        pending: list[PendingReply] = [] if reply is None else [reply]
        if self._awaiting_report is None:
            self._awaiting_report = pending
            client.hub.uplink.call(make_report, on_saved)
        else:
            self._awaiting_report += pending

    def _progress(self, *, is_final: bool = False) -> mq.Progress:
        if self._final_progress is not None:
            return self._final_progress
        if not self._client.is_persistent:
            return mq.Progress()
        progress = self.flights.progress(self.subscriber.next_offset, is_final=is_final)
        progress.walk = self.subscriber.walk_mark.number
        progress.walk_topic = self.subscriber.walk_mark.topic
        progress.released.extend(self._released)
        self._released.clear()
        return progress

    def close(self) -> mq.Progress:
        """Stop, and return the final progress."""
        self._client.hub.progress_callbacks.pop(self._save, None)
        self._final_progress = self._progress(is_final=True)
        self.subscriber.close()
        while self.members:
            _, member = self.members.popitem()
            member.close()
        self._count_memory()
        return self._final_progress
