"""The *keeper* runs on the leader of the topic `mqtt`, and appends all MQTT messages and session changes to its log.

A *hub* is one node's side of MQTT. It sends what its clients do as numbered *steps*. A step holds messages, and *calls*
that claim, change or release a session. The keeper adds steps of its own for lost hubs, wills and expiry. A step is
*open* while it is being appended. It *evicts* if it may take a session away from its connection.

The replicated state decides each call when it is applied. The keeper itself only leaves out the messages of connections
that own no session. It judges that by the applied state, which is out of date while a step that evicts is open. So no
hub's step begins during that time.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.peers.relay import failure
from quorumlog.node.broker.core.supervisor import Part
from quorumlog.node.broker.mqtt.matcher import Matcher
from quorumlog.node.broker.mqtt.retained_writer import RetainedWriter
from quorumlog.node.broker.produce.exemptions import Exempt
from quorumlog.node.broker.produce.handler import ProduceHandler
from quorumlog.node.broker.produce.internal_producer import BATCH_BYTES
from quorumlog.node.config.budgets import budgets_of
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.mqtt.expiry import ExpiryLimits
from quorumlog.node.mqtt.session import StoredSession
from quorumlog.node.mqtt.state import HubState, StoredSessions
from quorumlog.node.security.devices import is_device_name
from quorumlog.node.security.mqtt_rights import rights_of
from quorumlog.node.security.principals import DevicePrincipal, TokenPrincipal
from quorumlog.node.util.drops import Drop
from quorumlog.node.util.tasks import Callback, Refused, check, pause
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mqtt_pb2 as mq
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import ControlRecord, Receipt
from quorumlog.proto.names import MQTT_MESSAGES
from quorumlog.proto.relay_pb2 import Response
from quorumlog.raft import EntryKind

NODE_LOST_SECONDS: Final = 3.0
"""A hub is given up after this much silence, if its node is out of touch or has a newer hub."""
HUB_SILENT_SECONDS: Final = 10.0
"""The same for the newest hub of a node that is in touch. The node may have restarted, or only be busy."""
TICK_SECONDS: Final = 0.25
SESSIONS_PER_STEP: Final = 256
"""The most sessions that one of the keeper's own steps ends, or sends the wills of."""
RETRY_SECONDS: Final = 0.2
_NO_TIMEOUT_MS: Final = (1 << 32) - 1
"""A step stays open until it is applied or the term ends, so that its repeat is never appended beside it."""
_TEMPORARY: Final = (pb.NOT_LEADER, pb.NO_LEADER, pb.THROTTLED, pb.SHUTTING_DOWN, pb.NOT_YET_AVAILABLE, pb.TIMED_OUT)
"""After these errors the hub sends its step again. Any other definite error refuses the step's records."""

Reply = Callable[[Response], None]
Done = Callable[[pb.Error | None], None]


def not_the_keeper() -> pb.Error:
    return make_error(pb.NOT_YET_AVAILABLE, "this node does not keep the MQTT sessions")


class _WaitingStep(NamedTuple):
    """A hub's step that has not begun."""

    request: mq.StepRequest
    reply: Reply


class _OpenStep(NamedTuple):
    """A hub's step that is being appended, and is not answered yet."""

    sequence: int
    """Its number among the steps of its hub."""
    evicts: bool
    """Whether it may take a session from another connection."""
    reply: Reply


class Keeper:
    """Appends all changes of MQTT sessions, during one term in which this node leads the topic `mqtt`.

    Invariants, while it is active (the simulator checks them):

    - A hub's open step is the next one in its sequence, or has just been applied.
    - `_evicting_steps` counts every open step that evicts. No hub's step begins while it is above 0, so only the
      newest one in `_open` can evict. The keeper's own steps do not wait.
    - A step is in `_waiting` only while `_evicting_steps` is above 0, or its hub has an open step.

    Args:
        copy: stores retained messages in the topic `mqtt.retained`.
        make_room: given a hub's step, it may begin to end sessions whose place the step needs, and then returns True.
        part: owns all its work. An unexpected exception there replaces the keeper.
    """

    def __init__(
        self,
        context: BrokerContext,
        producing: ProduceHandler,
        copy: Callable[[LeaderTerm, list[pb.Record]], Awaitable[None]],
        make_room: Callable[[mq.Step], bool],
        topic: Topic,
        leader: LeaderTerm,
        part: Part,
    ) -> None:
        self.leader = leader
        self.part = part
        self.waiting_reads: dict[Callable[[], None], mq.ReadRequest] = {}
        """The hubs' waiting reads, each under the function that ends it early when there is news for its hub."""
        self.context = context
        self._producing = producing
        self._make_room = make_room
        self._topic = topic
        self._empty = StoredSessions()
        """Serves as `state` until the log has its first step."""
        self._size_bytes_max = budgets_of(context.config).mqtt_sessions_bytes
        """The bytes that all sessions may take. Each step carries this, so that all replicas use the same limit."""
        self._waiting: list[_WaitingStep] = []
        """Hubs' steps that have not begun, oldest first."""
        self._open: dict[int, _OpenStep] = {}
        """By hub id, oldest first. A hub has at most one."""
        self._evicting_steps = 0
        """How many steps under way may take sessions from their connections. The keeper's own steps count too."""
        self._silent_ticks: dict[int, int] = {}
        """By hub id: the ticks, of TICK_SECONDS each, since its last step or read."""
        self._heard_at: dict[int, float] = {}
        """By hub id: when its last step or read arrived, or else when this keeper first saw the hub."""
        self._tick_at = 0.0
        """When the next tick is due, in seconds of the monotonic clock."""
        self._is_tidying = False
        """Whether `_tidy` runs."""
        self._is_closed = False
        """True from `close` on. The term may still last, after a bug."""
        self.expiry_limits = ExpiryLimits.of(context.config)
        """How long sessions may outlast their connections, by this node's settings."""
        self._retained = RetainedWriter(context, partial(copy, leader))
        """Keeps the topic `mqtt.retained` current."""
        self.matcher = Matcher(context, topic, leader.replica, lambda: self.state, self._commit, self._retained.copy)
        """Reads the log, and notes which messages each offline session is owed."""
        self.state.forget_deadlines()  # `_tidy` collects them anew, with any that an earlier keeper had taken

    @property
    def state(self) -> StoredSessions:
        assert self.leader.replica.partition is not None
        return self.leader.replica.partition.mqtt or self._empty

    @property
    def is_active(self) -> bool:
        return self.leader.active and not self._is_closed

    def start(self) -> None:
        self.context.tasks.spawn(self.matcher.run(lambda: self.is_active))

    def close(self) -> None:
        """Stop, and fail all pending steps and reads, so that the hubs repeat them at the next keeper."""
        self._is_closed = True
        replies = [step.reply for step in self._open.values()] + [step.reply for step in self._waiting]
        self._open = {}
        self._waiting = []
        for reply in replies:
            reply(failure(not_the_keeper()))
        for interrupt in list(self.waiting_reads):
            interrupt()

    def news_for(self, read: mq.ReadRequest) -> mq.ReadResponse:
        """Tell a reading hub whether it was given up, and which connections it must close.

        The read also proves that the hub is alive.
        """
        if (hub := self.state.hubs.get(read.hub)) is None or hub.lost:
            return mq.ReadResponse(lost=True)
        self._silent_ticks[hub.hub] = 0
        # `evictions` counts all of the hub's evictions so far, and the read has the count that the hub knows.
        # `evicted` are the connections to close, and `ended` those of them whose session was ended, not taken over.
        if hub.evictions == read.evictions:
            return mq.ReadResponse(evictions=hub.evictions)
        return mq.ReadResponse(evicted=sorted(hub.evicted), ended=sorted(hub.ended), evictions=hub.evictions)

    def note_heard(self, hub_id: int) -> None:
        """A request of the hub has arrived. The time of its answer would not do: a read may outlast its hub."""
        self._heard_at[hub_id] = self.context.clock.now()

    def has_news(self, read: mq.ReadRequest) -> bool:
        """Whether the reading hub was given up, or has had evictions since those that it knows of."""
        hub = self.state.hubs.get(read.hub)
        return hub is None or hub.lost or hub.evictions != read.evictions

    def serve(self, request: mq.StepRequest, reply: Reply) -> None:
        """Append a hub's step, unless that was done before."""
        self._silent_ticks[request.step.hub] = 0
        self.note_heard(request.step.hub)
        self._waiting.append(_WaitingStep(request, reply))
        self._begin_waiting()

    def _begin_waiting(self) -> None:
        """Begin the waiting steps of hubs that have no open step, oldest first, until one evicts."""
        while self.is_active and not self._evicting_steps:
            for position, waiting in enumerate(self._waiting):
                if waiting.request.step.hub not in self._open:
                    if not self._make_room(waiting.request.step):
                        del self._waiting[position]
                        self._begin(waiting.request, waiting.reply)
                    break
            else:  # none of them can begin
                return

    def _begin(self, request: mq.StepRequest, reply: Reply) -> None:
        """Append a step without the messages of connections that own no session. A repeat is only answered."""
        sent = request.step
        hub = self.state.hubs.get(sent.hub) or HubState(sent.hub, sent.node_id)
        if hub.lost or sent.sequence != hub.sequence + 1:
            reply(self._answer(sent))
            return
        step = mq.Step()
        records = []
        step.CopyFrom(sent)
        # Only messages with QoS 2 have a packet id and a checksum here. The step takes both to the sender's session,
        # which can then recognize a resend. `receivers` names those sessions' connections, and `received` the ids.
        checksums = iter(request.checksums)
        for position, record in enumerate(request.records):
            sender = request.senders[position]
            packet_id = request.packet_ids[position]
            checksum = next(checksums, 0) if packet_id else 0
            if sender not in hub.connections:
                step.refused.append(position)
                continue
            records.append(record)
            if packet_id:
                step.receivers.append(sender)
                step.received.append(packet_id)
            if checksum:
                step.checksums.append(checksum)
        # A claim with `force` takes the session without waiting any longer for its previous connection.
        for call in step.calls:
            if call.claim.force and self._must_await_release(call.claim.key):
                call.claim.force = False
        evicts = any(call.claim.force for call in step.calls)
        self._open[hub.hub] = _OpenStep(step.sequence, evicts, reply)
        self._evicting_steps += evicts
        self._append(step, records, partial(self._on_step, step, evicts), Exempt.NONE)

    def _must_await_release(self, key: bytes) -> bool:
        """Whether a session must not be taken by force, because that would send a will that may not be due.

        Only its hub knows whether the client has sent DISCONNECT, or has never got CONNACK. So a hub that may only lag
        is waited for, until it is given up.
        """
        session = self.state.by_key.get(key)
        if session is None or not session.will or (hub := self.state.hubs.get(session.hub)) is None:
            return False
        # A stream counts as broken from its last packet, which comes a little before the keeper sees the request in it.
        heard_at = self._heard_at.get(hub.hub, self.context.clock.now()) - TICK_SECONDS
        return self._is_newest(hub) and not self.context.liveness.has_broken_streams(hub.node_id, since=heard_at)

    def _on_step(self, step: mq.Step, evicts: bool, error: pb.Error | None) -> None:
        """Answer the hub once the append of its step has succeeded or failed."""
        is_refusal = error is not None and error.code not in _TEMPORARY and error.outcome != pb.OUTCOME_UNKNOWN
        if error is not None and is_refusal and not step.HasField("refusal"):
            # The messages were refused, for example by a full disk. The calls must still take effect, so append the
            # step again without the messages.
            step.refusal.CopyFrom(error)
            del step.receivers[:], step.received[:], step.checksums[:]
            self._append(step, [], partial(self._on_step, step, evicts), Exempt.NONE)
            return
        self._evicting_steps -= evicts
        if (answered := self._open.pop(step.hub, None)) is not None:
            answered.reply(self._answer(step) if error is None else failure(error))
        self._after_step()

    def _after_step(self) -> None:
        """Pass news to the hubs' waiting reads, begin waiting steps, and send the wills that have become due."""
        with_news = [interrupt for interrupt, read in self.waiting_reads.items() if self.has_news(read)]
        for interrupt in with_news:
            interrupt()
        self._begin_waiting()
        if self.state.due_wills:
            self._tidy_soon()

    def _answer(self, step: mq.Step) -> Response:
        """The result of an applied step, with the sessions that it resumed; or the news that its hub is given up."""
        state = self.state
        if (hub := state.hubs.get(step.hub)) is None or hub.lost or hub.sequence != step.sequence:
            return Response(mqtt_step=mq.StepResponse(lost=True))
        response = Response()
        answer = response.mqtt_step
        answer.result.CopyFrom(hub.result)
        # Below these offsets, the sessions' backlogs are complete, and the retained messages are copied.
        answer.matched = self.matcher.position
        answer.copied = self.matcher.copied
        for call, outcome in zip(step.calls, hub.result.outcomes, strict=True):
            session = state.session_of(hub, call.connection) if outcome == mq.RESUMED else None
            if session is not None and call.HasField("change_filters"):  # the hub knows the rest of the session
                added = [session.filters[one.name] for one in call.change_filters.added if one.name in session.filters]
                answer.sessions.add(connection=call.connection, filters=[one.stored() for one in added])
            elif session is not None:
                answer.sessions.append(session.stored(self.matcher.backlog_of(session)))
        return response

    def _append(self, step: mq.Step, records: list[pb.Record], done: Done, exempt: Exempt) -> None:
        """Append a step, and its records if there are any, so that both count or neither."""
        step.now_ms = self.context.clock.wall_ms()
        step.size_bytes_max = self._size_bytes_max
        step.fleets = True  # tells it from the stored steps of release 0.6, which are replayed by their own rules
        step.keeps_backlogs = True  # and this from those of 0.7
        if not self.is_active:
            done(not_the_keeper())
        elif records:
            request = pb.ProduceRequest(timeout_ms=_NO_TIMEOUT_MS)
            request.batches.add(topic_id=self._topic.topic_id).rows.records.extend(records)
            reply = self.context.containment.bind(partial(_on_produced, done))
            self._producing.produce(request, reply, exempt=exempt, receipt=Receipt(mqtt=step))
        else:
            payload = ControlRecord(mqtt=step).SerializeToString()
            self.leader.commit(
                EntryKind.CONTROL, payload, lambda result: done(result if isinstance(result, pb.Error) else None)
            )

    async def _commit(self, step: mq.Step, wills: list[pb.Record] | None = None) -> None:
        """Append a step of the keeper's own. Raises Refused."""
        check(await Callback[pb.Error | None](partial(self._append, step, wills or [], exempt=Exempt.ALL)))

    def tick(self, now: float) -> None:
        """Count each hub's silence, and start the periodic work.

        Silence is counted in ticks, so that a pause of this node is not held against the hubs.
        """
        if now >= self._tick_at:
            self._tick_at = now + TICK_SECONDS
            self._silent_ticks = {hub: self._silent_ticks.get(hub, 0) + 1 for hub in self.state.hubs}
            self._heard_at = {hub: self._heard_at.get(hub, now) for hub in self.state.hubs}
            self._retained.tick(now)
            self._tidy_soon()

    def _is_newest(self, hub: HubState) -> bool:
        """Whether its node has begun no hub since."""
        return hub is next(one for one in reversed(self.state.hubs.values()) if one.node_id == hub.node_id)

    def _is_lost(self, hub: HubState) -> bool:
        """Whether a hub is given up already, or has been silent for so long that it must be."""
        may_live = self._is_newest(hub) and self.context.router.is_in_touch(hub.node_id)
        seconds = HUB_SILENT_SECONDS if may_live else NODE_LOST_SECONDS
        return hub.lost or self._silent_ticks.get(hub.hub, 0) * TICK_SECONDS > seconds

    def _tidy_soon(self) -> None:
        if not self._is_tidying:
            self._is_tidying = True
            self.context.tasks.spawn(self._tidy())

    async def _tidy(self) -> None:
        """Release the sessions of lost hubs, end expired ones, and append wills: a few hundred at a time."""
        while self.is_active:
            lost = [hub.hub for hub in self.state.hubs.values() if self._is_lost(hub)]
            # A new keeper collects the deadlines of wills and expiry, from a few sessions at a time.
            has_all_deadlines = self.state.prepare_some()
            # `earlier_wall_ms` is the lower median of the nodes' clocks, so one fast clock ends no session early.
            due = self.state.take_due(self.context.clock.earlier_wall_ms(), SESSIONS_PER_STEP)
            if not (lost or due or self.state.due_wills):
                if has_all_deadlines:
                    break
                await pause()
                continue
            try:
                if lost or due:
                    await self._release(lost[:1], due)  # one lost hub in each step
                if self.state.due_wills:
                    await self._send_wills()
            except Refused:
                await self.context.tasks.sleep(RETRY_SECONDS)
        self._is_tidying = False

    async def _release(self, lost: list[int], due: list[bytes]) -> None:
        """Release sessions of the hubs in `lost`, and apply the will or expiry of the session keys in `due`."""
        try:
            await self._commit_evicting(mq.Step(lost_hubs=lost, due=due))
        except Refused:
            self.state.forget_deadlines()  # so that `due` comes again
            raise

    async def end_sessions(self, endings: list[mq.Ending]) -> None:
        """End up to SESSIONS_PER_STEP sessions. Raises Refused."""
        await self._commit_evicting(mq.Step(endings=endings))

    async def _commit_evicting(self, step: mq.Step) -> None:
        """Commit a step that may take sessions from their connections. Raises Refused."""
        self._evicting_steps += 1
        try:
            await self._commit(step)
        finally:
            self._evicting_steps -= 1
            self._after_step()

    async def _send_wills(self) -> None:
        """Append one batch of due wills. A will that is no longer permitted is dropped, but marked as sent."""
        step = mq.Step()
        wills = []
        size_bytes = 0
        for key in islice(self.state.due_wills, SESSIONS_PER_STEP):
            step.wills_sent.append(key)
            session = self.state.by_key[key]
            will = pb.Record.FromString(session.will)
            if self._is_permitted(session, will):
                wills.append(will)
            size_bytes += len(session.will)
            if size_bytes >= BATCH_BYTES:
                break
        await self._commit(step, wills)
        if denied := len(step.wills_sent) - len(wills):
            self.context.drops[Drop.MQTT_WILL_DENIED] += denied

    def _is_permitted(self, session: StoredSession, will: pb.Record) -> bool:
        """Whether the session's user still exists, and may publish the will.

        A hub checks the permission while its client is connected, so only a delayed will needs a check here.
        """
        security = self.context.catalogue.security
        user, _, client_id = session.key.decode().partition("\0")  # a key is the user, a NUL, and the client id
        has_outlived_user = security.deletions_ms.get(user, 0) > session.user_deleted_ms
        if has_outlived_user:
            return False
        needs_check = session.will_delay_seconds > 0 and security.enabled
        if not needs_check:
            return True
        is_device = is_device_name(user, security.policy, has_device_ca=self.context.config.mqtt_client_ca is not None)
        principal = DevicePrincipal(user) if is_device else TokenPrincipal(user, session.will_groups)
        return rights_of(security.policy, principal, "write", MQTT_MESSAGES, client_id).allows(will.key)


def _on_produced(done: Done, result: pb.ProduceResult) -> None:
    done(result.error if result.HasField("error") else None)
