"""One step of a redrive or purge of selected offsets. It opens no message, so those before them cost nothing."""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from typing import Final

from quorumlog.node.queues.dead_letters import IN_FLIGHT_BYTES_MAX
from quorumlog.node.queues.dispatcher import Dispatcher
from quorumlog.node.queues.replicated.message import QueueMessage, Status
from quorumlog.node.queues.replicated.state import BLOCK_OFFSETS
from quorumlog.node.queues.requests.calls import DispatcherCall
from quorumlog.node.queues.requests.redrive import (
    BATCH_MESSAGES,
    Letter,
    Move,
    Refusal,
    after_numbering,
    count_removed,
    note_result,
)
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.queue_headers import DEAD_QUEUE

BLOCKS_MAX: Final = 8
"""Reading a record decodes its neighbours too, so one step takes only a few of scattered offsets."""
OFFSET_END: Final = (1 << 63) - 1


def check_selection(offsets: Sequence[int]) -> pb.Error | None:
    """Why `RedriveQueueRequest.selection` must be refused."""
    if len(offsets) > BATCH_MESSAGES or any(one >= later for one, later in pairwise((-1, *offsets, OFFSET_END))):
        hint = f"give at most {BATCH_MESSAGES} offsets, ascending from 0"
        return make_error(pb.INVALID_REQUEST, "the selection is not valid", hint=hint)
    return None


class SelectionStep:
    """Passes the selected messages that wait to `move`, removes those that it took, and replies after the commit."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        request: pb.RedriveQueueRequest,
        move: Move,
        reply: Callable[[pb.RedriveQueueResponse], None],
        refusal: Refusal = lambda: None,
    ) -> None:
        self._offsets = deque(request.selection.offsets)
        self._call = DispatcherCall(
            dispatcher, pb.RedriveQueueResponse(end_offset=max(self._offsets, default=-1) + 1), reply
        )
        self._end = min(self._call.response.end_offset, dispatcher.log.end)
        self._dispatcher = dispatcher
        self._move = move
        self._refusal = refusal
        self._discard = request.discard
        self._spares_retrying = request.selection.spare_retrying
        self._origin = None if request.single else pb.Header(name=DEAD_QUEUE, value=request.queue.encode())
        self._count = request.max_messages or BATCH_MESSAGES
        self._read: dict[QueueMessage, pb.Record] = {}
        self._blocks: set[int] = set()
        self._moved: deque[int] = deque()
        self._size_bytes = 0
        self._unanswered = 0

    def start(self) -> None:
        self._call.repeat(self._choose)

    def _may_continue(self) -> bool:
        """A new leader cannot tell waiting messages from running ones until the workers have claimed theirs."""
        dispatcher = self._dispatcher
        if dispatcher.log.problem:
            self._call.response.failure.CopyFrom(make_error(pb.STORAGE_CORRUPT, dispatcher.log.problem))
            self._finish()
            return False
        claiming = dispatcher.workers.awaited or dispatcher.workers.handovers
        return dispatcher.backlogs.scanned >= self._end and not claiming

    def _message_at(self, offset: int) -> QueueMessage | None:
        """One that has left its backlog stays a message when the tags change. Raises NotLoaded."""
        backlogs = self._dispatcher.backlogs
        message = backlogs.message_at(offset, any_tag=True) if offset < self._end else None
        if message is not None and backlogs.holds(message):
            return backlogs.message_at(offset)
        return message

    def _choose(self) -> None:
        """Raises NotLoaded, and continues when it is called again."""
        if (refusal := self._refusal()) is not None:
            self._call.fail(refusal)
            return
        if not self._may_continue():
            return
        dispatcher = self._dispatcher
        offsets = self._offsets
        response = self._call.response
        while offsets and len(self._read) < self._count and self._size_bytes < IN_FLIGHT_BYTES_MAX:
            self._blocks.add(offsets[0] // BLOCK_OFFSETS)
            if len(self._blocks) > BLOCKS_MAX:
                break
            if (message := self._message_at(offsets[0])) is not None:
                record, _ = dispatcher.log.read(message.offset)
                self._size_bytes += record.ByteSize()
                if self._origin is None or self._origin in record.headers:
                    self._read[message] = record
            response.next_offset = offsets.popleft() + 1
        if self._discard:
            self._discard_stuck()
        if not (chosen := [one for one in dispatcher.table.waiting(list(self._read)) if not self._is_spared(one)]):
            self._finish()
            return
        self._call.repeat(None)
        dispatcher.chooser.reserved.update(one.offset for one in chosen)
        if self._discard:
            self._send(chosen)
        else:
            after_numbering(self._call, dispatcher.table, [one.offset for one in chosen], partial(self._send, chosen))

    def _is_spared(self, message: QueueMessage) -> bool:
        """It may have begun to retry since the client has selected it."""
        opened = self._dispatcher.table.open.get(message.offset)
        return self._spares_retrying and opened is not None and opened.status is Status.DELAYED

    def _send(self, chosen: list[QueueMessage]) -> None:
        table = self._dispatcher.table
        if not (chosen := table.waiting(chosen)):  # some may have expired meanwhile
            self._finish()
            return
        self._unanswered = len(chosen)
        hold = table.moves.hold
        self._move([Letter(self._read[one], partial(self._on_moved, one.offset), hold(one.offset)) for one in chosen])

    def _discard_stuck(self) -> None:
        table = self._dispatcher.table
        mover = self._dispatcher.mover
        for letter in filter(None, [table.open.get(one.offset) for one in self._read]):
            if letter.status is Status.DYING and mover.is_stuck(letter):
                mover.discard(letter)
                count_removed(table, 1, discard=True)
                self._call.response.moved += 1

    def _on_moved(self, offset: int, result: bool | pb.Error) -> None:
        note_result(self._call.response, self._dispatcher.table, offset, result)
        if result is True:
            self._moved.append(offset)
        self._unanswered -= 1
        if not self._unanswered:
            self._moved = deque(sorted(self._moved))
            self._call.repeat(self._remove)

    def _remove(self) -> None:
        """Look each message up again: it may have expired or been purged meanwhile. Raises NotLoaded."""
        if not self._may_continue():
            return
        table = self._dispatcher.table
        backlogs = self._dispatcher.backlogs
        found = []
        try:
            while self._moved:
                if (message := self._message_at(self._moved[0])) is not None:
                    found.append(message)
                self._moved.popleft()
        finally:
            count_removed(table, table.remove(found), discard=self._discard)
        for priority in sorted({one.priority for one in self._read}):
            backlogs.head(backlogs.of(priority))  # moves the cursor, so that the log can be trimmed
        self._finish()

    def _finish(self) -> None:
        self._dispatcher.chooser.reserved.clear()
        self._dispatcher.table.moves.let_go()
        self._call.after_commit(self._call.answer)
