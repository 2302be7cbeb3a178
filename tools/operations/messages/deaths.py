"""Tells dead letters from jobs that only have a history.

AMQP programs retry and delay a job by letting it die: it waits in a queue without consumers until it expires into
the queue that works on it. Its headers then look like a dead letter's, so only the queues around it can tell.
"""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from quorumlog.aio.activity.types import QueueActivity
from quorumlog.aio.client import Client
from quorumlog.errors import Retriable
from quorumlog.proto.queue_headers import DEAD_ATTEMPTS, DEAD_ERROR, DEAD_QUEUE, DEAD_REASON, TTL
from quorumlog.records import Record
from quorumlog.tools.operations.messages.routes import Routes, dead_letter_route

ASKING_SECONDS: Final = 2.0
_NAME_CHARACTERS: Final = 255


@dataclass(frozen=True, slots=True)
class Death:
    """Where and why a message has last died."""

    queue: str
    reason: str
    attempts: str
    error: str = ""
    amqp_history: Sequence[str] = ()
    """If a dead-letter exchange has brought it: all queues in which it has died."""


def last_death(record: Record) -> Death | None:
    """Return what the headers of a message say."""
    headers = dict(record.headers)
    if DEAD_REASON in headers:

        def text(name: str) -> str:
            return (headers.get(name) or b"").decode(errors="replace")

        return Death(text(DEAD_QUEUE), text(DEAD_REASON), text(DEAD_ATTEMPTS), text(DEAD_ERROR))
    with suppress(ValueError, LookupError, TypeError, RecursionError):  # any publisher can write this header
        history = json.loads(headers["x-death"] or b"")
        queue, reason, count = (str(history[0][name])[:_NAME_CHARACTERS] for name in ("queue", "reason", "count"))
        queues = [str(one.get("queue")) for one in history if isinstance(one, dict)]
        return Death(queue, reason, count, amqp_history=queues)
    return None


class Surroundings:
    """A queue that holds messages, and the other queues of its virtual host."""

    def __init__(self, holder: QueueActivity, queues: Mapping[str, QueueActivity], routes: Routes | None) -> None:
        self._holder = holder
        self._queues = queues
        self._arguments = holder.amqp.arguments if holder.amqp else {}
        self._route = dead_letter_route(self._arguments)
        self._onward = routes.queues_for(*self._route) if routes and self._route else set()
        """The queues in which the holder's messages may arrive when they expire."""

    def is_job(self, record: Record, death: Death) -> bool:
        """Whether a message that has come through a dead-letter exchange is still on its way to be done."""
        name = self._holder.name
        if death.queue == name:  # it was sent back
            return True
        expires = "x-message-ttl" in self._arguments or any(header == TTL for header, _ in record.headers)
        if expires and death.queue in self._onward:  # it waits here for its retry
            return True
        if death.reason != "expired":
            return False
        if name in death.amqp_history:  # it is back from that wait
            return True
        origin = self._queues.get(death.queue)
        was_delayed = origin is not None and not _has_workers(origin)
        return was_delayed and (_has_workers(self._holder) or self._route is not None)


def _has_workers(queue: QueueActivity) -> bool:
    """Now, or at some time."""
    return bool(queue.consumers or queue.leased or queue.totals.get("acked") or queue.totals.get("rejected"))


class Deaths:
    """Judges the messages of one queue, by its stored name. Call `prepare` for records before `of`."""

    def __init__(self, client: Client, holder: str) -> None:
        self._client = client
        self._holder = holder
        self._has_asked = False
        self._surroundings: Surroundings | None = None
        """None until a message needs them, and if the cluster does not tell. The headers alone decide then."""

    async def prepare(self, records: Sequence[Record]) -> None:
        """Ask the cluster once, if a message has come through a dead-letter exchange."""
        if self._has_asked or not any(name == "x-death" for one in records for name, _ in one.headers):
            return
        self._has_asked = True
        with suppress(Retriable):
            for holder in await self._client.activity.queues(self._holder, timeout=ASKING_SECONDS):
                queues = await self._client.activity.queues(vhost=holder.vhost, timeout=ASKING_SECONDS)
                self._surroundings = Surroundings(holder, {one.name: one for one in queues}, await self._routes(holder))

    async def _routes(self, holder: QueueActivity) -> Routes | None:
        if holder.amqp and dead_letter_route(holder.amqp.arguments):
            with suppress(Retriable):  # this needs a metadata leader
                return Routes(await self._client.amqp.describe(timeout=ASKING_SECONDS), holder.vhost)
        return None

    def of(self, record: Record) -> Death | None:
        """Return the death of a dead letter; None for a job."""
        if (death := last_death(record)) is None:
            return None
        if death.amqp_history and self._surroundings is not None:
            return None if self._surroundings.is_job(record, death) else death
        return None if death.queue == self._holder else death
