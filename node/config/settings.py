"""Node settings: their meaning, defaults and validation. All are checked before anything starts."""

from __future__ import annotations

import math
from dataclasses import MISSING, Field, dataclass, field, fields
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

from quorumlog.node.errors import NodeError

DISK_FREE_BYTES_MIN: Final = 640 << 20
"""More than the database takes for itself: the output of a compaction beside its input, memtables as they are flushed,
and write-ahead log."""

MESSAGE_SIZE_BYTES_MAX: Final = 32 << 20
"""Of one gRPC message: a batch of the largest size that a topic can allow, and a packet of entries, fit with room."""

INFLATED_SIZE_BYTES_MAX: Final = 64 << 20
"""What every node and client can open."""

MEMORY_BYTES_MIN: Final = 512 << 20
MEMORY_BYTES_MAX: Final = 1 << 44
USUAL_MEMORY_BYTES: Final = 2 << 30
"""Caches and queues gain nothing beyond it. A node inside another program has it, unless it is told otherwise."""


class ConfigError(NodeError):
    """The configuration cannot be used; the message names the file, the setting and the fix."""


@dataclass(frozen=True, slots=True)
class Setting:
    """What operators are told of a field of `NodeConfig`, and what it is checked by.

    Args:
        about: whole sentences.
        unit: of a number.
        between: the least and the most that a number may be.
        zero: what 0 does, where it is allowed beside those.
        choices: all that a text may be.
        example: a value, as TOML, where the default says nothing or there is none.
        changes: when another value takes effect.
    """

    about: str
    unit: str = ""
    between: tuple[float, float] | None = None
    zero: str = ""
    choices: tuple[str, ...] = ()
    example: str = ""
    changes: str = "with a restart"

    @property
    def allowed(self) -> str:
        """The values that it can have, in words; empty where its type says all."""
        if self.choices:
            return f"one of {', '.join(self.choices)}"
        if self.between is None:
            return ""
        least, most = self.between
        span = f"at least {least:,}" if most == math.inf else f"between {least:,} and {most:,} {self.unit}".rstrip()
        return f"{span}, or 0, which {self.zero}" if self.zero else span

    def allows(self, value: Any) -> bool:
        """Whether it can have that value; never a NaN."""
        if self.between is not None:
            return bool(self.between[0] <= value <= self.between[1] or (self.zero and value == 0))
        return not self.choices or value in self.choices


def _setting(about: str, default: object = MISSING, **more: Any) -> Any:
    return field(default=default, metadata={Setting: Setting(about, **more)})


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """Settings of one node; `quorumlog config explain` prints what stands here. Raises ConfigError."""

    node_id: int = _setting(
        "The number of this node: different on each, and the same for as long as it has its data folder.",
        between=(1, (1 << 31) - 1),
        example="1",
    )
    data: Path = _setting("The folder for all that this node keeps.", example='"/var/lib/quorumlog"')
    client_address: str = _setting("Where it listens for clients: host:port.", example='"127.0.0.1:7070"')
    peer_address: str = _setting("Where it listens for the other nodes: host:port.", example='"127.0.0.1:7170"')
    client_advertised: str = _setting(
        "Where clients are told to find it, if that is not client_address.", "", example='"node-1.example.org:7070"'
    )
    peer_advertised: str = _setting(
        "Where the other nodes are told to find it, if that is not peer_address.",
        "",
        example='"node-1.example.org:7170"',
    )
    peers: tuple[str, ...] = _setting(
        "Where `quorumlog cluster init --expect N` looks for nodes that wait: their peer addresses, or one DNS name "
        "that has them all. Once founded, a cluster knows its nodes by itself.",
        (),
        example='["nodes.example.org:7170"]',
    )
    tls: Path | None = _setting(
        "A folder with ca.crt, tls.crt and tls.key, as `quorumlog cert` makes it. With one both ports speak TLS alone, "
        "and nodes know each other by their certificates.",
        None,
        example='"/etc/quorumlog/tls"',
        changes="the files in it within seconds; which folder it is, with a restart",
    )
    tls_client_certificates: bool = _setting(
        "Whether clients need a certificate of an authority in ca.crt. Without, whoever reaches client_address may do "
        "all that a client can, deleting topics and removing nodes as well.",
        True,
    )
    http_address: str = _setting(
        "Where it answers /livez, /readyz and /metrics: host:port. To anybody and in plain text, whatever tls says.",
        "",
        example='"127.0.0.1:7270"',
    )
    host: str = _setting(
        "The machine that it runs on, if its host name does not tell. Replicas of a partition are kept on different "
        "ones where there are enough.",
        "",
        example='"machine-a"',
    )
    rack: str = _setting(
        "The rack or zone of that machine. Replicas of a partition are spread over them.", "", example='"zone-a"'
    )
    cluster_id: str = _setting(
        "The only cluster whose data folder it starts with, as `quorumlog cluster status` names it; any, if empty.",
        "",
        example='"00112233445566778899aabbccddeeff"',
    )
    environment: bool = _setting(
        "Whether variables such as QUORUMLOG_RACK go before what this file says. It is read from the file alone.", True
    )
    coordination: bool = _setting(
        "Whether it takes part in the coordination plane, which spreads hints of who is up and who leads what.", True
    )
    tick_seconds: float = _setting(
        "The step by which Raft's timeouts are counted.", 0.1, unit="seconds", between=(0.001, 10)
    )
    election_ticks: int = _setting(
        "How long a leader may be silent, at the least, before another one is elected.",
        10,
        unit="ticks",
        between=(2, math.inf),
    )
    heartbeat_ticks: int = _setting(
        "How often a leader speaks: at least twice in election_ticks.", 2, unit="ticks", between=(1, math.inf)
    )
    produce_timeout_seconds: float = _setting(
        "How long a batch waits for its commit, where its request does not say.",
        30.0,
        unit="seconds",
        between=(0.001, 86_400),
    )
    retention_check_seconds: float = _setting(
        "How often logs are looked at for records to drop.", 5.0, unit="seconds", between=(0.001, 86_400)
    )
    group_retention_seconds: float = _setting(
        "A consumer group that has had neither members nor commits for so long is forgotten with its offsets. Whoever "
        "coordinates a group decides, so all nodes need the same.",
        604_800.0,
        unit="seconds",
        between=(3600, 10**9),
    )
    moving_groups_max: int = _setting(
        "How many partitions the cluster heals or empties off a drained node at once, while this node leads its "
        "metadata.",
        8,
        unit="partitions",
        between=(1, math.inf),
    )
    snapshot_bytes_per_second: float = _setting(
        "How fast it sends snapshots, all together.", 50e6, unit="bytes a second", between=(1000, 10**12)
    )
    scrub_bytes_per_second: float = _setting(
        "How fast it reads its logs through, so that what the disk has damaged is found and mended.",
        32 << 20,
        unit="bytes a second",
        between=(1000, 10**12),
        zero="turns it off",
    )
    scrub_period_seconds: float = _setting(
        "How often it does so, at the most.", 86_400.0, unit="seconds", between=(0.001, 10**9)
    )
    disk_free_bytes_min: int = _setting(
        "While the disk has less free, partitions with a replica on this node take no records, whoever leads them, and "
        "nothing new is placed here: the database needs that much to go on and to give space back.",
        DISK_FREE_BYTES_MIN,
        unit="bytes",
        between=(1, math.inf),
        zero="checks nothing",
    )
    memory_bytes: int = _setting(
        "The memory that it shall stay within. Caches, queues and what clients may hold are "
        "shares of it, and when it runs short the node hangs up on the clients that hold most.",
        0,
        unit="bytes",
        between=(MEMORY_BYTES_MIN, MEMORY_BYTES_MAX),
        zero="takes the limit of its container or unit, or else half of the machine (of a small one, up to 2 GiB)",
    )
    request_bytes_max: int = _setting(
        "The size of one message of a client. Keep it 2 MiB above max.message.bytes of every topic.",
        0,
        unit="bytes",
        between=(4 << 20, MESSAGE_SIZE_BYTES_MAX),
        zero="takes 1/64 of memory_bytes",
    )
    request_items_max: int = _setting(
        "How many batches, rows, partitions and names one message of a client may list, all together.",
        16_384,
        unit="items",
        between=(4096, 1 << 16),
    )
    batch_records_max: int = _setting(
        "How many records it takes in one batch. Batches that other nodes have taken are replicated and read anyway.",
        65_536,
        unit="records",
        between=(1, 1 << 17),
    )
    batch_inflated_bytes_max: int = _setting(
        "How large a batch that it takes may be without its compression. Those that other nodes have taken are "
        "replicated and read anyway.",
        0,
        unit="bytes",
        between=(2 << 20, INFLATED_SIZE_BYTES_MAX),
        zero="takes 1/32 of memory_bytes",
    )
    metadata_bytes_max: int = _setting(
        "The size of the gRPC metadata of one call.", 16 << 10, unit="bytes", between=(1 << 10, 64 << 10)
    )
    connections_max: int = _setting(
        "How many connections it has at client_address, and as many at peer_address; a further one is closed at once.",
        0,
        unit="connections",
        between=(16, 1 << 20),
        zero="takes two for each MiB of memory_bytes, up to 8,192",
    )
    connection_streams_max: int = _setting(
        "How many calls one connection may have at a time; gRPC clients keep further ones waiting.",
        1000,
        unit="calls",
        between=(16, 1 << 20),
    )
    handshake_timeout_seconds: float = _setting(
        "How long a new connection may take for the handshakes of TLS and HTTP/2.",
        10.0,
        unit="seconds",
        between=(0.1, 3600),
    )
    connection_idle_seconds: float = _setting(
        "A connection that has had no call for so long is closed; clients connect again when they need to.",
        600.0,
        unit="seconds",
        between=(1, 86_400),
    )
    keepalive_seconds: float = _setting(
        "A connection that is silent for so long is pinged, and closed if the answer takes as long again. On a slow "
        "link a ping waits behind megabytes.",
        120.0,
        unit="seconds",
        between=(1, 86_400),
    )
    ping_interval_seconds_min: float = _setting(
        "A caller that keeps pinging more often is hung up on. Nodes and the Python client ping every 10 seconds.",
        5.0,
        unit="seconds",
        between=(0.001, 9),
    )
    stop_timeout_seconds: float = _setting(
        "How long it tries to hand over what it leads when it is told to stop.",
        10.0,
        unit="seconds",
        between=(0, 86_400),
    )
    log_level: str = _setting(
        "The least that it writes to standard error.", "info", choices=("debug", "info", "warning", "error")
    )

    def __post_init__(self) -> None:
        for name, one in FIELDS.items():
            if not setting_of(one).allows(value := getattr(self, name)):
                raise ConfigError(f"{name} = {value!r} is not {setting_of(one).allowed}")
        self._check_addresses()
        if self.heartbeat_ticks * 2 > self.election_ticks:
            raise ConfigError(
                f"heartbeat_ticks = {self.heartbeat_ticks} and election_ticks = {self.election_ticks} contradict each "
                "other: an election must wait for at least two heartbeats"
            )
        if self.cluster_id and not _is_uuid(self.cluster_id):
            raise ConfigError(
                f"cluster_id = {self.cluster_id!r} is not a UUID: copy it from `quorumlog cluster status`"
            )

    def _check_addresses(self) -> None:
        for name in ("client_address", "peer_address"):
            split_address(getattr(self, name), name)
        for peer in self.peers:
            split_address(peer, "peers")
        if self.http_address:
            split_address(self.http_address, "http_address")
        for name in ("client_advertised", "peer_advertised"):
            if getattr(self, name) and split_address(getattr(self, name), name)[1] == 0:
                raise ConfigError(f"{name} = {getattr(self, name)!r} names no port that others could connect to")
        for whom in ("client", "peer"):
            # A cluster founded with it could not be put right: each node would look for all others in itself.
            setting = f"{whom}_advertised" if getattr(self, f"{whom}_advertised") else f"{whom}_address"
            if _is_everywhere(split_address(getattr(self, setting), setting)[0]):
                raise ConfigError(
                    f"{setting} = {getattr(self, setting)!r} is no address that others could connect to: set "
                    f"{whom}_advertised to the address of this machine that they shall use"
                )
        # Also at different hosts: the watch over memory tells callers apart by the port alone.
        port = split_address(self.client_address, "client_address")[1]
        if port and port == split_address(self.peer_address, "peer_address")[1]:
            raise ConfigError(
                f"client_address and peer_address are both at port {port}: clients and peers need a port each"
            )

    def check_private(self) -> None:
        """Raise ConfigError where the node would listen in plain text beyond loopback."""
        for name in ("client_address", "peer_address") if self.tls is None else ():
            if not _is_loopback(split_address(getattr(self, name), name)[0]):
                raise ConfigError(
                    f"{name} = {getattr(self, name)!r} is open to other machines, and without TLS anybody there could "
                    "read, change and delete everything: set tls to a folder that `quorumlog cert` has made, or say "
                    "--insecure where all of the network is trusted"
                )

    @property
    def cluster_id_bytes(self) -> bytes | None:
        """The cluster this node must belong to, None when any will do."""
        return bytes.fromhex(self.cluster_id.replace("-", "")) if self.cluster_id else None


FIELDS: Final = {one.name: one for one in fields(NodeConfig)}


def setting_of(one: Field[Any]) -> Setting:
    """What is said of a field of `NodeConfig`."""
    setting: Setting = one.metadata[Setting]
    return setting


def split_address(address: str, name: str) -> tuple[str, int]:
    """(host, port) of `host:port`; `name` is for the message. Raises ConfigError."""
    host, colon, port = address.rpartition(":")
    if not colon or not host or not port.isdecimal() or int(port) > 65535:
        raise ConfigError(f"{name} = {address!r} is not host:port, such as 127.0.0.1:7070")
    return host.strip("[]"), int(port)


def _is_everywhere(host: str) -> bool:
    """Whether it stands for all addresses of a machine: one can listen there, but not be found."""
    try:
        return ip_address(host).is_unspecified
    except ValueError:
        return False  # a name


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _is_uuid(text: str) -> bool:
    digits = text.replace("-", "")
    return len(digits) == 32 and all(digit in "0123456789abcdefABCDEF" for digit in digits)
