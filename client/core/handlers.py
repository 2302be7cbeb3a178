"""Helpers for calling a user's message handler, shared by the `run` methods of consumers and workers."""

import re
from contextlib import suppress
from types import AsyncGeneratorType, CoroutineType, GeneratorType

from quorumlog.errors import InvalidRequest

_NOT_RUN = (CoroutineType, GeneratorType, AsyncGeneratorType)
_POSITION = re.compile(r"while handling \S+\[\d+\] at offset \d+")


def note_position(error: BaseException, topic: str, partition: int, offset: int) -> None:
    """Add the message's position to an exception as a note, replacing the note from any earlier raise."""
    with suppress(AttributeError, TypeError):  # a frozen dataclass takes no notes
        notes = [note for note in getattr(error, "__notes__", ()) if not _POSITION.fullmatch(note)]
        error.__notes__ = [*notes, f"while handling {topic}[{partition}] at offset {offset}"]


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
