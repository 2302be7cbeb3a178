"""gRPC settings that all servers and channels of a node share; every limit is set on purpose."""

from __future__ import annotations

from typing import Final

from quorumlog.node.config.budgets import budgets_of
from quorumlog.node.config.settings import MESSAGE_SIZE_BYTES_MAX, NodeConfig

HELLO_SECONDS: Final = 5
"""How long a peer may take to answer who dials it."""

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

PATIENT_PING_TIMEOUT_MS: Final = 120_000
"""For a connection on which a ping may wait behind all that sockets take: 4 MB and more, here at 0.3 Mbit/s."""


def server_options(config: NodeConfig, message_bytes_max: int, connections_max: int) -> tuple[tuple[str, int], ...]:
    """Of one port."""
    keepalive_ms = round(config.keepalive_seconds * 1000)
    window_bytes = budgets_of(config).window_bytes
    fixed_window = (("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", window_bytes)) if window_bytes else ()
    return (
        *fixed_window,
        # Two nodes on one port would share its connections in silence.
        ("grpc.so_reuseport", 0),
        ("grpc.max_receive_message_length", message_bytes_max),
        ("grpc.max_send_message_length", MESSAGE_SIZE_BYTES_MAX),
        # None but "identity": gRPC would inflate on all streams at once, before anybody is asked for room.
        ("grpc.compression_enabled_algorithms_bitset", 1),
        ("grpc.per_message_decompression", 0),
        # Between these two, calls are refused at random.
        ("grpc.max_metadata_size", config.metadata_bytes_max),
        ("grpc.absolute_max_metadata_size", config.metadata_bytes_max),
        ("grpc.max_allowed_incoming_connections", connections_max),
        ("grpc.max_concurrent_streams", config.connection_streams_max),
        # In seconds. The loop takes calls one by one, cancelled ones too: a flood would be in the way long after it.
        ("grpc.server_max_unrequested_time_in_server", 5),
        ("grpc.server_handshake_timeout_ms", round(config.handshake_timeout_seconds * 1000)),
        ("grpc.max_connection_idle_ms", round(config.connection_idle_seconds * 1000)),
        ("grpc.keepalive_time_ms", keepalive_ms),
        ("grpc.keepalive_timeout_ms", keepalive_ms),
        ("grpc.http2.ping_timeout_ms", keepalive_ms),
        ("grpc.keepalive_permit_without_calls", 1),
        # The name lacks the "recv" that gRPC's constant for it has.
        ("grpc.http2.min_ping_interval_without_data_ms", round(config.ping_interval_seconds_min * 1000)),
    )
