"""The meaning, default and range of each node setting."""

import math
from dataclasses import MISSING, Field, dataclass, field, fields
from pathlib import Path
from typing import Any, Final

from quorumlog.node.config.issuers import Issuer
from quorumlog.node.config.listeners import TCP_LISTENERS, WEB_LISTENERS

DISK_FREE_BYTES_MIN: Final = 640 << 20
"""Free disk space that covers the database's working needs: the output of a running compaction, memtables being
flushed, and the write-ahead log.
"""

MESSAGE_SIZE_BYTES_MAX: Final = 32 << 20
"""The size limit of one gRPC message. It leaves room for the largest batch that a topic can allow, and for a packet of
log entries between nodes.
"""

INFLATED_SIZE_BYTES_MAX: Final = 64 << 20
"""The largest decompressed batch size that every node and client accepts."""

MEMORY_BYTES_MIN: Final = 512 << 20
MEMORY_BYTES_MAX: Final = 1 << 44
USUAL_MEMORY_BYTES: Final = 2 << 30
"""The memory budget above which most caches stop growing. It is also the default for a node that is embedded in
another program.
"""


@dataclass(frozen=True, slots=True)
class Setting:
    """The documentation and validation rules of one `NodeConfig` field.

    Args:
        about: the description for operators, in whole sentences.
        unit: the unit of a numeric setting.
        deletes: whether it is a period after which something is deleted. Then `m` is no unit.
        between: the minimum and maximum of a numeric setting.
        zero: what 0 means, if it is allowed in addition to that range.
        choices: the allowed values of a text setting.
        example: a sample value in TOML, for a setting whose default is missing or uninformative.
        changes: when a changed value takes effect.
    """

    about: str
    unit: str = ""
    deletes: bool = False
    between: tuple[float, float] | None = None
    zero: str = ""
    choices: tuple[str, ...] = ()
    example: str = ""
    changes: str = "with a restart"

    @property
    def allowed(self) -> str:
        """A description of the allowed values; empty if any value of the setting's type is allowed."""
        if self.choices:
            return f"one of {', '.join(self.choices)}"
        if self.between is None:
            return ""
        least, most = self.between
        span = f"at least {least:,}" if most == math.inf else f"between {least:,} and {most:,} {self.unit}".rstrip()
        return f"{span}, or 0, which {self.zero}" if self.zero else span

    def allows(self, value: Any) -> bool:
        """Whether the setting may have this value. NaN is never allowed."""
        if self.between is not None:
            return bool(self.between[0] <= value <= self.between[1] or (self.zero and value == 0))
        return not self.choices or value in self.choices


def _setting(about: str, default: object = MISSING, **more: Any) -> Any:
    return field(default=default, metadata={Setting: Setting(about, **more)})


@dataclass(frozen=True, slots=True)
class NodeFields:
    """The fields of `NodeConfig`. `quorumlog config explain` prints their descriptions."""

    node_id: int = _setting(
        "Unique id of this node. It cannot change for the life of the data folder.",
        between=(1, (1 << 31) - 1),
        example="1",
    )
    data: Path = _setting("The folder where this node stores all its data.", example='"/var/lib/quorumlog"')
    client_address: str = _setting("The host:port to listen on for gRPC clients.", example='"127.0.0.1:7070"')
    peer_address: str = _setting("The host:port to listen on for other nodes.", example='"127.0.0.1:7170"')
    client_advertised: str = _setting(
        "The address advertised to clients, if it differs from client_address.", "", example='"node-1.example.org:7070"'
    )
    peer_advertised: str = _setting(
        "The address advertised to other nodes, if it differs from peer_address.",
        "",
        example='"node-1.example.org:7170"',
    )
    client_external_address: str = _setting(
        "A second host:port for gRPC clients that reach the nodes under other addresses, for example from outside a "
        "container network. Set it on every node.",
        "",
        example='"127.0.0.1:17070"',
    )
    client_external_advertised: str = _setting(
        "The address advertised to clients of client_external_address, if it differs from that.",
        "",
        example='"log-1.example.org:17070"',
    )
    peers: tuple[str, ...] = _setting(
        "Where `quorumlog cluster init --expect N` discovers uninitialized nodes: their peer addresses, or one DNS "
        "name that resolves to all of them. Not used once the cluster is initialized.",
        (),
        example='["nodes.example.org:7170"]',
    )
    tls: Path | None = _setting(
        "A folder with ca.crt, tls.crt and tls.key, as created by `quorumlog cert`. If set, the client and peer ports "
        "require TLS, and nodes authenticate each other by certificate.",
        None,
        example='"/etc/quorumlog/tls"',
        changes="the files are reloaded within seconds; a different folder needs a restart",
    )
    tls_client_ports: Path | None = _setting(
        "A second such folder, for the ports of gRPC, "
        f"{', '.join(one.title for one in (*TCP_LISTENERS, *WEB_LISTENERS))}. Its certificate can be from any CA, "
        "and needs only the advertised hosts. Its ca.crt has the CAs of the clients' certificates.",
        None,
        example='"/etc/quorumlog/tls-clients"',
        changes="the files are reloaded within seconds; a different folder needs a restart",
    )
    tls_client_certificates: bool = _setting(
        "Require clients to present a certificate signed by a CA in ca.crt. If false, they need a password or a "
        "token, unless login_required is set to false.",
        True,
    )
    login_required: bool | None = _setting(
        "Serve only clients with a valid password, token or certificate, even before `quorumlog cluster init` and "
        "while permissions are off. Probes and metrics need no login. If not set, it is true on a node that has tls "
        "without tls_client_certificates.",
        None,
        example="true",
    )
    admin_password_file: Path | None = _setting(
        "A file with the first password of `admin`, for login_required without client certificates. It works until "
        "the cluster has a user of that name, or permissions are on and `admin` is no administrator.",
        None,
        example='"/etc/quorumlog/admin-password"',
    )
    audit_log: Path | None = _setting(
        "A file that gets administrative actions, refusals and failed logins as JSON lines. They are in the node's "
        "log too. The file is reopened after a rotation.",
        None,
        example='"/var/log/quorumlog/audit.log"',
    )
    recovery_password_file: Path | None = _setting(
        "A file with a password. If set, the user __recovery can log in on this node and do everything. Use it after "
        "losing the last administrator's password, then unset it.",
        None,
        example='"/etc/quorumlog/recovery-password"',
    )
    http_address: str = _setting(
        "The host:port that serves /livez, /readyz and /metrics. It uses plain HTTP without authentication, even if "
        "tls is set.",
        "",
        example='"127.0.0.1:7270"',
    )
    metrics_names_max: int = _setting(
        "How many topics, queues, consumer groups or users get their own series in each metric. The rest are summed "
        "as (others).",
        1000,
        unit="names",
        between=(1, 1_000_000),
    )
    metrics_empty_groups_max: int = _setting(
        "How many consumer groups without members have metrics, within metrics_names_max. The most recently used are "
        "chosen. Use the same value on all nodes.",
        200,
        unit="groups",
        between=(0, 1_000_000),
    )
    console_address: str = _setting(
        "The host:port of the web console and its JSON API; off if empty. It needs the extra `console`. If tls is "
        "set, it serves HTTPS and asks for a user's password instead of a client certificate.",
        "",
        example='"127.0.0.1:7370"',
    )
    management_address: str = _setting(
        "The host:port of RabbitMQ's management HTTP API; off if empty. It needs the extra `console`, and has the "
        "console's logins, TLS and console_hosts.",
        "",
        example='"127.0.0.1:15672"',
    )
    schema_registry_address: str = _setting(
        "The host:port of the schema registry, which has Confluent's HTTP API; off if empty. It needs the extras "
        "`console` and `schemas`, and has the console's logins and TLS, or without TLS its console_hosts.",
        "",
        example='"127.0.0.1:8081"',
    )
    console_hosts: tuple[str, ...] = _setting(
        "Further host names under which browsers reach the console, such as that of a proxy. Other names are refused, "
        "against DNS rebinding. IP addresses, localhost, and the hosts of console_address and of the advertised client "
        "addresses always work.",
        (),
        example='["console.example.org"]',
    )
    schema_registry_url: str = _setting(
        "Another schema registry than the cluster's own, with which the console decodes Avro and Protobuf. "
        "It needs the extra `schemas`. A login is written as USER:PASSWORD@ before the host.",
        "",
        example='"http://localhost:8081"',
    )
    archive: str = _setting(
        "The folder or s3://BUCKET/PREFIX from which the node serves archived records to consumers. It needs the extra "
        "`archive`, and for S3 the AWS_* variables, with keys that may list and get. Set it on every node.",
        "",
        example='"s3://lake/prod"',
    )
    trusted_proxies: tuple[str, ...] = _setting(
        "The IP addresses or networks of the load balancers and proxies that may name a client's address, by "
        "proxy_protocol or forwarded_header. No client may be able to connect from them by itself.",
        (),
        example='["10.0.9.0/28"]',
    )
    proxy_protocol: tuple[str, ...] = _setting(
        "The listeners on which trusted_proxies must send a PROXY header of version 1 or 2: any of "
        f"{', '.join(one.name for one in TCP_LISTENERS)}. Other clients connect without one.",
        (),
        example='["amqp"]',
    )
    forwarded_header: str = _setting(
        "The HTTP header to which trusted_proxies append the client's address, for all ports with HTTP logins.",
        "none",
        choices=("none", "x-forwarded-for", "forwarded"),
    )
    host: str = _setting(
        "The physical machine of this node; by default its host name. Replicas of a partition are placed on different "
        "hosts if possible.",
        "",
        example='"machine-a"',
    )
    rack: str = _setting(
        "The rack or availability zone of this node. Replicas of a partition are spread across racks.",
        "",
        example='"zone-a"',
    )
    cluster_id: str = _setting(
        "If set, the node refuses to start with a data folder of any other cluster, and reports an empty one as a "
        "problem. `quorumlog cluster status` shows the id.",
        "",
        example='"00112233445566778899aabbccddeeff"',
    )
    migrate: bool = _setting(
        "Migrate a data folder that is below feature level 14, instead of refusing it. That cannot be undone. Stop all "
        "nodes first. It has no effect on other folders.",
        False,
    )
    environment: bool = _setting(
        "Let environment variables such as QUORUMLOG_RACK override the settings file. It can only be set in the file.",
        True,
    )
    coordination: bool = _setting(
        "Take part in the coordination plane, which tells nodes who leads the partitions that they do not store.", True
    )
    tick_seconds: float = _setting(
        "The Raft tick interval. Election and heartbeat timeouts are counted in ticks.",
        0.1,
        unit="seconds",
        between=(0.001, 10),
    )
    election_ticks: int = _setting(
        "Minimum election timeout: how long followers wait without a heartbeat before they start an election.",
        10,
        unit="ticks",
        between=(2, math.inf),
    )
    heartbeat_ticks: int = _setting(
        "The leader's heartbeat interval. It must be at most half of election_ticks.",
        2,
        unit="ticks",
        between=(1, math.inf),
    )
    produce_timeout_seconds: float = _setting(
        "How long a batch waits to be committed, if the request sets no timeout.",
        30.0,
        unit="seconds",
        between=(0.001, 86_400),
    )
    retention_check_seconds: float = _setting(
        "How often logs are checked for records that retention or compaction can delete.",
        5.0,
        unit="seconds",
        between=(0.001, 86_400),
    )
    ack_linger_seconds: float = _setting(
        "How long a queue's acks may wait to share a commit, if nobody waits for them. "
        "A crash of the leader can repeat their jobs. 0: commit at once.",
        0.2,
        unit="seconds",
        between=(0, 1),
    )
    erase_seconds: float = _setting(
        "Expired and deleted records leave this node's files within this time. "
        "The node may rewrite all its records twice in that time.",
        2_419_200.0,
        unit="seconds",
        between=(1, 31_536_000),
    )
    compaction_time_share: float = _setting(
        "The share of its time that a node may spend on compacting topics; 1: no throttling.",
        0.2,
        between=(0.01, 1),
    )
    compaction_keys_max: int = _setting(
        "How many keys a compaction holds in memory. With more distinct keys, it uses a scratch file.",
        300_000,
        between=(1, 1 << 30),
    )
    group_retention_seconds: float = _setting(
        "A consumer group and its offsets are deleted after this long without members or commits, unless it has a "
        "backlog. Use the same value on all nodes.",
        0.0,
        zero="lets only throw-away groups and those without a topic expire, after seven days",
        unit="seconds",
        deletes=True,
        between=(3600, 10**9),
    )
    transaction_timeout_seconds_max: float = _setting(
        "The longest transaction timeout that a producer may ask for, like Kafka's transaction.max.timeout.ms. Use the "
        "same value on all nodes.",
        900.0,
        unit="seconds",
        between=(1, 86_400),
    )
    transactional_id_retention_seconds: float = _setting(
        "A transactional id is forgotten this long after its last transaction, like Kafka's "
        "transactional.id.expiration.ms. Use the same value on all nodes.",
        604_800.0,
        unit="seconds",
        deletes=True,
        between=(1, 10**9),
    )
    moving_groups_max: int = _setting(
        "Maximum number of concurrent automatic reassignments (re-replication and drains). The value on the metadata "
        "leader applies.",
        8,
        unit="partitions",
        between=(1, math.inf),
    )
    snapshot_bytes_per_second: float = _setting(
        "Rate limit for all snapshots that this node sends.", 50e6, unit="bytes per second", between=(1000, 10**12)
    )
    background_snapshots_per_second: float = _setting(
        "How many replicas this node may snapshot in the background, so that a start after a crash has little to "
        "replay. A large snapshot counts as several.",
        100.0,
        unit="snapshots per second",
        between=(0.001, 10_000),
        zero="turns them off",
    )
    scrub_bytes_per_second: float = _setting(
        "Maximum read rate of the scrubber, which scans logs in the background to find and repair disk corruption.",
        32 << 20,
        unit="bytes per second",
        between=(1000, 10**12),
        zero="turns it off",
    )
    scrub_period_seconds: float = _setting(
        "Interval between scrubs. Each is spread over most of it, and continues after a restart.",
        86_400.0,
        unit="seconds",
        between=(0.001, 10**9),
    )
    disk_free_bytes_min: int = _setting(
        "Minimum free disk space. Below it, all partitions with a replica on this node reject writes, and the node "
        "gets no new replicas. The database needs this reserve for compaction.",
        DISK_FREE_BYTES_MIN,
        unit="bytes",
        between=(1, math.inf),
        zero="disables the check",
    )
    memory_bytes: int = _setting(
        "Memory limit of the node. Caches, queues and client buffers are sized from it. When memory runs low, the "
        "node closes the connections that use the most.",
        0,
        unit="bytes",
        between=(MEMORY_BYTES_MIN, MEMORY_BYTES_MAX),
        zero="uses the cgroup limit, or else half of the machine's memory (on a small machine, up to 2 GiB)",
    )
    request_bytes_max: int = _setting(
        "Maximum size of a client request. Keep it 2 MiB above max.message.bytes of every topic.",
        0,
        unit="bytes",
        between=(4 << 20, MESSAGE_SIZE_BYTES_MAX),
        zero="uses 1/64 of memory_bytes",
    )
    request_items_max: int = _setting(
        "Maximum total number of batches, rows, partitions and names in a client request.",
        16_384,
        unit="items",
        between=(4096, 1 << 16),
    )
    batch_records_max: int = _setting(
        "Maximum number of records in a produced batch. It does not apply to replication or fetches.",
        65_536,
        unit="records",
        between=(1, 1 << 17),
    )
    batch_inflated_bytes_max: int = _setting(
        "Maximum uncompressed size of a produced batch. It does not apply to replication or fetches.",
        0,
        unit="bytes",
        between=(2 << 20, INFLATED_SIZE_BYTES_MAX),
        zero="uses 1/32 of memory_bytes",
    )
    metadata_bytes_max: int = _setting(
        "Maximum size of the gRPC metadata of one call.", 16 << 10, unit="bytes", between=(1 << 10, 64 << 10)
    )
    connections_max: int = _setting(
        "Maximum number of connections on each of client_address, client_external_address, peer_address and "
        "mqtt_address. Further connections are closed immediately.",
        0,
        unit="connections",
        between=(16, 1 << 20),
        zero="allows two per MiB of memory_bytes, up to 8,192; for MQTT eight, up to 65,536",
    )
    connection_streams_max: int = _setting(
        "Maximum number of concurrent calls on one connection. gRPC clients queue further calls.",
        1000,
        unit="calls",
        between=(16, 1 << 20),
    )
    handshake_timeout_seconds: float = _setting(
        "Timeout for the TLS and HTTP/2 handshakes of a new connection.",
        10.0,
        unit="seconds",
        between=(0.1, 3600),
    )
    connection_idle_seconds: float = _setting(
        "A connection is closed after this long without a call. Clients reconnect automatically.",
        600.0,
        unit="seconds",
        between=(1, 86_400),
    )
    keepalive_seconds: float = _setting(
        "Keepalive interval and timeout: a silent connection is pinged after this long, and closed if the reply takes "
        "as long again. Allow for pings queued behind data on slow links. "
        f"The ports of {', '.join(one.title for one in TCP_LISTENERS)} use TCP probes.",
        120.0,
        unit="seconds",
        between=(1, 86_400),
    )
    ping_interval_seconds_min: float = _setting(
        "Minimum interval between a client's keepalive pings; a client that keeps pinging faster is disconnected. "
        "Nodes and the Python client ping every 10 seconds.",
        5.0,
        unit="seconds",
        between=(0.001, 9),
    )
    stop_timeout_seconds: float = _setting(
        "How long a stopping node may take to transfer leadership to other nodes, and meanwhile waits for `Consume` "
        "streams to settle their deliveries.",
        10.0,
        unit="seconds",
        between=(0, 86_400),
    )
    log_level: str = _setting(
        "The lowest level that is logged to standard error.", "info", choices=("debug", "info", "warning", "error")
    )
    kafka_address: str = _setting(
        "The host:port to listen on for Kafka clients; off if empty. Set it on every node. TLS and memory limits "
        "apply as on client_address.",
        "",
        example='"127.0.0.1:9092"',
    )
    kafka_advertised: str = _setting(
        "The address advertised to Kafka clients, if it differs from kafka_address.",
        "",
        example='"node-1.example.org:9092"',
    )
    kafka_external_address: str = _setting(
        "A second host:port for Kafka clients that reach the nodes under other addresses, for example from outside a "
        "container network.",
        "",
        example='"127.0.0.1:19092"',
    )
    kafka_external_advertised: str = _setting(
        "The address advertised to clients of kafka_external_address, if it differs from that.",
        "",
        example='"kafka-1.example.org:19092"',
    )
    kafka_auto_create_topics: bool = _setting(
        "Create a missing topic when a Kafka client asks for it, like Kafka's auto.create.topics.enable. Use the same "
        "value on all nodes.",
        True,
    )
    kafka_auto_create_partitions: int = _setting(
        "Number of partitions of a topic created that way, like Kafka's num.partitions.",
        1,
        unit="partitions",
        between=(1, 1000),
    )
    amqp_address: str = _setting(
        "The host:port to listen on for AMQP 0-9-1 (RabbitMQ) clients; off if empty. Any node serves any queue. TLS "
        "and memory limits apply as on client_address.",
        "",
        example='"127.0.0.1:5672"',
    )
    amqp_remote_guest: bool = _setting(
        "Accept the AMQP login guest/guest from other machines, even without a client certificate. Anyone who can "
        "reach amqp_address can then use all queues and write to all topics, unless permissions are on.",
        False,
    )
    amqp_consumer_timeout_seconds: float = _setting(
        "How long an AMQP client of this node may hold a message without acknowledging it, unless a policy or "
        "x-consumer-timeout sets that for the queue or consumer. Then its channel is closed. A Consume stream that "
        "holds a message for this long is ended too.",
        1800.0,
        unit="seconds",
        between=(1, 315_360_000),
    )
    mqtt_address: str = _setting(
        "The host:port to listen on for MQTT 3.1, 3.1.1 and 5 clients, also over WebSocket; off if empty. Any node "
        "serves any session. TLS and memory limits apply as on client_address.",
        "",
        example='"127.0.0.1:1883"',
    )
    mqtt_client_certificates: str = _setting(
        "Whether MQTT clients need a certificate. With `optional`, those without one log in with a password or a "
        "token. `default` is `required` with tls_client_certificates, and `none` without.",
        "default",
        choices=("default", "required", "optional", "none"),
    )
    mqtt_client_ca: Path | None = _setting(
        "A PEM file with further CAs, such as a device maker's, whose certificates are valid on the MQTT port only. "
        "Such a client is the user device:NAME, or device-MAKER:NAME below a line `# maker: MAKER`. It needs "
        "permissions to be on, and ACLs for `*` do not apply to it.",
        None,
        example='"/etc/quorumlog/device-ca.crt"',
        changes="the file is reloaded within seconds; a different file needs a restart",
    )
    mqtt_unacked_max: int = _setting(
        "How many unacknowledged messages an MQTT client is sent, unless it names a Receive Maximum, as only MQTT 5 "
        "can. A client that acknowledges in batches needs at least its batch size.",
        1000,
        unit="messages",
        between=(1, 16_384),
    )
    mqtt_session_expiry_seconds: int = _setting(
        "The persistent session of an MQTT 3.1.1 client ends after this long offline, with the messages that it is "
        "owed. A client of MQTT 5 chooses that itself. Setting or lowering it also ends stored sessions. Use the same "
        "value on all nodes.",
        0,
        unit="seconds",
        deletes=True,
        between=(1, 315_360_000),
        zero="lets only throw-away sessions expire",
    )
    mqtt_session_expiry_seconds_max: int = _setting(
        "The longest session expiry that a client of MQTT 5 gets; CONNACK tells it. Lowering it also ends stored "
        "sessions. Use the same value on all nodes.",
        0,
        unit="seconds",
        deletes=True,
        between=(1, 315_360_000),
        zero="sets no limit",
    )
    oidc_issuer: str = _setting(
        "The URL of the OpenID Connect provider whose access tokens are logins, exactly as in their iss claim; off if "
        "empty. It must be HTTPS, except on loopback. Use the same oidc settings on all nodes.",
        "",
        example='"https://login.example.org/realms/company"',
    )
    oidc_audience: str = _setting(
        "This cluster's name at the provider. A token must have it in its aud claim. Required with oidc_issuer.",
        "",
        example='"quorumlog"',
    )
    oidc_ca_file: Path | None = _setting(
        "A PEM file with the CAs to trust for the provider, in place of the system's.",
        None,
        example='"/etc/quorumlog/company-ca.crt"',
    )
    oidc_principal_claim: str = _setting(
        "The claim that names a token's user: NAME in the principal oidc:NAME. Users must not be able to change it.",
        "sub",
    )
    oidc_groups_claim: tuple[str, ...] = _setting(
        "The path to the claim that lists a token's groups, with one name for each level of nesting.",
        ("groups",),
        example='["realm_access", "roles"]',
    )
    oidc_token_types: tuple[str, ...] = _setting(
        "The accepted values of a token's typ header. Many providers need JWT, which also matches a token without one.",
        ("at+jwt",),
        example='["at+jwt", "JWT"]',
    )
    oidc_issuers: tuple[Issuer, ...] = _setting(
        "Identity providers beside or in place of oidc_issuer, with a table for each; JSON in a variable. "
        "docs/security/identity-providers.md lists the keys.",
        (),
        example='[{ prefix = "oidc-ci", issuer = "https://ci.example.org", audiences = ["quorumlog"] }]',
    )
    oidc_clock_skew_seconds: float = _setting(
        "How long before its start and after its expiry a token is still accepted.",
        30.0,
        unit="seconds",
        between=(0, 600),
    )
    oidc_keys_refresh_seconds: float = _setting(
        "How often the provider's keys are fetched, and so how long a withdrawn key may go on working.",
        300.0,
        unit="seconds",
        between=(1, 43_200),
    )
    console_url: str = _setting(
        "The URL under which browsers reach the console, for single sign-on or a proxy with a path. Register it at the "
        "provider as a redirect URI, followed by /login/oidc/callback.",
        "",
        example='"https://console.example.org"',
    )
    console_oidc_client_id: str = _setting(
        "The console's client id at the provider. If set, the login page offers single sign-on.",
        "",
        example='"quorumlog-console"',
    )
    console_oidc_client_secret_file: Path | None = _setting(
        "A file with that client's secret. Leave it unset for a public client.",
        None,
        example='"/etc/quorumlog/console-secret"',
        changes="the file is read at each use; a different path needs a restart",
    )
    console_oidc_scopes: tuple[str, ...] = _setting(
        "The scopes that the console asks for. Many providers give a refresh token only with offline_access.",
        ("openid",),
        example='["openid", "offline_access"]',
    )


FIELDS: Final = {one.name: one for one in fields(NodeFields)}


def setting_of(one: Field[Any]) -> Setting:
    """Return the documentation and validation rules of a `NodeConfig` field."""
    setting: Setting = one.metadata[Setting]
    return setting
