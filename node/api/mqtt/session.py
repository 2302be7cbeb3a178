"""One MQTT connection after its login: it claims a session, changes its subscriptions, and releases it.

All MQTT messages and changes of sessions are stored in one log, the topic `mqtt`. The *hub* is this node's reader of
that log, which all its clients share; `hub.reach(offset)` waits until it has read that far. Changes of sessions go
through the hub to the topic's leader, which returns an `Answer`. A *walk* is the sending of the retained messages that
match one new subscription. A *shared* subscription is a queue on the log, whose members divide its messages.
"""

from collections.abc import Callable
from typing import Final

from quorumlog.node.api.activity.connections import holder_name
from quorumlog.node.api.authorization import StreamGuard
from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.context import RequestContext, RequestRejected
from quorumlog.node.api.mqtt.access import OPERATION, TopicAccess, from_error
from quorumlog.node.api.mqtt.client import MqttClientState
from quorumlog.node.api.mqtt.delivering import Deliverer
from quorumlog.node.api.mqtt.publishing import ALIASES_MAX, RECEIVE_MAX, MqttPublisher, refuse_message
from quorumlog.node.api.quotas import admit_connection
from quorumlog.node.broker.mqtt.shares import SharedSubscriptions
from quorumlog.node.broker.mqtt.uplink import Answer, taken_over
from quorumlog.node.config.budgets import budgets_of
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.metadata.configs import MESSAGE_BYTES_MAX
from quorumlog.node.mqtt import packets
from quorumlog.node.mqtt.expiry import expiry_before_v5
from quorumlog.node.mqtt.filter_memory import FREE_FILTERS, FilterRoom
from quorumlog.node.mqtt.messages import sender_tag, to_record
from quorumlog.node.mqtt.packets import (
    BASE_PACKET_BYTES_MAX,
    NO_LOCAL,
    NO_RETAINED,
    QOS_MASK,
    RETAIN_AS_PUBLISHED,
    RETAINED_IF_NEW,
    Connect,
    Disconnect,
    Encoder,
)
from quorumlog.node.mqtt.session import NEVER, Filter, filter_bytes, received_in
from quorumlog.node.mqtt.windows import SHARE_WINDOW, share_window_of, window_of
from quorumlog.node.mqtt.wire import V5, V311, MqttError, Property, Reason, protocol_error
from quorumlog.node.security.mqtt_rights import NONE
from quorumlog.node.util.drops import Drop
from quorumlog.node.util.mqtt_filters import LEVELS_MAX, is_filter, shared_filter
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mqtt_pb2 as mq
from quorumlog.proto.names import MQTT_MESSAGES

CLIENT_ID_BYTES_MAX: Final = 1024
FILTERS_PER_CALL: Final = 1000
"""A packet with more filters is handled in parts, so that other work gets through."""


def _no_room_error(outcome: mq.Outcome.ValueType = mq.FULL) -> MqttError:
    text = "the cluster has no room for more sessions or subscriptions of this user: run quorumlog doctor"
    if outcome == mq.SHARES_FULL:
        text = "this user can begin no more shared subscriptions: end some, or use wildcards"
    return MqttError(Reason.QUOTA_EXCEEDED, text)


def _capped_expiry(expiry_seconds: int, config: NodeConfig) -> int:
    """The expiry that a client of MQTT 5 gets when it asks for this one."""
    return min(expiry_seconds, config.mqtt_session_expiry_seconds_max or NEVER)


async def prepare(api: ClientApi, context: RequestContext, connect: Connect, wake: Callable[[], None]) -> MqttSession:
    """Admit a client that has logged in. The caller must `close` the result. Raises MqttError."""
    try:
        broker = api.admit(context, OPERATION)
    except RequestRejected as rejected:
        raise from_error(rejected.error) from None
    if (error := admit_connection(api, context)) is not None:
        raise from_error(error)
    needs_id = not connect.clean and connect.version != V5
    if len(connect.client_id) > CLIENT_ID_BYTES_MAX or (needs_id and not connect.client_id):
        text = f"a client id has at most {CLIENT_ID_BYTES_MAX} bytes, and a persistent session needs one"
        raise MqttError(Reason.CLIENT_IDENTIFIER_NOT_VALID, text)
    hub = await broker.parts.mqtt.open_hub()
    number = next(hub.numbers)
    client_id = connect.client_id or b"auto-%016x-%d" % (hub.hub_id, number)
    # The session's key includes the user, so that nobody can take over another user's session.
    key = (context.principal or "").encode() + b"\0" + client_id
    if connect.version == V5:
        expiry_seconds = _capped_expiry(connect.properties.get(Property.SESSION_EXPIRY, 0), broker.config)
    else:
        expiry_seconds = 0 if connect.clean else expiry_before_v5(broker.config)
    encoder = Encoder(connect.version, connect.properties)
    access = TopicAccess(api, context, client_id.decode())
    is_persistent = expiry_seconds > 0
    client = MqttClientState(api, context, hub, number, client_id, key, is_persistent, encoder, access, wake)
    return MqttSession(client, expiry_seconds, broker.parts.mqtt.shares)


class MqttSession:
    """Handles a connection's CONNECT, SUBSCRIBE, UNSUBSCRIBE and end. `publisher` and `deliverer` handle messages.

    To *claim* a session makes this connection its owner in the replicated state; to *release* it gives that up. The
    listener calls these methods within `ClientApi.working`, and awaits only one of the coroutines at a time.
    """

    def __init__(self, client: MqttClientState, expiry_seconds: int, shares: SharedSubscriptions) -> None:
        self.client = client
        self.publisher: MqttPublisher | None = None
        self.deliverer: Deliverer | None = None
        """Both are set once the session is claimed."""
        self._expiry_seconds = expiry_seconds
        """How long the session outlasts the connection."""
        self._shares = shares
        self._will_topic = b""
        """Empty if the client has no will, or has lost the permission for it."""
        self._has_dropped_will = False
        """Whether the client's will was accepted but not stored: a bridge's state message that it may not write."""
        self._is_bridge = False
        """Whether the client is another broker that forwards messages. It must not get its own ones back."""
        self._share_window = SHARE_WINDOW
        """How many unacknowledged messages each of its shared subscriptions begins with."""
        self._claimed_deleted_ms = 0
        """`_user_deleted_ms()` at the time of the claim. A later value means that the user was deleted since."""
        self._is_claimed = False
        """Whether the connection has become the session's owner, and so must release it."""
        self._last_walk_number = 0
        """The highest number that the session has given to a walk: the sending of one filter's retained messages."""
        self._filters_peak = 0
        """The most filters that the connection has had at once."""
        self._denied_shares: set[bytes] = set()
        """Shared subscriptions that the resumed session has, but this connection may not join."""
        self._guard = StreamGuard(client.api.access, client.context, self._recheck_permissions, self._on_login_ended)
        client.hub.connections[client.number] = client.end

    def _recheck_permissions(self) -> None:
        """After a change of users or ACLs: end the connection if it has lost a permission that it depends on."""
        client = self.client
        before = client.access.read, client.access.write
        client.access.refresh()
        if (denial := client.access.connect_refusal()) is not None:
            self._will_topic = b""
            client.end(denial)
        if (client.access.read, client.access.write) == before:
            return
        if self.publisher is not None:
            self.publisher.check_permissions()
        if self._will_topic and (denial := client.access.publish_refusal(self._will_topic)) is not None:
            self._will_topic = b""
            client.end(denial)
        if self.deliverer is not None:
            for name in self.deliverer.members:  # its shared subscriptions
                if (denial := client.access.subscribe_refusal(name)) is not None:
                    client.end(denial)

    def _on_login_ended(self, error: pb.Error) -> None:
        """Close the connection. Its will is still sent, unless `close` finds that the user was deleted."""
        self.client.access.read = NONE
        self.client.access.write = NONE
        if self.publisher is not None:
            self.publisher.check_permissions()
        self.client.end(from_error(error))

    def _user_deleted_ms(self) -> int:
        """When a user of this name was last deleted; 0 if never."""
        return self.client.hub.context.catalogue.security.deletions_ms.get(self.client.context.principal or "", 0)

    def _raise_if_ended(self) -> None:
        if (error := self.client.error) is not None:
            raise error

    async def _reach(self, offset: int) -> None:
        """Wait until this node has read the log up to `offset`. Raises MqttError, also if the connection is evicted."""
        await self.client.hub.reach(offset, self.client.number)
        self._raise_if_ended()

    async def open(self, connect: Connect, is_wanted: Callable[[], bool]) -> None:
        """Claim the session, and put CONNACK into the output. Raises MqttError.

        `is_wanted` tells whether the claim is still needed, since the client may leave while it waits.
        """
        client = self.client
        hub = client.hub
        self._guard.verify()
        self._raise_if_ended()

        # Prepare the claim, and the limits that CONNACK will announce.
        claim = mq.Claim(key=client.key, clean=connect.clean, expiry_seconds=self._expiry_seconds)
        claim.protocol = V5 if connect.version == V5 else V311
        claim.user_deleted_ms = self._user_deleted_ms()
        self._claimed_deleted_ms = claim.user_deleted_ms
        self._is_bridge = connect.is_bridge
        self._share_window = share_window_of(connect)
        limits = {
            Property.RECEIVE_MAXIMUM: RECEIVE_MAX,
            Property.TOPIC_ALIAS_MAXIMUM: ALIASES_MAX,
            Property.MAXIMUM_PACKET_SIZE: min(self._packet_limits().values()),
        }
        if self._expiry_seconds < connect.properties.get(Property.SESSION_EXPIRY, 0):
            limits[Property.SESSION_EXPIRY] = self._expiry_seconds
        assigned_id = b"" if connect.client_id else client.client_id
        # A trial, which raises if CONNACK is too large for the client. Fail before the claim ends an older session.
        client.encoder.connack(present=False, limits=limits, assigned_id=assigned_id)
        will = connect.will
        self._has_dropped_will = will is not None and client.access.must_discard(will.topic)
        if will is not None and not self._has_dropped_will:
            self._add_will(claim, will)

        # Claim the session, and answer the client.
        answer = await hub.claim(client.number, claim, lambda: client.error is None and is_wanted())
        self._is_claimed = answer.outcome in (mq.DONE, mq.RESUMED)
        if not self._is_claimed:
            raise client.error or (_no_room_error() if answer.outcome == mq.FULL else taken_over())
        self._raise_if_ended()
        stored = answer.session
        if stored is not None:
            # A resumed session refers to offsets of the log, which this node may not have read yet.
            await self._reach(max(answer.end_offset, answer.matched, stored.cursor))
        client.output.append(client.encoder.connack(present=stored is not None, limits=limits, assigned_id=assigned_id))
        await self._start_messaging(answer, window_of(connect, hub.context.config.mqtt_unacked_max))

    def _packet_limits(self) -> dict[str, int]:
        """The largest packet in bytes, by each setting that limits it."""
        hub = self.client.hub
        return {
            f"max.message.bytes of topic {MQTT_MESSAGES!r}": max(BASE_PACKET_BYTES_MAX, hub.uplink.size_bytes_max),
            "request_bytes_max": max(BASE_PACKET_BYTES_MAX, budgets_of(hub.context.config).request_bytes),
        }

    def check_packet_size(self, size_bytes: int) -> None:
        """Raise MqttError if a packet of this size exceeds a limit."""
        for setting, size_bytes_max in self._packet_limits().items():
            if size_bytes > size_bytes_max:
                fix = f"raise {setting}" if size_bytes < MESSAGE_BYTES_MAX else "send smaller messages"
                text = f"a packet of {size_bytes} bytes is larger than the limit of {size_bytes_max}: {fix}"
                raise MqttError(Reason.PACKET_TOO_LARGE, text)

    def _add_will(self, claim: mq.Claim, will: packets.Publish) -> None:
        """Check the client's will, and put it into the claim. Raises MqttError."""
        client = self.client
        hub = client.hub
        if will.retain and not hub.retained.has_room_for_will(client.owner, will.topic, len(will.payload)):
            will.retain = False  # subscribers still get it
            hub.context.drops[Drop.MQTT_NOT_RETAINED] += 1
        # The will is the client's own message too. A client of MQTT 5 may yet subscribe to it with No Local.
        may_have_no_local = self._is_bridge or client.encoder.version == V5
        sender = sender_tag(client.key, will.topic) if may_have_no_local else b""
        claim.will.record = to_record(will, sender, owner=client.owner).SerializeToString()
        claim.will.delay_seconds = will.properties.get(Property.WILL_DELAY, 0)
        self._will_topic = will.topic
        if claim.will.delay_seconds:
            claim.will.groups.extend(client.access.groups())
        if (refusal := refuse_message(client, will, len(claim.will.record))) is not None:
            raise refusal

    async def _start_messaging(self, answer: Answer, window: int) -> None:
        """Create the publisher and the deliverer for a claimed session, and restore its subscriptions."""
        stored = answer.session or mq.Session()
        client = self.client
        progress = mq.Progress.FromString(stored.progress)
        filters = [Filter.of(one) for one in stored.filters]
        self._last_walk_number = max([progress.walk, *(one.walk_number for one in filters)])
        self.deliverer = Deliverer(client, window, progress)
        self.publisher = MqttPublisher(client, received_in(stored), self.deliverer.save_release)
        self.publisher.marks_own = self._is_bridge
        if answer.session is not None:
            self.deliverer.subscriber.resume(stored, progress, answer.matched, answer.end_offset)
        # Restore all ordinary subscriptions first, and then the shared ones, whose joining may wait.
        for one in filters:
            if shared_filter(one.name) is None:
                self._add_filter(one, with_retained=False)
        for one in filters:
            if shared_filter(one.name) is None:
                continue
            if self.client.access.subscribe_refusal(one.name) is None:
                await self._join_shared(one)
            else:
                self._denied_shares.add(one.name)

    def _has_filter(self, name: bytes) -> bool:
        assert self.deliverer is not None
        return (
            name in self.deliverer.subscriber.filters or name in self.deliverer.members or name in self._denied_shares
        )

    def _add_filter(self, subscription: Filter, *, with_retained: bool) -> None:
        assert self.deliverer is not None
        assert self.publisher is not None
        if subscription.name not in self.deliverer.subscriber.filters:
            self.client.context.reservation.hold(filter_bytes(subscription.name))
        self.deliverer.subscriber.add(subscription, with_retained=with_retained)
        self._filters_peak = max(self._filters_peak, len(self.deliverer.subscriber.filters))
        self.publisher.marks_own |= bool(subscription.options & NO_LOCAL)

    async def _join_shared(self, subscription: Filter) -> None:
        assert self.deliverer is not None
        client = self.client
        members = self.deliverer.members
        if subscription.name in members:
            members[subscription.name].subscription = subscription
        else:
            holder = holder_name(client.client_id.decode(), client.context)
            memory = client.context.reservation
            member = await self._shares.join(subscription, memory, holder, self._share_window, client.wake)
            members[subscription.name] = member
            if (denial := client.access.subscribe_refusal(subscription.name)) is not None:  # revoked during the await
                client.end(denial)

    async def subscribe(self, packet: packets.Subscribe) -> None:
        """Handle SUBSCRIBE.

        SUBACK waits until this node has read the log to its end, so that the retained messages are the latest.
        """
        results: list[int | MqttError] = []
        for start in range(0, len(packet.filters), FILTERS_PER_CALL):
            filters = packet.filters[start : start + FILTERS_PER_CALL]
            results += await self._subscribe_some(filters, packet.subscription_id)
        self.client.output.append(self.client.encoder.suback(packet.packet_id, results))

    async def _subscribe_some(self, filters: list[tuple[bytes, int]], subscription_id: int) -> list[int | MqttError]:
        """Check, store and start these subscriptions. Returns for each the granted QoS, or the refusal."""
        assert self.deliverer is not None
        client = self.client
        # Limit the walks that wait, or a client that subscribes again and again could fill the memory. The limit
        # allows two for each filter, and one for each message that an earlier connection left unacknowledged.
        walks_max = 2 * max(FREE_FILTERS, self._filters_peak) + len(self.deliverer.flights.inherited)
        if self.deliverer.subscriber.walk_count > walks_max:
            raise MqttError(Reason.QUOTA_EXCEEDED, "the client subscribes again without taking its retained messages")
        room = FilterRoom(client.hub.filter_memory, self.deliverer.subscriber)
        checked = [self._check_filter(name, options, subscription_id, room) for name, options in filters]
        wanted = [one for one in checked if isinstance(one, Filter)]
        # Only a persistent session stores its ordinary filters. The leader is asked even if there are none to store,
        # because its answer tells where the log ends.
        stored = [one.stored() for one in wanted if client.is_persistent or shared_filter(one.name) is not None]
        answer = await self._store_filter_change(mq.ChangeFilters(added=stored)) if wanted else Answer(mq.DONE)
        await self._reach(answer.end_offset)
        results: list[int | MqttError] = []
        for one in checked:
            result = await self._grant(one, answer) if isinstance(one, Filter) else one
            results.append(result)
            if isinstance(result, MqttError):
                client.count_refusal("subscribe", result)
        return results

    def _check_filter(self, name: bytes, options: int, subscription_id: int, room: FilterRoom) -> Filter | MqttError:
        """The subscription to make for one filter of a SUBSCRIBE, or its refusal.

        Its `since`, the first offset of the log that it applies to, is left 0 here and set later.
        """
        shared = shared_filter(name)
        if shared is not None and options & NO_LOCAL:
            raise protocol_error("a shared subscription cannot have No Local")
        if not is_filter(name if shared is None else shared):
            rule = f"use 1 to {LEVELS_MAX} levels, with + only as a whole level and # only as the last"
            return MqttError(
                Reason.TOPIC_FILTER_INVALID, f"{name[:60].decode(errors='replace')!r} is not valid: {rule}"
            )
        if (denial := self.client.access.subscribe_refusal(name)) is not None:
            return denial
        if not self._has_filter(name) and (refusal := room.take(name)) is not None:
            return refusal
        if self._is_bridge:
            options |= RETAIN_AS_PUBLISHED | (NO_LOCAL if shared is None else 0)
        if shared is not None:
            if (options & QOS_MASK) == 2:  # grant only QoS 1, because another member may get a repeat
                options = (options & ~QOS_MASK) | 1
            return Filter(name, options, subscription_id, since=0)
        # Number the walk, so that the session can store how far it has come, and a later connection can continue it.
        if self.client.is_persistent and options & QOS_MASK and self._wants_retained(name, options):
            self._last_walk_number += 1
            return Filter(name, options, subscription_id, since=0, walk_number=self._last_walk_number)
        return Filter(name, options, subscription_id, since=0)

    def _wants_retained(self, name: bytes, options: int) -> bool:
        if options & NO_RETAINED:
            return False
        if options & RETAINED_IF_NEW:
            return not self._has_filter(name)
        return True

    async def _grant(self, wanted: Filter, answer: Answer) -> int | MqttError:
        """Start a subscription, given the `answer` to storing it. Returns the granted QoS, or the refusal."""
        assert self.deliverer is not None
        name = wanted.name
        options = wanted.options
        is_shared = shared_filter(name) is not None
        needs_storing = self.client.is_persistent or is_shared
        if answer.outcome in (mq.FULL, mq.SHARES_FULL) and needs_storing:
            return _no_room_error(answer.outcome)
        if is_shared:
            assert answer.session is not None
            try:
                await self._join_shared(next(Filter.of(one) for one in answer.session.filters if one.name == name))
            except MqttError as error:
                await self._store_filter_change(mq.ChangeFilters(removed=[name]))
                return error
        else:
            old = self.deliverer.subscriber.filters.get(name)
            since = self.client.hub.position if old is None else old.since
            self.deliverer.subscriber.has_skipped |= since > answer.end_offset  # the stored filter begins earlier
            self._add_filter(wanted._replace(since=since), with_retained=self._wants_retained(name, options))
        return options & QOS_MASK

    async def unsubscribe(self, packet: packets.Unsubscribe) -> None:
        """Handle UNSUBSCRIBE. Messages that are already on their way are still sent."""
        existed: list[bool] = []
        for start in range(0, len(packet.filters), FILTERS_PER_CALL):
            names = packet.filters[start : start + FILTERS_PER_CALL]
            existed += map(self._has_filter, names)
            known = sorted(set(filter(self._has_filter, names)))
            if known:
                await self._store_filter_change(mq.ChangeFilters(removed=known))
                self._remove_filters(known)
        self.client.output.append(self.client.encoder.unsuback(packet.packet_id, existed))

    def _remove_filters(self, names: list[bytes]) -> None:
        assert self.deliverer is not None
        client = self.client
        subscriber = self.deliverer.subscriber
        members = self.deliverer.members
        self._denied_shares.difference_update(names)
        for name in names:
            if name in members:
                members.pop(name).close()
            elif name in subscriber.filters:
                subscriber.remove(name)
                client.context.reservation.release(filter_bytes(name))

    async def _store_filter_change(self, change: mq.ChangeFilters) -> Answer:
        answer = await self.client.hub.call(mq.Call(connection=self.client.number, change_filters=change))
        self._raise_if_ended()
        if answer.outcome == mq.NOT_OWNER:
            raise taken_over()
        return answer

    def close(self, disconnect: Disconnect | None, done: Callable[[], None]) -> None:
        """Release the session after the client's last messages. Call it while no coroutine of this class runs."""
        client = self.client
        release = mq.Release()
        # No will is sent if the client has none, or if its CONNECT was never accepted.
        release.drop_will = not self._will_topic or self.deliverer is None
        if self._user_deleted_ms() > self._claimed_deleted_ms:
            release.drop_will = True  # the leader of `mqtt` may not know of the deletion yet
        if disconnect is not None:
            release.drop_will |= not disconnect.wants_will_sent
            if disconnect.expiry_seconds is not None and client.is_persistent:
                release.expiry_seconds = _capped_expiry(disconnect.expiry_seconds, client.hub.context.config)
        if self.deliverer is not None:
            if self._has_dropped_will and (disconnect is None or disconnect.wants_will_sent):
                client.hub.context.drops[Drop.MQTT_BRIDGE_STATE] += 1
            release.progress.CopyFrom(self.deliverer.close())

        def on_released(_: Answer | None = None) -> None:
            self._guard.close()
            del client.hub.connections[client.number]
            done()

        if self._is_claimed:
            client.hub.uplink.call(lambda: mq.Call(connection=client.number, release=release), on_released)
        else:
            on_released()
