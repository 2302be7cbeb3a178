"""gRPC settings that all servers and channels of a node share; every limit is set on purpose."""

from __future__ import annotations

from typing import Final

MESSAGE_SIZE_BYTES_MAX: Final = 32 << 20
"""Of one gRPC message: a batch of the largest size that a topic can allow, and a packet of entries, fit with room."""

HELLO_SECONDS: Final = 5
"""How long a peer may take to answer who dials it."""

_COMMON: Final = (
    ("grpc.max_receive_message_length", MESSAGE_SIZE_BYTES_MAX),
    ("grpc.max_send_message_length", MESSAGE_SIZE_BYTES_MAX),
    ("grpc.max_metadata_size", 16 << 10),
)

CHANNEL_OPTIONS: Final = (
    *_COMMON,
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

SERVER_OPTIONS: Final = (
    *_COMMON,
    # Two nodes on one port would share its connections in silence.
    ("grpc.so_reuseport", 0),
    ("grpc.max_concurrent_streams", 1000),
    # Who pings more often is hung up on. The name lacks the "recv" that gRPC's constant for it has.
    ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
    ("grpc.keepalive_permit_without_calls", 1),
)
