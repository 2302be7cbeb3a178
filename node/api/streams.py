"""The streams that `ClientApi` opens. The listener closes each when its connection ends."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager

from quorumlog.node.api.context import Reservation
from quorumlog.node.broker.handlers.groups import GroupsHandler, MemberStream
from quorumlog.node.broker.handlers.subscribe import Send, SubscribeHandler, Subscription
from quorumlog.proto import client_pb2 as pb

Working = Callable[[], AbstractContextManager[None]]


class SubscribeStream:
    """Pushes records under byte credit."""

    def __init__(self, handler: SubscribeHandler, working: Working, send: Send, reservation: Reservation) -> None:
        self._handler = handler
        self._working = working
        self._send = send
        self._reservation = reservation
        self._subscription: Subscription | None = None

    def on_request(self, request: pb.SubscribeRequest) -> bool:
        """Handle a message. False means that an error was sent and the stream must end."""
        with self._working():
            if self._subscription is not None:
                return self._handler.on_request(self._subscription, request, self._send)
            self._subscription = self._handler.open(request, self._send, self._reservation)
            return self._subscription is not None

    def on_written(self, response: pb.FetchResponse) -> None:
        """A response has left the node's memory."""
        if self._subscription is not None:
            with self._working():
                self._subscription.on_written(response)

    def close(self) -> None:
        """Push nothing more."""
        if self._subscription is not None:
            self._handler.close(self._subscription)


class GroupSession:
    """The session of one consumer group member."""

    def __init__(
        self,
        handler: GroupsHandler,
        working: Working,
        send: Callable[[pb.GroupResponse], None],
        close: Callable[[], None],
    ) -> None:
        self._handler = handler
        self._working = working
        self._member = MemberStream(send, close)

    def on_request(self, request: pb.GroupRequest) -> None:
        """Handle a message of the member."""
        with self._working():
            self._handler.on_request(self._member, request)

    def close(self) -> None:
        """The connection has ended."""
        with self._working():
            self._handler.on_session_closed(self._member)
