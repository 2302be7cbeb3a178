"""Asks a database server over a connection of our own whether a transaction was committed.

The program's connection cannot be asked once it is closed, or while a pool may lend it again. The handlers of a process
share one witness for each account. Its thread owns the connection, so that nobody waits for ever for a silent server.
"""

import asyncio
import logging
import queue
import threading
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, NamedTuple

from quorumlog.common.backoff import doubled
from quorumlog.util.clock import monotonic
from quorumlog.util.process import PROCESS

ANSWER_SECONDS = 10.0
SILENT_SECONDS = 60
"""When a silent connection is given up. Handlers wait only for `ANSWER_SECONDS` of that time."""
IDLE_SECONDS = 2.0
"""When an unused connection is closed. PostgreSQL's DROP DATABASE waits 5 s for that."""
FIRST_PAUSE_SECONDS = 1.0
_LONGEST_PAUSE_SECONDS = 300.0
_WARNING = "no second database connection could check an inbox entry, so a rollback or close may go unnoticed: %s"

_log = logging.getLogger("quorumlog")
_witnesses: dict[Hashable, _Witness] = {}
"""By the process's generation too, because a fork keeps no thread."""
_lock = threading.Lock()


class Login:
    """The parameters of one of the program's connections.

    Its password or token may have expired since. So it pauses after a failure, or each message would cost a failed
    login. The program's next connection has another login, which is tried at once.
    """

    pause_seconds = 0.0
    """0 unless the latest try has failed."""
    paused_until = 0.0

    @property
    def account(self) -> Hashable:
        """The server and the user. Not the password, which may be a new token for each connection."""
        raise NotImplementedError

    def connect(self) -> Any:
        """Open a blocking connection in autocommit mode."""
        raise NotImplementedError

    def pause(self) -> None:
        """Twice as long as after the previous failure."""
        self.pause_seconds = doubled(self.pause_seconds, _LONGEST_PAUSE_SECONDS) or FIRST_PAUSE_SECONDS
        self.paused_until = monotonic() + self.pause_seconds


type Query = Callable[[Any], bool | None]
"""Is given the witness's connection."""


class _Question(NamedTuple):
    login: Login
    query: Query
    answer: Future[bool | None]


async def ask_witness(login: Login, query: Query, *, blocking: bool) -> bool | None:
    """Return the result of `query`, or None if the server cannot be asked."""
    question = _Question(login, query, Future())
    question.answer.set_running_or_notify_cancel()
    key = PROCESS.generation, login.account
    with _lock:
        if (witness := _witnesses.get(key)) is None:
            try:
                witness = _Witness(key)
            except RuntimeError as error:  # no thread starts while Python finalizes
                _log.warning(_WARNING, error)
                return None
            _witnesses[key] = witness
        if witness.is_silent:
            return None
        witness.questions.put(question)
    try:
        if blocking:
            return question.answer.result(ANSWER_SECONDS)
        return await asyncio.wait_for(asyncio.wrap_future(question.answer), ANSWER_SECONDS)
    except TimeoutError:
        witness.give_up()
        return None


class _Witness:
    def __init__(self, key: Hashable) -> None:
        self._key = key
        self._connection: Any = None
        self._has_warned = False
        self.questions = queue.SimpleQueue[_Question]()
        """At most one of each running handler."""
        self.is_silent = False
        """Whether an answer is overdue. Until it comes, no further handler waits."""
        threading.Thread(target=self._serve, name="quorumlog-witness", daemon=True).start()

    def give_up(self) -> None:
        self.is_silent = True
        self._warn("it does not answer")

    def _serve(self) -> None:
        while (question := self._next_question()) is not None:
            question.answer.set_result(self._answer(question.login, question.query))
            self.is_silent = False
        self._disconnect()

    def _next_question(self) -> _Question | None:
        with suppress(queue.Empty):
            return self.questions.get(timeout=IDLE_SECONDS)
        with _lock:
            if not self.questions.empty():
                return self.questions.get()
            del _witnesses[self._key]
            return None

    def _answer(self, login: Login, query: Query) -> bool | None:
        if self._connection is not None:
            with suppress(Exception):  # the server may have ended it since the last question
                return query(self._connection)
            self._disconnect()
        if monotonic() < login.paused_until:
            return None
        try:
            self._connection = login.connect()
            answer = query(self._connection)
        except Exception as error:  # noqa: BLE001 - each library has its own exception types
            self._disconnect()
            if not login.pause_seconds:
                self._warn(error)
            login.pause()
            return None
        login.pause_seconds = 0.0
        return answer

    def _warn(self, cause: object) -> None:
        if not self._has_warned:
            self._has_warned = True
            _log.warning(_WARNING, cause)

    def _disconnect(self) -> None:
        with suppress(Exception):  # there is none, or it is broken
            self._connection.close()
        self._connection = None
