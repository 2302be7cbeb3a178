"""gRPC settings that all servers and channels of a node share; every limit is set on purpose."""

from __future__ import annotations

from typing import Final, NamedTuple

from quorumlog.node.config.budgets import budgets_of
from quorumlog.node.config.settings import MESSAGE_SIZE_BYTES_MAX, NodeConfig

HELLO_SECONDS: Final = 5
"""How long a peer may take to answer who dials it."""

# For grpcio, which makes the single calls that create or join a cluster.
CHANNEL_OPTIONS: Final = (
    ("grpc.max_receive_message_length", MESSAGE_SIZE_BYTES_MAX),
    ("grpc.max_send_message_length", MESSAGE_SIZE_BYTES_MAX),
    ("grpc.max_metadata_size", 16 << 10),
    # A link has its own pace of reconnecting; gRPC's would grow to two minutes.
    ("grpc.initial_reconnect_backoff_ms", 50),
    # Bounds one attempt as a whole, handshake included: a peer that always needs longer is never reached.
    ("grpc.min_reconnect_backoff_ms", HELLO_SECONDS * 1000),
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.dns_min_time_between_resolutions_ms", 500),  # 30 s otherwise, and a pod comes back at another address
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),  # no limit: after two, an idle stream would be pinged once a minute
    ("grpc.http2.ping_timeout_ms", 5_000),  # `keepalive_timeout_ms` changes nothing here: a minute it would be
    ("grpc.enable_http_proxy", 0),  # one that the environment names is for the web, and knows no peer
    ("grpc.use_local_subchannel_pool", 1),
)

PING_SECONDS: Final = 10.0
PING_TIMEOUT_SECONDS: Final = 5.0
PATIENT_PING_TIMEOUT_SECONDS: Final = 120.0
"""For a connection on which a ping may wait behind all that sockets take: 4 MB and more, here at 0.3 Mbit/s."""


class ServerLimits(NamedTuple):
    """Of one gRPC port."""

    message_bytes_max: int
    connections_max: int
    streams_max: int
    metadata_bytes_max: int
    window_bytes: int
    handshake_seconds: float
    idle_seconds: float
    keepalive_seconds: float
    ping_seconds_min: float


def server_limits(config: NodeConfig, message_bytes_max: int, connections_max: int) -> ServerLimits:
    """Collect them from the settings."""
    return ServerLimits(
        message_bytes_max=message_bytes_max,
        connections_max=connections_max,
        streams_max=config.connection_streams_max,
        metadata_bytes_max=config.metadata_bytes_max,
        window_bytes=budgets_of(config).window_bytes,
        handshake_seconds=config.handshake_timeout_seconds,
        idle_seconds=config.connection_idle_seconds,
        keepalive_seconds=config.keepalive_seconds,
        ping_seconds_min=config.ping_interval_seconds_min,
    )
