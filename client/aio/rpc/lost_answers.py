"""Makes a unary call that ends with OK and no response fail as a timeout.

grpcio, at least up to 1.80, drops a response that arrives at the call's deadline, keeps its OK, and returns None.
"""

from collections.abc import Awaitable, Callable
from typing import Any

from grpc import StatusCode, aio

from quorumlog.aio.http2.channel import Deserializer, Serializer


class ChannelWithAnswers:
    """Stands in for a channel of grpcio when stubs are made."""

    def __init__(self, channel: aio.Channel) -> None:
        self._channel = channel

    def __getattr__(self, kind: str) -> Any:
        return getattr(self._channel, kind)

    def unary_unary(
        self, method: str, request_serializer: Serializer, response_deserializer: Deserializer, **options: Any
    ) -> Callable[..., Awaitable[Any]]:
        """Return the function that a generated stub calls."""

        def deserialize(response: bytes | None) -> Any:
            return None if response is None else response_deserializer(response)  # or grpcio logs a traceback

        call = self._channel.unary_unary(
            method, request_serializer=request_serializer, response_deserializer=deserialize, **options
        )

        async def invoke(request: object, **call_options: Any) -> Any:
            response = await call(request, **call_options)
            if response is None:
                raise aio.AioRpcError(StatusCode.DEADLINE_EXCEEDED, aio.Metadata(), aio.Metadata(), "no response")
            return response

        return invoke
