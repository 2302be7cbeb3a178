"""Helpers for calling a user's message handler, shared by the `run` methods of consumers and workers."""

import asyncio
import logging
import re
import threading
from contextlib import suppress
from types import AsyncGeneratorType, CoroutineType, GeneratorType

from quorumlog.core.sends import collecting
from quorumlog.errors import InvalidRequest
from quorumlog.util.threads import running_loop

_NOT_RUN = (CoroutineType, GeneratorType, AsyncGeneratorType)
_POSITION = re.compile(r"while handling \S+\[\d+\] at offset \d+")

_log = logging.getLogger("quorumlog")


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
