"""Transactions on a node: checks producers' requests, hosts the coordinators, and routes their messages."""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, NamedTuple, override

from google.protobuf.message import DecodeError

from quorumlog.node.broker.core.cluster.counts import refuse_new_key
from quorumlog.node.broker.core.cluster.replica_manager import era_of
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.peers.routing import Found
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.transactions.findings import transaction_findings
from quorumlog.node.broker.transactions.participants import Participants
from quorumlog.node.metadata.changes import Decision
from quorumlog.node.metadata.decisions import create_transactions_topic
from quorumlog.node.metadata.topics import GROUPS_TOPIC, TRANSACTIONS_TOPIC, Partition
from quorumlog.node.replica.machine import CommandMachine
from quorumlog.node.replica.replica import CommittedEntry, Replica
from quorumlog.node.transactions.coordinator import CoordinatorHost, Reply, TransactionCoordinator
from quorumlog.node.transactions.decisions import (
    TARGETS_MAX,
    TIMEOUT_MS_DEFAULT,
    Add,
    End,
    Init,
    Request,
    Target,
)
from quorumlog.node.transactions.participant import abort_of
from quorumlog.node.transactions.state import TransactionsState
from quorumlog.node.util.tasks import Callback
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import (
    ClusterCommand,
    TransactionControl,
    TransactionMessage,
    TransactionsCommand,
    TransactionState,
)
from quorumlog.proto.murmur2 import partition_for_key
from quorumlog.proto.peer_pb2 import Forwarded
from quorumlog.raft import EntryKind

NAME_CHARACTERS_MAX: Final = 1024
CREATE_SECONDS: Final = 1.0
CHECK_SECONDS: Final = 5.0
"""A participant asks the coordinator about a transaction that has been open this long."""


class _Hosted(NamedTuple):
    replica: Replica
    coordinator: TransactionCoordinator
    leader: LeaderTerm


class TransactionsHandler(Service):
    """`__transactions` is created when the first transactional producer asks for its coordinator."""

    def __init__(self, context: BrokerContext, participants: Participants) -> None:
        self._context = context
        self._router = context.router
        self._cluster = context.cluster
        self._clock = context.clock
        self._rng = context.rng
        self.participants = participants
        self._hosted: dict[int, _Hosted] = {}
        self._create_at = 0.0
        self._check_at = 0.0
        self._seen_open: set[tuple[int, int]] = set()
        context.registry.command_decisions["create_topic"] = self._decide_topic
        context.registry.internal_topics[TRANSACTIONS_TOPIC] = lambda: CommandMachine(TransactionsState())
        context.mailbox.receive_forwarded(lambda sender, one: self.on_message(sender, one.transaction), "transaction")

    # -- requests

    def find_coordinator(self, name: str) -> pb.FindCoordinatorResponse:
        """The coordinator of a transactional id, as far as it is known here."""
        partition = self._coordinating(name)
        if isinstance(partition, pb.Error):
            return pb.FindCoordinatorResponse(error=partition)
        nodes = map(self._router.catalogue.nodes.get, partition.replicas)
        return pb.FindCoordinatorResponse(
            coordinator=self._router.leader_of(partition.group_id),
            replicas=[node.client_address for node in nodes if node is not None],
        )

    def init(self, request: pb.InitTransactionsRequest, reply: Reply) -> None:
        """Start an instance of a producer."""
        longest = self._context.config.transaction_timeout_seconds_max
        if request.timeout_ms > longest * 1000:
            message = (
                f"a transaction timeout of {request.timeout_ms / 1000:g} s is longer than {longest / 60:g} minutes"
            )
            reply(pb.TransactionResponse(error=make_error(pb.INVALID_TRANSACTION_TIMEOUT, message)))
            return
        init = Init(
            request.request_id or self._rng.getrandbits(64),
            request.timeout_ms or min(TIMEOUT_MS_DEFAULT, int(longest * 1000)),
            request.producer if request.HasField("producer") else None,
        )
        self._submit(request.transactional_id, init, reply)

    def add(self, request: pb.AddToTransactionRequest, reply: Reply) -> None:
        """Add all of the partitions and groups, or none."""

        def submit(targets: tuple[Target, ...] | pb.Error) -> None:
            if isinstance(targets, pb.Error):
                reply(pb.TransactionResponse(error=targets))
            else:
                self._submit(request.transactional_id, Add(request.producer, targets), reply)

        async def look_again() -> tuple[Target, ...] | pb.Error:
            return self._targets(request, await self._context.metadata.try_current())

        if isinstance(targets := self._targets(request, up_to_date=False), pb.Error) and targets.retriable:
            self._context.tasks.answer(lambda error: error, look_again(), submit)
        else:
            submit(targets)

    def _targets(self, request: pb.AddToTransactionRequest, up_to_date: bool) -> tuple[Target, ...] | pb.Error:
        if len(request.partitions) + len(request.groups) > TARGETS_MAX:
            return make_error(pb.INVALID_REQUEST, f"a transaction can have at most {TARGETS_MAX} partitions")
        targets = []
        for group in request.groups:
            if (invalid := _check_name("group name", group)) is not None:
                return invalid
            targets.append(Target(group=group))
        for one in request.partitions:
            found = self._router.find(one.topic_id, one.topic, one.partition, up_to_date=up_to_date)
            if isinstance(found, pb.Error):
                return found
            if found.topic.internal:
                return make_error(pb.INVALID_REQUEST, f"topic {found.topic.name!r} is internal")
            targets.append(Target(found.topic.topic_id, one.partition))
        return tuple(targets)

    def end(self, request: pb.EndTransactionRequest, reply: Reply, *, new_epoch: bool = True) -> None:
        """Commit or abort. Answers once every participant has applied it."""
        self._submit(request.transactional_id, End(request.producer, request.commit, new_epoch), reply)

    async def list_transactions(self) -> pb.ListTransactionsResponse:
        """The unfinished transactions that this node coordinates."""
        if TRANSACTIONS_TOPIC not in self._router.catalogue.topics:
            await self._context.metadata.current()
        topic = self._router.catalogue.topic(TRANSACTIONS_TOPIC)
        response = pb.ListTransactionsResponse(partition_count=0 if topic is None else len(topic.partitions))
        for replica, coordinator, _ in self._hosted.values():
            response.partitions.append(replica.descriptor.partition)
            response.transactions.extend(map(self._summary, coordinator.unfinished()))
        return response

    async def look_up(self, name: str) -> TransactionState | pb.Error | None:
        """The state of an id, after a read-index. None if the id is unknown."""
        if isinstance(partition := self._coordinating(name), pb.Error):
            return partition
        hosted = self._hosted.get(partition.group_id)
        if hosted is not None and await Callback[bool](hosted.leader.confirm) and hosted.leader.active:
            return hosted.coordinator.current(name)
        return self._not_coordinator(partition.group_id)

    def current(self, stored: TransactionState) -> TransactionState:
        """The coordinator's current view of a stored transaction state, if the coordinator is on this node."""
        partition = self._partition_of(TRANSACTIONS_TOPIC, stored.transactional_id)
        hosted = self._hosted.get(partition.group_id) if partition else None
        return (hosted.coordinator.current(stored.transactional_id) if hosted else None) or stored

    def _summary(self, state: TransactionState) -> pb.TransactionSummary:
        summary = pb.TransactionSummary(
            transactional_id=state.transactional_id,
            producer=state.producer,
            state=TransactionState.Phase.Name(state.phase).lower(),
            age_ms=max(0, self._clock.wall_ms() - state.started_ms),
            timeout_ms=state.timeout_ms,
            groups=[target.group for target in state.targets if target.group],
        )
        for target in state.targets:
            if (topic := self._router.catalogue.topic_by_id(target.topic_id)) is not None:
                summary.partitions.add(topic_id=topic.topic_id, topic=topic.name, partition=target.partition)
        return summary

    def _submit(self, name: str, request: Request, reply: Reply) -> None:
        partition = self._coordinating(name)
        if isinstance(partition, pb.Error):
            reply(pb.TransactionResponse(error=partition))
        elif (hosted := self._hosted.get(partition.group_id)) is None:
            reply(pb.TransactionResponse(error=self._not_coordinator(partition.group_id)))
        elif too_many := refuse_new_key(self._router.catalogue, self._context.multi, hosted.replica, name):
            reply(pb.TransactionResponse(error=too_many))
        else:
            hosted.leader.serve(
                partial(hosted.coordinator.submit, name, request, self._context.containment.bind(reply))
            )

    def _not_coordinator(self, group_id: int, outcome: pb.Outcome.ValueType | None = None) -> pb.Error:
        leader = self._router.leader_of(group_id)
        where = self._router.who_does(leader) if leader else "no coordinator is known here"
        message = f"node {self._router.node_id} does not coordinate this transactional id; {where}"
        return make_error(pb.NOT_COORDINATOR, message, leader=leader, outcome=outcome)

    def _coordinating(self, name: str) -> Partition | pb.Error:
        catalogue = self._router.catalogue
        if catalogue.founding is None:
            return make_error(pb.NOT_YET_AVAILABLE, "the cluster is not initialized yet, or this node is behind")
        if found := _check_name("transactional id", name) or self._partition_of(TRANSACTIONS_TOPIC, name):
            return found
        if (now := self._clock.now()) >= self._create_at:
            self._create_at = now + CREATE_SECONDS
            self._cluster.submit(self._topic_command(), CREATE_SECONDS, lambda _: None)
        return make_error(pb.NOT_YET_AVAILABLE, f"{TRANSACTIONS_TOPIC} is being created", hint="try again shortly")

    def _topic_command(self) -> ClusterCommand:
        catalogue = self._router.catalogue
        unfit = self._context.health.unfit()
        return ClusterCommand(
            create_topic=create_transactions_topic(catalogue, unfit, self._rng, self._clock.wall_ms())
        )

    def _decide_topic(self, command: ClusterCommand) -> Decision:
        """The sender's placement is for a metadata version that other changes may have left behind."""
        if command.create_topic.name != TRANSACTIONS_TOPIC:
            return command
        return None if TRANSACTIONS_TOPIC in self._router.catalogue.topics else self._topic_command()

    def _partition_of(self, topic_name: str, key: str) -> Partition | None:
        topic = self._router.catalogue.topic(topic_name)
        return None if topic is None else topic.partitions[partition_for_key(key.encode(), len(topic.partitions))]

    # -- coordinators

    @override
    def on_leader(self, leader: LeaderTerm) -> None:
        """Start a coordinator."""
        if leader.replica.descriptor.topic == TRANSACTIONS_TOPIC:
            self._context.supervisor.host("the transaction coordinator", leader, self._start, self.on_resigned)

    def _start(self, leader: LeaderTerm) -> None:
        replica = leader.replica
        ids = self._context.producer_ids
        assert isinstance(replica.machine, CommandMachine)
        state = replica.machine.state_machine
        assert isinstance(state, TransactionsState)
        host = CoordinatorHost(
            clock=self._clock,
            era=era_of(replica),
            id_retention_ms=int(self._context.config.transactional_id_retention_seconds * 1000),
            propose=partial(self._propose, leader),
            confirm=lambda done: leader.confirm(lambda leads: leader.run(partial(done, leads))),
            allocate_producer_id=lambda done: ids.init_producer(lambda one: leader.run(partial(done, one.producer_id))),
            send=self._send_control,
        )
        self._hosted[replica.group_id] = _Hosted(replica, TransactionCoordinator(state, host), leader)

    @override
    def on_resigned(self, leader: LeaderTerm) -> None:
        """Send the producers to the next coordinator."""
        if (hosted := self._hosted.pop(leader.replica.group_id, None)) is not None:
            hosted.coordinator.close(self._not_coordinator(leader.replica.group_id, pb.OUTCOME_UNKNOWN))

    @override
    def tick(self, now: float) -> None:
        """Run the coordinators' timeouts, and ask about old transactions."""
        for hosted in list(self._hosted.values()):
            hosted.leader.run(partial(hosted.coordinator.tick, now))
        if now < self._check_at:
            return
        seen = self._seen_open
        self._seen_open = set()
        self._check_at = now + CHECK_SECONDS
        for target, one in list(self.participants.open_transactions()):
            self._seen_open.add(key := (one.producer_id, one.serial))
            if key in seen and isinstance(partition := self._coordinating(one.transactional_id), Partition):
                check = TransactionMessage(kind=TransactionMessage.CHECK, target=target.stored(), control=abort_of(one))
                self._send_to(partition, check, resend=True)

    @override
    def findings(self) -> Iterable[pb.Finding]:
        """Transactions that hold readers back."""
        return transaction_findings((one.replica for one in self._hosted.values()), self._clock.earlier_wall_ms())

    def _propose(self, leader: LeaderTerm, command: TransactionsCommand, done: Callable[[bool], None]) -> None:
        leader.commit(EntryKind.COMMAND, command.SerializeToString(), lambda one: done(isinstance(one, CommittedEntry)))

    # -- messages

    def _send_control(self, target: Target, control: TransactionControl, resend: bool) -> None:
        message = TransactionMessage(kind=TransactionMessage.APPLY, target=target.stored(), control=control)

        def on_found(found: Found | pb.Error) -> None:
            if isinstance(found, Found):
                self._send_to(found.partition, message, resend)
            elif not found.retriable:  # the topic was deleted
                self._acknowledge(self._router.node_id, message)

        if not target.group:
            self._router.look_up(target.topic_id, "", target.partition, on_found)
        elif (partition := self._partition_of(GROUPS_TOPIC, target.group)) is not None:
            self._send_to(partition, message, resend)

    def _send_to(self, partition: Partition, message: TransactionMessage, resend: bool) -> None:
        """Messages are resent from stored state, which counts no attempts. So a resend goes to every candidate."""
        attempts = range(2 * (len(partition.placed) + len(partition.leaving)) if resend else 1)
        for node_id in sorted({self._context.calls.choose(partition.group_id, attempt) for attempt in attempts}):
            self._send(node_id, message)

    def _acknowledge(self, node_id: int, message: TransactionMessage) -> None:
        message.kind = TransactionMessage.APPLIED
        self._send(node_id, message)

    def _send(self, node_id: int, message: TransactionMessage) -> None:
        payload = message.SerializeToString()
        if node_id == self._router.node_id:
            self._context.timers.at(self._clock.now(), partial(self.on_message, node_id, payload))
        else:
            self._context.mailbox.forward(node_id, Forwarded(transaction=payload))

    def on_message(self, sender: int, payload: bytes) -> None:
        """Take a message from a coordinator or a participant."""
        try:
            message = TransactionMessage.FromString(payload)
        except DecodeError:
            return
        target = Target.of(message.target)
        control = message.control
        if message.kind == TransactionMessage.APPLY:
            self.participants.apply(target, control, partial(self._acknowledge, sender, message))
            return
        partition = self._partition_of(TRANSACTIONS_TOPIC, control.transactional_id)
        if partition is None or (hosted := self._hosted.get(partition.group_id)) is None:
            return
        if message.kind == TransactionMessage.APPLIED:
            hosted.leader.run(partial(hosted.coordinator.on_applied, target, control))
        elif message.kind == TransactionMessage.CHECK:
            hosted.leader.run(partial(hosted.coordinator.on_check, target, control))


def _check_name(what: str, name: str) -> pb.Error | None:
    if 0 < len(name) <= NAME_CHARACTERS_MAX:
        return None
    hint = f"use 1 to {NAME_CHARACTERS_MAX} characters"
    return make_error(pb.INVALID_REQUEST, f"the {what} has {len(name)} characters", hint=hint)
