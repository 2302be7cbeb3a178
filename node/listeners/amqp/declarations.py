"""The methods of a channel that declare, bind, purge and delete exchanges and queues."""

from collections.abc import Callable

from quorumlog.node.amqp.errors import AmqpError, ReplyCode
from quorumlog.node.amqp.routing import REPLY_TO
from quorumlog.node.listeners.amqp.client import AmqpClientState
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.node.util.tasks import Task
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import sorted_table


class Declarations:
    """`flush` waits for the channel's earlier publishes and acknowledgements, so that counts include them.

    `is_last` says whether the connection ends, and no command follows the running one.
    """

    def __init__(
        self, client: AmqpClientState, channel: int, flush: Callable[[], Task], is_last: Callable[[], bool]
    ) -> None:
        self._client = client
        self._session = client.session
        self._channel = channel
        self._flush = flush
        self._is_last = is_last
        self._last_queue = ""

    @property
    def handlers(self) -> dict[Method, Callable[..., Task]]:
        """The handler of each of its methods. To keep them here would make a reference cycle."""
        return {
            Method.EXCHANGE_DECLARE: self._declare_exchange,
            Method.EXCHANGE_DELETE: self._delete_exchange,
            Method.EXCHANGE_BIND: self._bind_exchange,
            Method.EXCHANGE_UNBIND: self._unbind_exchange,
            Method.QUEUE_DECLARE: self._declare_queue,
            Method.QUEUE_BIND: self._bind_queue,
            Method.QUEUE_UNBIND: self._unbind_queue,
            Method.QUEUE_PURGE: self._purge_queue,
            Method.QUEUE_DELETE: self._delete_queue,
        }

    def queue_name(self, given: str) -> str:
        """An empty name means the queue that the channel declared last."""
        if not (given or self._last_queue):
            raise AmqpError(ReplyCode.NOT_FOUND, "no previously declared queue")
        return given or self._last_queue

    def _abandoned(self, no_wait: bool) -> Callable[[], bool]:
        """A client that has left without the answer that it asked for cannot count on its declaration."""
        return lambda: not no_wait and self._client.disconnected and self._is_last()

    def _reply(self, no_wait: bool, method: Method, *arguments: object) -> None:
        if not no_wait:
            self._client.send(self._channel, method, *arguments)

    async def _declare_exchange(
        self,
        name: str,
        kind: str,
        passive: bool,
        durable: bool,
        auto_delete: bool,
        internal: bool,
        no_wait: bool,
        table: bytes,
    ) -> None:
        exchange = pb.AmqpExchange(name=name, type=kind, durable=durable, auto_delete=auto_delete, internal=internal)
        await self._session.declare_exchange(exchange, table, passive=passive, abandoned=self._abandoned(no_wait))
        self._reply(no_wait, Method.EXCHANGE_DECLARE_OK)

    async def _delete_exchange(self, name: str, if_unused: bool, no_wait: bool) -> None:
        await self._session.delete_exchange(name, if_unused=if_unused)
        self._reply(no_wait, Method.EXCHANGE_DELETE_OK)

    async def _bind_exchange(self, destination: str, source: str, key: bytes, no_wait: bool, table: bytes) -> None:
        await self._session.change_binding(
            _binding(source, destination, key, table, to_exchange=True), bound=True, abandoned=self._abandoned(no_wait)
        )
        self._reply(no_wait, Method.EXCHANGE_BIND_OK)

    async def _unbind_exchange(self, destination: str, source: str, key: bytes, no_wait: bool, table: bytes) -> None:
        await self._session.change_binding(_binding(source, destination, key, table, to_exchange=True), bound=False)
        self._reply(no_wait, Method.EXCHANGE_UNBIND_OK)

    async def _declare_queue(
        self, name: str, passive: bool, durable: bool, exclusive: bool, auto_delete: bool, no_wait: bool, table: bytes
    ) -> None:
        await self._flush()
        if name.startswith(REPLY_TO):
            self._reply(no_wait, Method.QUEUE_DECLARE_OK, name, 0, 1)
            return
        if passive:
            counts = await self._session.describe_queue(name := self.queue_name(name))
        else:
            wanted = pb.AmqpQueue(name=name, durable=durable, auto_delete=auto_delete)
            counts = await self._session.declare_queue(
                wanted, table, exclusive=exclusive, abandoned=self._abandoned(no_wait)
            )
            name = wanted.name
        self._last_queue = name
        self._reply(no_wait, Method.QUEUE_DECLARE_OK, name, *counts)

    def _queue_binding(self, queue: str, exchange: str, key: bytes, table: bytes) -> pb.AmqpBinding:
        name = self.queue_name(queue)
        return _binding(exchange, name, key if key or queue else name.encode(), table, to_exchange=False)

    async def _bind_queue(self, queue: str, exchange: str, key: bytes, no_wait: bool, table: bytes) -> None:
        await self._session.change_binding(
            self._queue_binding(queue, exchange, key, table), bound=True, abandoned=self._abandoned(no_wait)
        )
        self._reply(no_wait, Method.QUEUE_BIND_OK)

    async def _unbind_queue(self, queue: str, exchange: str, key: bytes, table: bytes) -> None:
        await self._session.change_binding(self._queue_binding(queue, exchange, key, table), bound=False)
        self._reply(False, Method.QUEUE_UNBIND_OK)

    async def _purge_queue(self, name: str, no_wait: bool) -> None:
        await self._flush()
        self._reply(no_wait, Method.QUEUE_PURGE_OK, await self._session.purge_queue(self.queue_name(name)))

    async def _delete_queue(self, name: str, if_unused: bool, if_empty: bool, no_wait: bool) -> None:
        await self._flush()
        count = await self._session.delete_queue(self.queue_name(name), if_unused=if_unused, if_empty=if_empty)
        self._reply(no_wait, Method.QUEUE_DELETE_OK, count)


def _binding(source: str, destination: str, key: bytes, table: bytes, *, to_exchange: bool) -> pb.AmqpBinding:
    return pb.AmqpBinding(
        source=source, destination=destination, to_exchange=to_exchange, routing_key=key, arguments=sorted_table(table)
    )
