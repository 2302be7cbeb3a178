"""Starts and stops this node's two parts of MQTT, and serves the requests that nodes send to MQTT's leaders.

- The *hub* serves the node's own MQTT clients. It starts with the first of them.
- The *keeper* runs while the node leads the topic `mqtt`. It appends the *steps* of all hubs: batches of their clients'
  messages and session changes. When it *gives a hub up* as lost, it releases the sessions of that hub.

MQTT uses the topics `mqtt` and `mqtt.retained` only if they are *marked* as its own, by the config MQTT_MARK.
The keys of NEW_CONFIGS are these two names. Work runs in a supervisor's *part*, so that a bug stops only that part.
"""

from collections.abc import Callable, Iterator
from functools import partial
from math import inf
from typing import Final, NamedTuple, override

from quorumlog.common.findings import finding
from quorumlog.node.backup.sealing import being_replaced, is_sealed
from quorumlog.node.broker.admin.forwarding import TopicForwarder
from quorumlog.node.broker.cleanup.compaction import Compactor
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.peers.relay import RelaySession, failure
from quorumlog.node.broker.core.peers.routing import Found
from quorumlog.node.broker.core.resources.request_memory import UNLIMITED
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.fetch.handler import FetchHandler
from quorumlog.node.broker.lookup.indexer import Indexer
from quorumlog.node.broker.lookup.request import Lookup
from quorumlog.node.broker.mqtt.copier import Copier
from quorumlog.node.broker.mqtt.hub import HEARTBEAT_SECONDS, Hub
from quorumlog.node.broker.mqtt.keeper import Keeper, not_the_keeper
from quorumlog.node.broker.mqtt.limits import lag_findings, limit_findings
from quorumlog.node.broker.mqtt.live_filters import answer_keeper
from quorumlog.node.broker.mqtt.overdue import OverdueCompaction
from quorumlog.node.broker.mqtt.session_admin import end_sessions, list_sessions
from quorumlog.node.broker.mqtt.session_readers import SessionReaders
from quorumlog.node.broker.mqtt.session_review import SessionReview
from quorumlog.node.broker.mqtt.shares import SharedSubscriptions
from quorumlog.node.broker.mqtt.uplink import explain
from quorumlog.node.broker.mqtt.write_guard import guard_mqtt_topics
from quorumlog.node.broker.produce.exemptions import size_limit
from quorumlog.node.broker.produce.handler import ProduceHandler
from quorumlog.node.broker.produce.internal_producer import InternalProducer
from quorumlog.node.broker.readers.floor import Floor
from quorumlog.node.broker.readers.holds import Holds
from quorumlog.node.broker.readers.releases import ReleaseReports
from quorumlog.node.metadata.changes import CatalogueChange
from quorumlog.node.metadata.mqtt_topics import NEW_CONFIGS, is_marked, new_topic, refuse_use
from quorumlog.node.mirror.mqtt import has_lost_its_mark
from quorumlog.node.mqtt.wire import MqttError, Reason
from quorumlog.node.util.drops import Drop
from quorumlog.node.util.tasks import Callback, Refused, check
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mqtt_pb2 as mq
from quorumlog.proto.batch import TRANSACTIONAL
from quorumlog.proto.errors import make_error
from quorumlog.proto.names import MQTT_MARK, MQTT_MESSAGES, MQTT_RETAINED
from quorumlog.proto.relay_pb2 import Request, Response

DELETE_UNUSED_SECONDS: Final = 2.0
"""How often the unused queues of shared subscriptions are deleted."""
MISSED_WARNING_SECONDS: Final = 3600
"""How long the warning about missed messages lasts."""


class Retaining(NamedTuple):
    """The parts of the broker that keep the messages which sessions are owed, and drop the rest."""

    floor: Floor
    holds: Holds
    releases: ReleaseReports
    compactor: Compactor


class MqttService(Service):
    """Owns the hub and the keeper. It is idle until the topic `mqtt` exists or a client connects."""

    def __init__(
        self,
        context: BrokerContext,
        producing: ProduceHandler,
        producer: InternalProducer,
        fetching: FetchHandler,
        forwarder: TopicForwarder,
        indexer: Indexer,
        shares: SharedSubscriptions,
        retaining: Retaining,
    ) -> None:
        self.hub: Hub | None = None
        self.keeper: Keeper | None = None
        self._review: SessionReview | None = None
        """Ends the sessions that must end, and finds those that are behind. It exists while `keeper` does."""
        self._overdue: OverdueCompaction | None = None
        """It too exists while `keeper` does."""
        self._retaining = retaining
        readers = SessionReaders(lambda: self._review, retaining.releases)
        retaining.floor.add(pb.READER_MQTT_SESSION, readers)
        self.shares = shares
        self._context = context
        self._make_keeper = partial(Keeper, context, producing, self._copy_retained, readers.make_room)
        self._copier = Copier(producer)
        self._indexer = indexer
        self._fetching = fetching
        self._forwarder = forwarder
        self._part = context.supervisor.part("MQTT's topics", drop=lambda: self._on_created(not_the_keeper()))
        """Owns the creation of the topics. After a bug there, those who wait for it get an error."""
        self._awaiting_topics: list[Callable[[pb.Error | None], None]] = []
        """The callbacks that wait for the creation of MQTT's topics. They share one attempt."""
        self._failed_term: LeaderTerm | None = None
        """The leader's term in which a bug has stopped the keeper, until the supervisor restarts it."""
        self._delete_unused_at = 0.0
        """When unused queues are next deleted, in seconds of the monotonic clock."""
        self._missed_count = 0
        """At most how many messages retention has deleted before their subscribers got them, as counted here."""
        self._missed_at = -inf
        """When `_missed_count` last grew, on the same clock."""
        servers = context.relay.servers
        servers.update(mqtt_step=self._serve_step, mqtt_read=self._serve_read, mqtt_lookup=self._serve_lookup)
        servers.update(mqtt_list_sessions=self._serve_operator, mqtt_end_sessions=self._serve_operator)
        servers.update(mqtt_live_filters=self._serve_live_filters)
        context.registry.write_guards.append(guard_mqtt_topics)
        context.registry.produce_checks.append(_refuse_transaction)

    async def open_hub(self) -> Hub:
        """The running hub. The cluster's first client creates the topics. Raises MqttError."""
        context = self._context
        try:
            known = [topic for topic in map(context.catalogue.topic, NEW_CONFIGS) if topic is not None]
            # A topic that a mirror has copied without its mark is marked again by `_create_topics`.
            usable = [topic for topic in known if not has_lost_its_mark(topic)]
            # Check before creating anything. If one topic is being restored or mirrored, creating the other would take
            # the name that the restore or mirror needs next.
            for usable_topic in usable:
                check(refuse_use(usable_topic))
            if len(usable) < len(NEW_CONFIGS):
                check(await Callback[pb.Error | None](self._create_topics))
            for name in NEW_CONFIGS:
                topic = context.catalogue.topics.get(name)
                check(context.catalogue.no_topic(name) if topic is None else refuse_use(topic))
        except Refused as refused:
            raise MqttError(Reason.SERVER_UNAVAILABLE, explain(refused.error)) from None
        if (error := self._why_closed()) is not None:
            raise error
        if self.hub is None or self.hub.error is not None:
            self.hub = Hub(context, context.catalogue.topics[MQTT_MESSAGES], context.catalogue.topics[MQTT_RETAINED])
        return self.hub

    async def current_hub(self) -> Hub:
        """Return the hub once it has read all messages that were stored before this call. Raises Refused."""
        try:
            hub = await self.open_hub()
            answer = await hub.call(mq.Call())  # an empty call changes nothing, but its answer has the end of the log
            await hub.reach(answer.end_offset)
        except MqttError as error:
            raise Refused(make_error(pb.NOT_YET_AVAILABLE, str(error))) from None
        return hub

    def _why_closed(self) -> MqttError | None:
        """Why this node cannot serve MQTT clients now; None if it can."""
        contact = self._context.contact
        if contact.is_cut_off:
            return MqttError(Reason.SERVER_UNAVAILABLE, f"{contact.explain()}: connect to another node")
        return None

    def _create_topics(self, done: Callable[[pb.Error | None], None]) -> None:
        """Create MQTT's missing topics, and restore lost marks. Concurrent callers share one attempt."""

        async def create() -> None:
            try:
                for name in NEW_CONFIGS:
                    if name not in self._context.catalogue.topics:
                        request = new_topic(name)
                        made = await Callback[pb.CreateTopicResponse](partial(self._forwarder.create_topic, request))
                        check(None if made.error.code == pb.TOPIC_EXISTS else made.error)
                    elif has_lost_its_mark(self._context.catalogue.topics[name]):
                        mark = pb.AlterTopicRequest(name=name, set={MQTT_MARK: "true"})
                        altered = await Callback[pb.AlterTopicResponse](partial(self._forwarder.alter_topic, mark))
                        check(altered.error)
                await self._context.metadata.current()
            except Refused as refused:
                self._on_created(refused.error)
            else:
                self._on_created(None)

        self._awaiting_topics.append(done)
        if len(self._awaiting_topics) == 1:
            self._part.run(self._context.tasks.spawn, create())

    def _on_created(self, error: pb.Error | None) -> None:
        waiting, self._awaiting_topics = self._awaiting_topics, []
        for done in waiting:
            done(error)

    async def _copy_retained(self, leader: LeaderTerm, records: list[pb.Record]) -> None:
        """Store retained messages in `mqtt.retained`. Raises Refused.

        It creates that topic if necessary: other protocols may write retained messages before any MQTT client connects.
        """
        catalogue = self._context.catalogue
        if MQTT_RETAINED not in catalogue.topics:
            await self._context.metadata.current()
        if MQTT_RETAINED not in catalogue.topics and MQTT_MESSAGES in catalogue.topics:
            check(await Callback[pb.Error | None](self._create_topics))
        if (topic := catalogue.topics.get(MQTT_RETAINED)) is not None and is_marked(topic):
            await self._copier.copy(leader, topic, records)

    @override
    def on_leader(self, leader: LeaderTerm) -> None:
        if leader.replica.descriptor.topic == MQTT_MESSAGES:
            self._start_keeper()

    @override
    def on_resigned(self, leader: LeaderTerm) -> None:
        if self.keeper is not None and self.keeper.leader is leader:
            self._stop_keeper()

    @override
    def on_metadata(self, change: CatalogueChange) -> None:
        """A topic may have been marked, promoted, resized or deleted."""
        self._start_keeper()
        if (hub := self.hub) is not None:
            for topic in (hub.messages_topic, hub.retained_topic):
                if (current := self._context.catalogue.topic_by_id(topic.topic_id)) is None:
                    hub.end(MqttError(Reason.ADMINISTRATIVE_ACTION, f"topic {topic.name!r} was deleted"))
                elif topic.name == MQTT_MESSAGES:
                    hub.uplink.size_bytes_max = size_limit(current)

    def _start_keeper(self) -> None:
        """Start a keeper if none runs, and this node leads a usable topic `mqtt`."""
        context = self._context
        topic = context.catalogue.topics.get(MQTT_MESSAGES)
        if self.keeper is not None or topic is None or refuse_use(topic):
            return
        if (leader := context.leaders.serving.get(topic.partitions[0].group_id)) is None or leader is self._failed_term:
            return

        # The supervisor calls `drop` after an unexpected exception in the keeper, and `restart` later.
        def drop() -> None:
            if self.keeper is not None and self.keeper.part is part:
                self._failed_term = leader
                self._stop_keeper()

        def restart() -> None:
            self._failed_term = None
            self._start_keeper()

        part = context.supervisor.part("the MQTT keeper", leader.replica, drop, restart)
        self.keeper = self._make_keeper(topic, leader, part)
        self._review = SessionReview(self.keeper, partial(self._retaining.holds.review, leader))
        retaining = self._retaining
        self._overdue = OverdueCompaction(retaining.floor, retaining.holds, retaining.compactor, self.keeper)
        part.run(self.keeper.start)

    def _stop_keeper(self) -> None:
        keeper, self.keeper = self.keeper, None
        self._review = None
        self._overdue = None
        if keeper is not None:
            keeper.close()

    @override
    def tick(self, now: float) -> None:
        if (hub := self.hub) is not None:
            if (error := hub.error or self._why_closed()) is None:
                hub.part.run(hub.tick, now)
            else:
                hub.end(error)
                self.hub = None
        if (missed := self._context.drops[Drop.MQTT_MISSED]) != self._missed_count:
            self._missed_count = missed
            self._missed_at = now
        if (keeper := self.keeper) is not None:
            keeper.part.run(keeper.tick, now)
            if self._review is not None:
                keeper.part.run(self._review.tick, now)
            if self._overdue is not None:
                keeper.part.run(self._overdue.tick, now)
            if now >= self._delete_unused_at:
                self._delete_unused_at = now + DELETE_UNUSED_SECONDS
                keeper.part.run(self._context.tasks.spawn, self.shares.delete_unused(keeper))

    def _reply(self, session: RelaySession, request_id: int, response: Response) -> None:
        """Answer a node's request.

        Before it tells a hub that it is given up, the keeper confirms that it still leads. A deposed keeper does not
        know the newest hubs, and would take them for lost.
        """

        def send(is_certain: bool) -> None:
            sent = response if is_certain else failure(not_the_keeper())
            sent.id = request_id
            self._context.relay.send(session, sent)

        if self.keeper is not None and (response.mqtt_step.lost or response.mqtt_read.lost):
            self.keeper.leader.confirm(send)
        else:
            send(is_certain=True)

    def _serve_step(self, session: RelaySession, request: Request) -> None:
        reply = partial(self._reply, session, request.id)
        if (keeper := self.keeper) is None or not keeper.is_active:
            reply(failure(not_the_keeper()))
        elif keeper.leader.has_proposed_seal or is_sealed(keeper.leader.replica):
            reply(failure(being_replaced(MQTT_MESSAGES)))
        else:
            keeper.part.run(keeper.serve, request.mqtt_step, reply)

    def _serve_read(self, session: RelaySession, request: Request) -> None:
        """Read from one of MQTT's topics.

        If `read.hub` is set, a hub is following the log. That read waits for new records, but ends early when the
        keeper has *news* for the hub: it was given up, or must close connections.
        """
        read = request.mqtt_read
        reply = partial(self._reply, session, request.id)
        keeper = self.keeper if read.hub else None
        if keeper is not None:
            keeper.note_heard(read.hub)

        def answer(fetched: pb.FetchedPartition) -> None:
            if keeper is not None:
                keeper.waiting_reads.pop(interrupt, None)
            if read.hub and (keeper is None or not keeper.is_active):
                reply(failure(not_the_keeper()))
            elif fetched.error.code not in (pb.OK, pb.OUT_OF_RANGE):
                reply(failure(fetched.error))
            else:
                response = Response(mqtt_read=None if keeper is None else keeper.news_for(read))
                response.mqtt_read.fetched.CopyFrom(fetched)
                reply(response)

        def interrupt() -> None:
            cancel_fetch()  # assigned below, before the keeper can call this
            answer(pb.FetchedPartition())

        topic = self._context.catalogue.topic_by_id(read.topic_id)
        if topic is None or topic.partitions[0].group_id not in self._context.leaders.serving:
            reply(failure(not_the_keeper()))  # a new leader may not know the end of its log yet
            return
        if read.hub and (keeper is None or keeper.has_news(read)):
            answer(pb.FetchedPartition())
            return
        wanted = pb.FetchRequest(max_bytes=read.max_bytes, kafka_batches=True)
        wanted.partitions.add(topic_id=read.topic_id, offset=read.offset, merging=pb.MERGE_SMALL, local_only=True)
        if keeper is not None:
            keeper.waiting_reads[interrupt] = read  # the keeper calls `interrupt` when it has news for this hub
            wanted.max_wait_ms = int(1000 * HEARTBEAT_SECONDS)
        cancel_fetch = self._fetching.fetch(wanted, lambda response: answer(response.partitions[0]), with_overdue=True)

    def _serve_operator(self, session: RelaySession, request: Request) -> None:
        """List or end sessions for an operator."""

        async def answer(keeper: Keeper) -> None:
            try:
                if request.HasField("mqtt_list_sessions"):
                    response = Response(mqtt_list_sessions=await list_sessions(keeper, request.mqtt_list_sessions))
                else:
                    response = Response(mqtt_end_sessions=await end_sessions(keeper, request.mqtt_end_sessions))
            except Refused as refused:
                response = failure(refused.error)
            self._reply(session, request.id, response)

        if (keeper := self.keeper) is not None and keeper.is_active:
            keeper.part.run(self._context.tasks.spawn, answer(keeper))
        else:
            self._reply(session, request.id, failure(not_the_keeper()))

    def _serve_live_filters(self, session: RelaySession, request: Request) -> None:
        self._reply(session, request.id, Response(mqtt_live_filters=answer_keeper(self.hub, request.mqtt_live_filters)))

    def _serve_lookup(self, session: RelaySession, request: Request) -> None:
        """Look up records by key for a hub, in the index that this leader keeps."""

        def answer(found: pb.LookupResponse) -> None:
            self._reply(session, request.id, failure(found.error) if found.error.code else Response(mqtt_lookup=found))

        Lookup(self._context, self._indexer, request.mqtt_lookup, answer, reservation=UNLIMITED).start()

    @override
    def findings(self) -> Iterator[pb.Finding]:
        """Warnings for the operator about missed messages, nearly full limits and slow subscribers."""
        subject = self._context.node_id
        if self._context.clock.now() < self._missed_at + MISSED_WARNING_SECONDS:
            text = f"retention has deleted up to {self._missed_count} messages before their MQTT subscribers got them"
            fix = (
                f"raise retention.ms or retention.bytes: quorumlog topic alter {MQTT_MESSAGES}. "
                "If neither is set, throw-away sessions have given way to free the disk: give devices fixed client ids"
            )
            yield finding(pb.WARNING, "MQTT_MESSAGES_MISSED", subject, text, fix)
        yield from limit_findings(subject, self.hub, self.keeper)
        if self.hub is not None:
            yield from lag_findings(subject, self.hub)


def _refuse_transaction(found: Found, batch: pb.RecordBatch) -> pb.Error | None:
    if not (batch.flags & TRANSACTIONAL and is_marked(found.topic)):
        return None
    message = f"topic {found.topic.name!r} takes no transactions, because an open one would stop all MQTT subscribers"
    return make_error(pb.INVALID_REQUEST, message, hint="write to a queue, and let its worker publish here")
