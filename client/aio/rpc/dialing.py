"""How a client that runs beside a node, as the console does, connects differently from others."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from quorumlog.aio.http2.channel import Metadata


@dataclass(frozen=True, slots=True)
class Dialing:
    """The defaults are those of an ordinary client."""

    shortcuts: Mapping[str, str] = field(default_factory=dict)
    """By advertised address: the one to connect to instead."""
    server_name: Callable[[str], str] | None = None
    """By advertised address: the name to expect in the certificate, or "" for the host. Only grpcio follows it."""
    metadata: Callable[[], Metadata] | None = None
    """Asked at the start of each call."""


AS_ADVERTISED: Final = Dialing()


class ChannelWithMetadata:
    """Stands in for a channel when stubs are made, and adds metadata to what a call has already."""

    def __init__(self, channel: object, metadata: Callable[[], Metadata]) -> None:
        self._channel = channel
        self._metadata = metadata

    def __getattr__(self, kind: str) -> Any:
        declare = getattr(self._channel, kind)
        return lambda *method, **codecs: partial(self._call, declare(*method, **codecs))

    def _call(self, method: Callable[..., Any], *request: object, metadata: Metadata = (), **options: object) -> Any:
        return method(*request, metadata=(*metadata, *self._metadata()), **options)
