"""Lists the schedules and delayed messages of a partition, as far as the caller may see them."""

from collections.abc import Callable
from contextlib import suppress
from itertools import accumulate
from typing import Final

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.scheduling.runner import BATCH_BYTES_MAX, Loaded, TimerRunner
from quorumlog.node.scheduling.cron import next_run_ms
from quorumlog.node.scheduling.owners import Caller, owner_of, owner_of_record
from quorumlog.node.scheduling.state import COMMITTED
from quorumlog.node.scheduling.table import NEVER, Pending
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.invalid import BatchInvalid

MESSAGES_MAX: Final = 256
STEP_SECONDS: Final = 0.001


def visible_schedules(context: BrokerContext, runner: TimerRunner, caller: Caller, only: str = "") -> list[pb.Schedule]:
    """The schedules that the caller owns or administers, by name; with `only`, the one of that name."""
    state = runner.state
    suspended = runner.suspended()
    found = []
    for name, timer_id in sorted(state.schedule_ids.items()):
        schedule = state.schedules[timer_id]
        owner = owner_of(context.catalogue, schedule)
        if only not in ("", name) or not caller.handles(owner):
            continue
        timer = state.table.get(timer_id)
        assert timer is not None
        shown = pb.Schedule(
            name=name, cron=schedule.cron, zone=schedule.zone, suspended=timer_id in suspended, owner=owner
        )
        shown.version = timer_id
        shown.last_run_ms = schedule.last_run_ms
        shown.paused = timer.due_ms == NEVER
        shown.skip_if_pending = schedule.skip_if_pending
        shown.skipped = schedule.skipped
        with suppress(BatchInvalid):  # this node may lack the time zone
            shown.next_run_ms = next_run_ms(schedule, context.clock.wall_ms()) if shown.paused else timer.due_ms
        found.append(shown)
    return found


def list_schedules(
    context: BrokerContext,
    request: pb.ListSchedulesRequest,
    reply: Callable[[pb.ListSchedulesResponse], None],
    runner: TimerRunner,
    caller: Caller,
) -> None:
    """Reply with all schedules, or with one and its record."""
    response = pb.ListSchedulesResponse(schedules=visible_schedules(context, runner, caller, request.record_of))
    wanted = []
    if request.record_of and response.schedules and caller.reads(response.schedules[0].owner):
        timer = runner.state.table.get(runner.state.schedule_ids[request.record_of])
        assert timer is not None
        wanted.append(timer)

    def on_loaded(loaded: Loaded) -> None:
        for _, record in loaded:
            response.record.CopyFrom(_without_owner(record))
        reply(response if len(loaded) == len(wanted) else pb.ListSchedulesResponse(error=_unreadable()))

    runner.load(wanted, on_loaded)


def list_delayed(
    context: BrokerContext,
    request: pb.ListDelayedRequest,
    reply: Callable[[pb.ListDelayedResponse], None],
    runner: TimerRunner,
    caller: Caller,
) -> None:
    """Reply with one page. Owners are stored with the records, so a page may consist of other users' messages."""
    table = runner.state.table
    wanted = min(request.max_messages or MESSAGES_MAX, MESSAGES_MAX)
    limit = wanted if caller.handles_all else MESSAGES_MAX
    after = max((request.after_due_ms, request.after_timer_id), (COMMITTED + 1, 0))
    search = table.due_after(after, limit + 1, runner.state.schedules)

    def step() -> None:
        if (ids := next(search)) is None:
            context.timers.at(context.clock.now() + STEP_SECONDS, step)
            return
        pending = [timer for timer in map(table.get, ids[:limit]) if timer is not None]
        fitting = sum(size <= BATCH_BYTES_MAX for size in accumulate(timer.size_bytes for timer in pending))
        page = pending[: max(1, fitting)]
        if not runner.active or (ids and not page):
            reply(pb.ListDelayedResponse(error=_unreadable()))
        else:
            runner.load(page, lambda loaded: reply(answer(page, dict(loaded), ids)))

    def answer(page: list[Pending], records: dict[Pending, bytes], ids: list[int]) -> pb.ListDelayedResponse:
        response = pb.ListDelayedResponse()
        for timer in page:
            if len(response.messages) == wanted:
                break
            last = timer.timer_id == ids[-1]
            response.after_due_ms, response.after_timer_id = (0, 0) if last else (timer.due_ms, timer.timer_id)
            if table.get(timer.timer_id) is None:  # it has fired meanwhile
                continue
            if timer not in records:
                return pb.ListDelayedResponse(error=_unreadable())
            if caller.handles(owner := owner_of_record(context.catalogue, records[timer])):
                record = _without_owner(records[timer]) if caller.reads(owner) else None
                response.messages.add(timer_id=timer.timer_id, due_ms=timer.due_ms, record=record)
            else:
                response.withheld = True
        return response

    step()


def _without_owner(stored: bytes) -> pb.Record:
    record = pb.Record.FromString(stored)
    record.DiscardUnknownFields()
    return record


def _unreadable() -> pb.Error:
    return make_error(pb.NOT_YET_AVAILABLE, "the pending messages cannot be read now")
