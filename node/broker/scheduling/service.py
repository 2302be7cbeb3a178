"""Requests about delayed, scheduled and half messages. Keeps a TimerRunner for each led partition that has any."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, override

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import Done, LeaderTerm
from quorumlog.node.broker.core.peers.routing import Found
from quorumlog.node.broker.core.resources.batch_limits import OPEN_LIMITS
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.produce.append import Appender
from quorumlog.node.broker.scheduling import listing
from quorumlog.node.broker.scheduling.findings import half_message_findings, schedule_findings
from quorumlog.node.broker.scheduling.runner import Loaded, TimerRunner
from quorumlog.node.metadata.changes import stale_edit
from quorumlog.node.metadata.configs import MESSAGE_BYTES_MAX, effective
from quorumlog.node.metadata.queues import remembers_ids
from quorumlog.node.queues.jobs.ids import id_of, remove_id
from quorumlog.node.queues.replicated.job_rows import id_key
from quorumlog.node.replica.replica import CommittedEntry, Replica
from quorumlog.node.scheduling.cron import next_run_ms
from quorumlog.node.scheduling.owners import Caller, may_write, set_owner
from quorumlog.node.scheduling.requests import store_command
from quorumlog.node.security.principals import TokenPrincipal, as_deleted
from quorumlog.node.util.drops import Drop
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from quorumlog.proto.amqp_headers import ENVELOPE_BYTES_MAX
from quorumlog.proto.batch import header_of
from quorumlog.proto.errors import make_error
from quorumlog.proto.invalid import BatchInvalid
from quorumlog.proto.names import NAME_CHARACTERS_MAX
from quorumlog.proto.rows import batch_to_rows

CANCELS_MAX: Final = 2048
"""The most cancellations in one log entry."""
FOUND_SCHEDULES_MAX: Final = 2000
"""A search that has found so many on a node leaves the other partitions to be asked one by one."""


class SchedulingHandler(Service):
    """The timers of the partitions that this node leads."""

    def __init__(self, context: BrokerContext, appender: Appender) -> None:
        self._context = context
        self._router = context.router
        self._appender = appender
        self._runners: dict[int, TimerRunner] = {}
        context.registry.batch_stores["delayed"] = self._store

    @override
    def on_leader(self, leader: LeaderTerm) -> None:
        """Start firing."""
        if leader.replica.partition is not None and leader.replica.partition.timers.table:
            self._runner(leader)

    @override
    def on_resigned(self, leader: LeaderTerm) -> None:
        """Drop the runner, which stops with its term."""
        self._runners.pop(leader.replica.group_id, None)

    @override
    def release_log(self, leader: LeaderTerm, index: int, size_bytes: int) -> None:
        """Copy old timers to the end of the log."""
        self._runner(leader).release_log(index, size_bytes)

    @override
    def findings(self) -> Iterable[pb.Finding]:
        replicas = [runner.replica for runner in self._runners.values()]
        yield from schedule_findings(self._context.catalogue, replicas)
        yield from half_message_findings(replicas, self._context.clock.earlier_wall_ms())

    def suspended_count(self) -> int:
        """How many schedules of the led partitions cannot run."""
        return sum(len(runner.suspended()) for runner in self._runners.values())

    def _runner(self, leader: LeaderTerm) -> TimerRunner:
        if (runner := self._runners.get(leader.replica.group_id)) is None or (leader.active and not runner.active):
            runner = TimerRunner(self._context, self._appender, leader)
            self._runners[leader.replica.group_id] = runner
        return runner

    def _caller(self, replica: Replica, name: str) -> Caller:
        return Caller(self._context.catalogue, replica.descriptor.topic, name)

    def _led(self, found: Found) -> LeaderTerm | pb.Error:
        if found.topic.internal:
            return make_error(pb.INVALID_REQUEST, f"topic {found.topic.name!r} is internal", hint="name another topic")
        return self._context.leaders.serving.get(found.partition.group_id) or self._router.not_leader(found)

    def _store(
        self,
        found: Found,
        request: pb.DelayedBatch,
        batch: pb.RecordBatch,
        done: Done,
        receipt: internal_pb2.Receipt | None,
    ) -> pb.Error | None:
        """Store a batch that has passed the checks of a produce. The committed value is the first timer's id."""
        if isinstance(leader := self._led(found), pb.Error):
            return leader
        if batch.format != pb.COLUMNS:  # it fires as one, so it must have passed the checks of one
            return make_error(pb.BATCH_INVALID, "a delayed batch must have the format COLUMNS", hint="or send rows")
        if request.schedule.skip_if_pending and (refusal := self._refuse_skipping(found)):
            refusal.outcome = pb.NOT_APPENDED
            return refusal
        runner = self._runner(leader)
        header = header_of(batch)
        try:
            rows = batch_to_rows(batch, OPEN_LIMITS)
            remembers = remembers_ids(self._context.catalogue, found.topic.topic_id)
            job_keys = _prepare_jobs(request, rows) if remembers else []
            store = store_command(runner.state, request, rows, runner.next_id, self._context.clock.wall_ms())
            store.job_keys.extend(job_keys)
        except BatchInvalid as error:
            return make_error(error.code, error.message, hint=error.hint or None, outcome=pb.NOT_APPENDED)
        size_bytes = sum(map(len, store.records))
        limit = effective(found.topic.configs).max_message_bytes
        if limit == MESSAGE_BYTES_MAX:
            limit += ENVELOPE_BYTES_MAX // 2  # the largest AMQP body, with its properties
        if size_bytes > limit:
            message = f"delayed records of {size_bytes} bytes, which are stored uncompressed; {limit} are allowed"
            return make_error(pb.RECORD_TOO_LARGE, message)
        sender = TokenPrincipal(request.sender, request.sender_groups)
        caller = self._caller(leader.replica, sender)
        catalogue = self._context.catalogue
        owner = runner.schedule_owner(request.schedule.name) if store.schedules else ""
        # A later user of a deleted owner's name sees nothing of its schedules, but its program may put them again.
        if not (caller.handles(owner) or owner == as_deleted(sender)):
            return caller.refusal(request.schedule.name)
        if request.replaces_version and request.replaces_version != runner.schedule_version(request.schedule.name):
            return stale_edit(f"schedule {request.schedule.name!r}")
        # An administrator who corrects a schedule does not take it away from its owner.
        stays = catalogue.security.enabled and may_write(catalogue, caller.topic, owner)
        set_owner(catalogue, store, owner if stays else caller.name)
        if header.producer_id:
            store.batch_header = header.pack()
        entry = runner.propose(internal_pb2.TimerCommand(store=store), done, request.schedule.name, receipt)
        if isinstance(entry, pb.Error):
            return entry
        runner.next_id += len(rows)
        assert leader.replica.partition is not None
        leader.replica.partition.timers_in_tail(entry, store)
        return None

    def _refuse_skipping(self, found: Found) -> pb.Error | None:
        catalogue = self._context.catalogue
        if not catalogue.queues_of(found.topic.topic_id):
            message = f"skip_if_pending needs a queue, but none reads topic {found.topic.name!r}"
            return make_error(pb.INVALID_REQUEST, message, hint="send to a queue, or leave the option out")
        return None

    def _at_leader(
        self,
        request: pb.ResolveRequest | pb.ListSchedulesRequest | pb.ListDelayedRequest,
        fail: Callable[[pb.Error], None],
        act: Callable[[LeaderTerm], None],
    ) -> None:
        def on_found(found: Found | pb.Error) -> None:
            if isinstance(found, pb.Error):
                fail(found)
            elif isinstance(leader := self._led(found), pb.Error):
                fail(leader)
            else:
                act(leader)

        self._router.look_up(request.topic_id, request.topic, request.partition, on_found)

    def resolve(self, request: pb.ResolveRequest, reply: Callable[[pb.ResolveResponse], None], user: str = "") -> None:
        """Cancel or commit. The log orders this and the firing, so the answer is given when the entry is applied."""

        def fail(error: pb.Error) -> None:
            reply(pb.ResolveResponse(error=error))

        action = request.WhichOneof("action")
        if action == "cancel_delayed" and not request.cancel_delayed:
            action = None
        if action is None or len(str(target := getattr(request, action))) > NAME_CHARACTERS_MAX:
            hint = "set cancel, commit, delete_schedule, pause_schedule or resume_schedule"
            fail(make_error(pb.INVALID_REQUEST, "the request names no timer and no valid schedule", hint=hint))
            return

        def on_result(was_cancelled: bool, result: CommittedEntry | pb.Error) -> None:
            if isinstance(result, CommittedEntry):
                assert isinstance(result.value, int)
                resolution = pb.ResolveResponse.Resolution.ValueType(result.value)
                reply(pb.ResolveResponse(resolution=resolution, was_cancelled=was_cancelled))
            else:
                fail(result)

        def propose(runner: TimerRunner, caller: Caller, owner: str | None) -> None:
            if owner is None:
                fail(make_error(pb.NOT_YET_AVAILABLE, "the owner of the message cannot be read now"))
            elif not caller.handles(owner):
                fail(caller.refusal(target))
            elif isinstance(command := self._command(runner, request, action), pb.Error):
                fail(command)
            else:
                was_cancelled = action == "cancel" and runner.state.is_cancelled(request.cancel)
                if isinstance(error := runner.propose(command, partial(on_result, was_cancelled), target), pb.Error):
                    fail(error)

        def check_owner(leader: LeaderTerm) -> None:
            runner = self._runner(leader)
            caller = self._caller(leader.replica, user)
            if action == "cancel_delayed":
                if error := self._cancel_delayed(runner, caller, reply):
                    fail(error)
            elif caller.handles_all:
                propose(runner, caller, "")
            else:
                runner.find_owner(target, partial(propose, runner, caller))

        self._at_leader(request, fail, check_owner)

    def _cancel_delayed(
        self, runner: TimerRunner, caller: Caller, reply: Callable[[pb.ResolveResponse], None]
    ) -> pb.Error | None:
        def on_result(result: CommittedEntry | pb.Error) -> None:
            if isinstance(result, CommittedEntry):
                assert isinstance(result.value, int)
                self._context.drops[Drop.PURGED] += result.value
                reply(pb.ResolveResponse(cancelled=result.value, more=len(ids) == CANCELS_MAX))
            else:
                reply(pb.ResolveResponse(error=result))

        if not caller.handles_all:
            return caller.refusal_of_all()
        if len(self._context.catalogue.main_queues_of(runner.replica.descriptor.topic_id)) > 1:
            message = f"other queues on topic {caller.topic!r} would lose its delayed messages too"
            hint = "delete those queues first, or cancel by the handles that quorumlog delayed lists"
            return make_error(pb.INVALID_REQUEST, message, hint=hint)
        ids = runner.state.oldest_delayed(CANCELS_MAX)
        entry = runner.propose(internal_pb2.TimerCommand(cancel_many=internal_pb2.TimerIds(ids=ids)), on_result)
        return entry if isinstance(entry, pb.Error) else None

    def _command(
        self, runner: TimerRunner, request: pb.ResolveRequest, action: str
    ) -> internal_pb2.TimerCommand | pb.Error:
        if action == "note_run_of_schedule":
            run = internal_pb2.NoteRun(name=request.note_run_of_schedule, run_ms=self._context.clock.wall_ms())
            return internal_pb2.TimerCommand(note_run=run)
        if action != "resume_schedule":
            return internal_pb2.TimerCommand(**{action: getattr(request, action)})
        resume = internal_pb2.ResumeSchedule(name=request.resume_schedule)
        if (schedule := runner.schedule(resume.name)) is not None:
            try:
                resume.due_ms = next_run_ms(schedule, self._context.clock.wall_ms())
            except BatchInvalid as error:
                return make_error(error.code, error.message, hint=error.hint)
        return internal_pb2.TimerCommand(resume_schedule=resume)

    def list_schedules(
        self, request: pb.ListSchedulesRequest, reply: Callable[[pb.ListSchedulesResponse], None], user: str = ""
    ) -> None:
        """The schedules of a partition."""
        act = partial(listing.list_schedules, self._context, request, reply)
        self._at_confirmed_leader(request, user, lambda error: reply(pb.ListSchedulesResponse(error=error)), act)

    def find_schedules(
        self, request: pb.FindSchedulesRequest, allows_topic: Callable[[str], bool], user: str = ""
    ) -> pb.FindSchedulesResponse:
        """The schedules of the led partitions, and the terms by which a client confirms each node's leaderships."""
        context = self._context
        response = pb.FindSchedulesResponse(node_id=context.config.node_id)
        room = FOUND_SCHEDULES_MAX
        for replica in context.multi.replicas.values():
            place = replica.descriptor
            if replica.partition is None or not replica.raft.counting or not allows_topic(place.topic):
                continue
            shown = response.replicas.add(
                topic_id=place.topic_id, partition=place.partition, leader_epoch=replica.raft.term
            )
            leader = context.leaders.serving.get(replica.group_id)
            if leader is None or not leader.active or replica.raft.configuration.joint:
                continue
            if replica.partition.timers.schedules:
                if room <= 0:
                    continue
                caller = self._caller(replica, user)
                shown.schedules.extend(listing.visible_schedules(context, self._runner(leader), caller, request.name))
                room -= len(shown.schedules)
            shown.topic = place.topic
            shown.voters.extend(replica.raft.configuration.voters)
        return response

    def list_delayed(
        self, request: pb.ListDelayedRequest, reply: Callable[[pb.ListDelayedResponse], None], user: str = ""
    ) -> None:
        """One page of a partition's delayed messages."""
        act = partial(listing.list_delayed, self._context, request, reply)
        self._at_confirmed_leader(request, user, lambda error: reply(pb.ListDelayedResponse(error=error)), act)

    def _at_confirmed_leader(
        self,
        request: pb.ListSchedulesRequest | pb.ListDelayedRequest,
        user: str,
        fail: Callable[[pb.Error], None],
        act: Callable[[TimerRunner, Caller], None],
    ) -> None:
        def on_confirmed(leader: LeaderTerm, leads: bool) -> None:
            if leads and leader.active:
                act(self._runner(leader), self._caller(leader.replica, user))
            else:
                fail(leader.not_leader())

        self._at_leader(request, fail, lambda leader: leader.confirm(partial(on_confirmed, leader)))

    def checks(
        self,
        request: pb.ChecksRequest,
        reply: Callable[[pb.ChecksResponse], None],
        allows_topic: Callable[[str], bool],
        user: str = "",
    ) -> None:
        """Half messages that are due for a check-back, of one partition at a time."""
        led = (one for one in self._runners.values() if one.state.halves)
        candidates = (one for one in led if allows_topic(one.replica.descriptor.topic))
        taken = ((one, one.take_checks(request.checker, self._caller(one.replica, user).handles)) for one in candidates)
        due = next(((one, timers) for one, timers in taken if timers), None)
        if due is None:
            reply(pb.ChecksResponse())
            return
        runner = due[0]
        place = due[0].replica.descriptor
        self._runners[place.group_id] = self._runners.pop(place.group_id)  # partitions take turns

        def on_loaded(loaded: Loaded) -> None:
            response = pb.ChecksResponse(topic_id=place.topic_id, topic=place.topic, partition=place.partition)
            for timer, record in loaded:
                response.timer_ids.append(timer.timer_id)
                response.records.add().MergeFromString(record)
            reply(response if allows_topic(place.topic) else pb.ChecksResponse())

        runner.load(due[1], on_loaded)


def _prepare_jobs(request: pb.DelayedBatch, rows: Sequence[pb.Record]) -> list[bytes]:
    """Return `StoreTimers.job_keys` for a queue with `remember`. Only delayed messages take their ids now.

    A schedule loses its id, or every run but the first would be a repeat.
    """
    if request.HasField("schedule"):
        for row in rows:
            remove_id(row)
    if not (request.delay_ms or request.at_ms):
        return []
    return [id_key(job_id) if job_id else b"" for job_id in map(id_of, rows)]
