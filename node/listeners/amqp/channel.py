"""One AMQP channel. Its commands run in order; while one waits for the cluster, other channels go on."""

import logging
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from quorumlog.node.amqp.errors import AmqpError, ReplyCode, from_rejection, unavailable
from quorumlog.node.api.amqp import LeaderUnreachable
from quorumlog.node.api.quotas import Ticket
from quorumlog.node.listeners.amqp.client import AmqpClientState
from quorumlog.node.listeners.amqp.codec import METHOD, Method, close_frame, decode_method
from quorumlog.node.listeners.amqp.consuming import Consuming
from quorumlog.node.listeners.amqp.content import Content
from quorumlog.node.listeners.amqp.declarations import Declarations
from quorumlog.node.listeners.amqp.publishing import Publishing
from quorumlog.node.listeners.amqp.throttling import enqueue, wait_for_turn
from quorumlog.node.util import tasks
from quorumlog.node.util.tasks import Task

log = logging.getLogger(__name__)

CHANNEL_BYTES: Final = 8 << 10
COMMAND_BYTES: Final = 512
_PUBLISH: Final = Method.BASIC_PUBLISH

Handler = Callable[..., Task | None]


def as_amqp_error(client: AmqpClientState, error: Exception) -> AmqpError:
    """Translate a failure of the node. A bug closes one connection, not the node."""
    if isinstance(error, AmqpError):
        return error
    if isinstance(error, tasks.Refused):
        return from_rejection(error.error)
    if isinstance(error, LeaderUnreachable):
        return unavailable(f"queue {error.queue_name!r}")
    log.error("internal error on an AMQP connection", exc_info=error)
    client.count_bug()
    return AmqpError(ReplyCode.INTERNAL_ERROR, "see the node's log")


class Channel:
    """`on_ended` is called when its number is free again. After that, it must not be used."""

    def __init__(self, client: AmqpClientState, number: int, on_ended: Callable[[Channel], None]) -> None:
        client.keep(CHANNEL_BYTES)
        self.number = number
        self._client = client
        self._on_ended = on_ended
        declarations = Declarations(client, number, self._flush, self._is_last_command)
        self.publishing = Publishing(client, number, lambda: self.consuming.reply_address, self._on_publish_refused)
        self.consuming: Consuming = Consuming(client, number, declarations.queue_name, self.publishing.flush)
        self._handlers: dict[Method, Handler] = {
            **declarations.handlers,
            **self.consuming.handlers,
            Method.QUEUE_DELETE: partial(self.consuming.before_cancels, declarations.handlers[Method.QUEUE_DELETE]),
            Method.CHANNEL_FLOW: self._flow,
            Method.CONFIRM_SELECT: self._select_confirms,
            Method.TX_SELECT: self._select_transactions,
            Method.TX_COMMIT: self._commit,
            Method.TX_ROLLBACK: self._rollback,
        }
        self._content: Content | None = None
        self._last_publish: tuple[bytes | None, list[Any]] = None, []
        """Its frame and arguments; most publishes repeat the one before."""
        self._backlog: deque[tuple[Method | None, Handler, Sequence[Any], int]] = deque()
        self._busy = False
        self._closing = False
        """It takes no more commands."""
        self._close_received = False
        self._close_sent = False
        self._ending = False
        self._ended = False

    @property
    def is_idle(self) -> bool:
        """Whether a method would run at once."""
        return not (self._busy or self._closing or self._content)

    def on_frame(self, kind: int, payload: bytes) -> None:
        """Take a method, header or body frame. Raises AmqpError for the connection."""
        if self._closing:
            if kind == METHOD:
                self._on_method_while_closing(payload[:4])
        elif (content := self._content) is not None:
            try:
                complete = content.add(kind, payload)
            except AmqpError as error:
                self._refuse(error, _PUBLISH)
                return
            if complete:
                self._content = None
                size_bytes = content.size_bytes + 2 * len(content.message.encoded)
                published = content.message, content.mandatory, self._client.received_at
                self._submit(_PUBLISH, self.publishing.publish, published, size_bytes)
        elif kind != METHOD:
            raise AmqpError(ReplyCode.UNEXPECTED_FRAME, f"expected a method frame, got a frame of type {kind}")
        elif payload == self._last_publish[0]:
            self._content = Content(self._client, *self._last_publish[1])
        else:
            self._on_method(payload)

    def _on_method(self, payload: bytes) -> None:
        method, arguments = decode_method(payload)
        if method is _PUBLISH:
            self._last_publish = payload, arguments
            self._content = Content(self._client, *arguments)
        elif (handler := self._handlers.get(method)) is not None:
            self._submit(method, handler, arguments, len(payload))
        elif method is Method.CHANNEL_CLOSE:
            self._close_received = True
            self._closing = True
            self._submit(method, self._close, (None, None))
        elif method is Method.CHANNEL_OPEN:
            raise AmqpError(ReplyCode.CHANNEL_ERROR, "second 'channel.open' seen")
        elif method is not Method.BASIC_CANCEL_OK:  # some clients answer our basic.cancel
            raise AmqpError(ReplyCode.COMMAND_INVALID, f"{method} is not valid on channel {self.number}")

    def _on_method_while_closing(self, prefix: bytes) -> None:
        if prefix == Method.CHANNEL_CLOSE.prefix:
            self._close_received = True
        elif prefix == Method.CHANNEL_OPEN.prefix:
            raise AmqpError(ReplyCode.CHANNEL_ERROR, f"channel {self.number} is not closed yet")
        if self._close_sent and (self._close_received or prefix == Method.CHANNEL_CLOSE_OK.prefix):
            self._end()

    def _submit(self, method: Method | None, handler: Handler, arguments: Sequence[Any], size_bytes: int = 0) -> None:
        if self._busy:
            self._backlog.append((method, handler, arguments, size_bytes + COMMAND_BYTES))
            self._client.add_pending(size_bytes + COMMAND_BYTES)
        elif (task := self._start(method, handler, arguments)) is not None:
            self._busy = True
            tasks.run(self._await(method, task), self._client.defer)

    def _start(self, method: Method | None, handler: Handler, arguments: Sequence[Any]) -> Task | None:
        if (limiter := self._client.session.limiter()) is not None and handler != self._close:
            size_bytes = len(arguments[0].body) + len(arguments[0].encoded) if method is _PUBLISH else 0
            if (ticket := enqueue(limiter, method, size_bytes)) is not None:
                return self._start_later(ticket, size_bytes, handler, arguments)
        try:
            return handler(*arguments)
        except Exception as error:  # noqa: BLE001
            return self._close(as_amqp_error(self._client, error), method)

    async def _start_later(self, ticket: Ticket, size_bytes: int, handler: Handler, arguments: Sequence[Any]) -> None:
        await wait_for_turn(self._client, ticket, size_bytes)
        if (task := handler(*arguments)) is not None:
            await task

    async def _await(self, method: Method | None, task: Task) -> None:
        try:
            await task
        except Exception as error:  # noqa: BLE001
            await self._close(as_amqp_error(self._client, error), method)
        self._continue()

    def _continue(self) -> None:
        if self._backlog:
            self._client.defer(self._start_next)
        else:
            self._busy = False

    def _start_next(self) -> None:
        client = self._client
        if (
            self._backlog[0][0] is Method.BASIC_GET
            and (client.has_unsent or not client.link.writable)
            and not client.leaving
        ):
            client.link.call_later(0.05, self._continue)  # unread answers must not pile up
            return
        method, handler, arguments, size_bytes = self._backlog.popleft()
        client.add_pending(-size_bytes)
        if (task := self._start(method, handler, arguments)) is None:
            self._continue()
        else:
            tasks.run(self._await(method, task), client.defer)

    def _refuse(self, error: AmqpError, cause: Method | None) -> None:
        """Close with an error, after the commands that came before it."""
        self._closing = True
        self._submit(cause, self._close, (error, cause))

    def _on_publish_refused(self, error: AmqpError) -> None:
        if self._closing:  # a plain close-ok would say that the message is stored
            self._client.fail(error, _PUBLISH)
        else:
            self._refuse(error, _PUBLISH)

    def tick(self, now: float) -> None:
        """Do the periodic work."""
        try:
            if not self._closing:
                self.consuming.tick(now)
        except (AmqpError, LeaderUnreachable) as error:
            self._refuse(as_amqp_error(self._client, error), None)

    def finish(self) -> None:
        """The connection ends. The commands that have arrived still run."""
        self._ending = True
        if self._close_sent:
            self._end()
        elif not self._closing:
            self._closing = True
            self._submit(None, self._close, (None, None))

    async def _close(self, error: AmqpError | None, cause: Method | None) -> None:
        """The client hears of the close only when its earlier publishes and acknowledgements are committed."""
        client = self._client
        self._closing = True
        while self._backlog:
            client.add_pending(-self._backlog.pop()[3])
        if self._content is not None:
            self._content.release()
            self._content = None
        if error is not None and error.closes_connection:
            client.fail(error, cause)
        self.publishing.rollback()
        try:
            await self.consuming.close()
        except Exception as failed:  # noqa: BLE001
            client.fail(as_amqp_error(client, failed), cause)
        self.consuming.abort()
        await self.publishing.flush()
        if error is not None and not error.closes_connection:
            client.count_error(cause, error)
            client.output.append(close_frame(self.number, error, cause))
            self._close_sent = True
        if self._close_received or self._ending:
            self._end()

    def _end(self) -> None:
        if not self._ended:
            self._ended = True
            if self._close_received:
                self._client.send(self.number, Method.CHANNEL_CLOSE_OK)
            self._client.keep(-CHANNEL_BYTES)
            self._on_ended(self)
            # These refer to the channel, and would keep it and its connection in memory.
            self._handlers.clear()
            self.consuming.delivering.close()
            del self.publishing
            del self.consuming

    def _is_last_command(self) -> bool:
        return self._ending and all(handler == self._close for _, handler, _, _ in self._backlog)

    async def _flush(self) -> None:
        await self.publishing.flush()
        await self.consuming.flush()

    def _flow(self, active: bool) -> None:
        if not active:
            raise AmqpError(ReplyCode.NOT_IMPLEMENTED, "active=false")
        self._client.send(self.number, Method.CHANNEL_FLOW_OK, True)

    def _select_confirms(self, no_wait: bool) -> None:
        if self.publishing.transaction is not None:
            raise AmqpError(ReplyCode.PRECONDITION_FAILED, "cannot switch from tx to confirm mode")
        self.publishing.confirming = True
        if not no_wait:
            self._client.send(self.number, Method.CONFIRM_SELECT_OK)

    async def _select_transactions(self) -> None:
        if self.publishing.confirming:
            raise AmqpError(ReplyCode.PRECONDITION_FAILED, "cannot switch from confirm to tx mode")
        if self.publishing.transaction is None:
            await self.publishing.flush()
            self.publishing.transaction = deque()
            self.consuming.transaction = []
        self._client.send(self.number, Method.TX_SELECT_OK)

    async def _commit(self) -> None:
        """Publishes come first, so a failure in between repeats work and loses none."""
        self._check_transactional()
        await self.publishing.commit()
        await self.consuming.commit()
        await self.consuming.flush()
        self._client.send(self.number, Method.TX_COMMIT_OK)

    def _rollback(self) -> None:
        self._check_transactional()
        self.publishing.rollback()
        self.consuming.rollback()
        self._client.send(self.number, Method.TX_ROLLBACK_OK)

    def _check_transactional(self) -> None:
        if self.publishing.transaction is None:
            raise AmqpError(ReplyCode.PRECONDITION_FAILED, "channel is not transactional")
