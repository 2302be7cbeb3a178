"""Helpers for calling a user's message handler, shared by the `run` methods of consumers and workers."""

import asyncio
import logging
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, Protocol

from quorumlog.core.sends import MessageSends, collecting
from quorumlog.errors import InvalidRequest
from quorumlog.futures import COLLECTORS
from quorumlog.records import Record
from quorumlog.util.threads import running_loop

_NOT_RUN = (CoroutineType, GeneratorType, AsyncGeneratorType)
_POSITION = re.compile(r"while handling \S+\[\d+\] at offset \d+")

_log = logging.getLogger("quorumlog")


class Inbox(Protocol):
    """What a program has written with `quorumlog.sql.first_time` for one attempt at a message."""

    record: Record[Any, Any] | None
    """The record of the latest new entry, if `first_time` was given one."""

    @property
    def awaits_commit(self) -> bool:
        """Whether there is a new entry that `check` has not passed yet."""

    def check(self) -> None:
        """Raise InvalidRequest if a new entry is not committed. Call this in the handler's thread."""

    async def check_async(self) -> None:
        """Like `check`, and it can ask asyncio connections too."""

    def forget(self) -> None:
        """Let go of the connections, and leave their transactions to the program."""

    def end(self, *, failed: bool) -> None:
        """If the handler has failed, roll back what it left uncommitted. Call this in the handler's thread.

        Raises InvalidRequest if that is not safe. Then the message must not be acked, and no other handled.
        """

    async def end_async(self, *, failed: bool) -> None:
        """Like `end`, and for asyncio connections too."""


class Handled:
    """The message that a handler works on. `first_time` sets `_inbox`, so other handlers pay nothing for it."""

    __slots__ = ("_blocks", "_inbox")

    def __init__(self) -> None:
        self._blocks = 1
        """How many handlers and `with` blocks are running for it."""
        self._inbox: Inbox | None = None

    def _attach(self, inbox: Inbox) -> None:
        self._inbox = inbox

    def _forget_inbox(self) -> None:
        if self._inbox is not None:
            self._take_inbox().forget()

    def _take_inbox(self) -> Inbox:
        inbox, self._inbox = self._inbox, None
        assert inbox is not None
        return inbox


HANDLED: ContextVar[Handled | None] = ContextVar("quorumlog.handled", default=None)


def messages_in_hand() -> list[Handled]:
    """Return the messages whose ack or commit waits for the calling thread or task, the innermost first."""
    collectors = [one for one in reversed(COLLECTORS.get()) if one.open and isinstance(one, MessageSends)]
    found = [one.handled for one in collectors if one.handled is not None]
    if (handled := HANDLED.get()) is not None and handled._blocks:
        found.append(handled)
    return sorted(found, key=lambda one: not one._blocks)  # a loop is around any handler or block


@contextmanager
def handling_messages() -> Iterator[Handled]:
    """Surrounds a consumer's loop, or a Celery task. One object stands for each message in turn."""
    before = HANDLED.get()
    HANDLED.set(handled := Handled())
    try:
        yield handled
    finally:
        handled._blocks = 0
        HANDLED.set(before)


def note_position(error: BaseException, topic: str, partition: int, offset: int) -> None:
    """Add the message's position to an exception as a note, replacing the note from any earlier raise."""
    with suppress(AttributeError, TypeError):  # a frozen dataclass takes no notes
        notes = [note for note in getattr(error, "__notes__", ()) if not _POSITION.fullmatch(note)]
        error.__notes__ = [*notes, f"while handling {topic}[{partition}] at offset {offset}"]


def note_once(error: BaseException, note: str) -> None:
    """Add a note to an exception, unless it has that note already."""
    with suppress(AttributeError, TypeError):  # a frozen dataclass takes no notes
        if note not in getattr(error, "__notes__", ()):
            error.add_note(note)


def is_failure(error: BaseException) -> bool:
    """Whether this ends a `run` although the program has neither cancelled it nor is exiting."""
    if isinstance(error, asyncio.CancelledError):  # a handler may have awaited something that was cancelled
        task = None if running_loop() is None else asyncio.current_task()
        return task is not None and not task.cancelling()
    if isinstance(error, SystemExit):  # it ends a thread without a word
        return bool(error.code) and threading.current_thread() is not threading.main_thread()
    return isinstance(error, Exception)


def log_failed_run(subject: str, consequence: str, error: BaseException) -> None:
    """Log the error now, because a program may not look at the task or thread of its `run` until it ends."""
    with collecting(()):  # a logging handler's sends belong to no message
        _log.error("%s stopped: run() raised %s; %s", subject, type(error).__name__, consequence, exc_info=error)


def check_handler(handler: object) -> None:
    """Raise InvalidRequest unless `handler` can be called."""
    if not callable(handler):
        raise InvalidRequest(f"handler={handler!r:.80} is not a function", hint="pass a function of one argument")


def check_result(result: object) -> None:
    """Raise InvalidRequest if the handler returned a coroutine or generator, which means that its body has not run."""
    if isinstance(result, _NOT_RUN):
        if isinstance(result, CoroutineType):
            result.close()
        raise InvalidRequest(
            f"the handler returned a {type(result).__name__} object, so its work was not done",
            hint="use a function without yield; an async function needs quorumlog.aio",
        )
