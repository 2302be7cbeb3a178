"""Keeps a consumer from committing a record whose inbox entry is not committed in its database."""

import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import override

from quorumlog.core.handled import Handled, Inbox, handling_messages
from quorumlog.records import Offset, TopicPartition


class RecordInbox(Handled):
    """Stands for the current record of a program's own loop, and checks the records of `run` too.

    `on_use` is a method of the consumer, and is called when such a loop calls `first_time`.
    """

    def __init__(self, on_use: Callable[[], None], *, manual: bool) -> None:
        super().__init__()
        self._blocks = 0
        self._on_use = weakref.WeakMethod(on_use)  # a context must not keep the consumer alive
        self._manual = manual
        """Whether the program calls `commit`. Then one database transaction may span many records."""
        self._earlier: Inbox | None = None
        """With manual commits, the entries of the latest finished record that has any. They stand for all before."""
        self._of_run: Handled | None = None
        """The record of `run`, while that is running."""

    @override
    def _attach(self, inbox: Inbox) -> None:
        self._inbox = inbox
        if (on_use := self._on_use()) is not None:
            on_use()

    @contextmanager
    def running(self) -> Iterator[Handled]:
        """Surrounds the loop of `run`. One object stands for each record in turn."""
        with handling_messages() as handled:
            self._of_run = handled
            try:
                yield handled
            finally:
                self._of_run = None

    def finish(self, handled: Handled) -> None:
        """The program is done with a record that has inbox entries. If this raises, call `Inbox.end` as failed."""
        assert handled._inbox is not None
        if not self._manual:
            handled._inbox.check()
        self._end(handled._take_inbox())

    async def finish_async(self, handled: Handled) -> None:
        """Like `finish`, and for asyncio connections too."""
        assert handled._inbox is not None
        if not self._manual:
            await handled._inbox.check_async()
        self._end(handled._take_inbox())

    def _end(self, inbox: Inbox) -> None:
        if inbox.awaits_commit:
            self.forget_earlier()
            self._earlier = inbox
        inbox.end(failed=False)

    def covered_by(self, positions: Mapping[TopicPartition, Offset] | None) -> Inbox | None:
        """Return the latest entries that a commit of `positions` depends on. None commits the current positions."""
        current = (self._of_run or self)._inbox
        if _is_covered(current, positions):
            self.forget_earlier()
            return current
        return self._earlier if _is_covered(self._earlier, positions) else None

    def forget(self) -> None:
        """The consumer has moved. The program may have rolled back, to read those records again."""
        self.forget_earlier()
        self._forget_inbox()

    def forget_earlier(self) -> None:
        """Stop checking the finished records."""
        if (earlier := self._earlier) is not None:
            self._earlier = None
            earlier.forget()


def _is_covered(inbox: Inbox | None, positions: Mapping[TopicPartition, Offset] | None) -> bool:
    if inbox is None or not inbox.awaits_commit:
        return False
    if positions is None or (record := inbox.record) is None:
        return True
    position = positions.get(TopicPartition(record.topic, record.partition))
    return position is not None and position.offset > record.offset
