"""The configs of a topic: one table, read for validation, for defaults and for the help that `topic describe` shows.

Names and meanings are Kafka's where Kafka has the same thing, so that users know them. Values are sent and stored as
text. Defaults are not stored, so a new default applies to every topic that has not set the config.
"""

import difflib
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from quorumlog.common.amqp.arguments import age_ms
from quorumlog.common.findings.archives import ARCHIVE_ID, REMOTE_STORAGE
from quorumlog.common.ignored_configs import IGNORED_CONFIGS
from quorumlog.common.topic_defaults import DEFAULT_RETENTION_MS
from quorumlog.common.units import UnitInvalid, parse_milliseconds, parse_size
from quorumlog.node.util.ignored import log_ignored
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import decode_table
from quorumlog.proto.errors import make_error
from quorumlog.proto.names import MQTT_MARK, SCHEMAS_DELETABLE, SCHEMAS_FIRST_ID

NO_LIMIT: Final = -1
HEAD_MS: Final = 60_000
"""Records younger than this are not compacted, so that a consumer that keeps up sees every update. Kafka's active
segment has the same effect.
"""
MIN_IN_SYNC: Final = "min.insync.replicas"
MESSAGE_BYTES_MAX: Final = 16 * 1024 * 1024
"""The largest `max.message.bytes`: a batch must fit into one message between nodes with room to spare."""
LIST_CONFIGS: Final = (
    "cleanup.policy",
    "follower.replication.throttled.replicas",
    "leader.replication.throttled.replicas",
)
_TEXT_LENGTH_MAX: Final = 32_767


@dataclass(frozen=True, slots=True)
class TopicConfig:
    """A topic's parsed configs. None means no limit. `retention_bytes` is per partition, and `max_message_bytes` is
    per batch.
    """

    retention_ms: int | None
    retention_bytes: int | None
    max_message_bytes: int
    durability: str
    append_time: bool
    compact: bool = False
    before_max_ms: int | None = None
    after_max_ms: int | None = None
    """How far a record's timestamp may be ahead of the leader's clock. `before_max_ms` is how far it may be behind."""
    codec: int = pb.NONE
    keeps_unread: bool = False
    """Whether `retention_ms` is only the default, which deletes nothing that a reader still needs."""


@dataclass(frozen=True, slots=True)
class CompactionConfig:
    """When and how a topic is compacted."""

    min_lag_ms: int
    max_lag_ms: int
    dirty_ratio: float
    tombstone_ms: int
    segment_span_ms: int | None
    """How long a compacted record may remain on disk after retention.ms has passed."""
    keeps_unread: bool = False
    """Whether `tombstone_ms` is only the default, which removes no tombstone that a reader still needs."""


@dataclass(frozen=True, slots=True)
class _Config:
    """One config's definition.

    A value is one of `choices` if given, or else an integer in `minimum..maximum`. `limitless` also allows NO_LIMIT.
    """

    name: str
    default: str
    help: str
    choices: tuple[str, ...] = ()
    minimum: int = 1
    maximum: int = 2**63 - 1
    limitless: bool = False
    ratio: bool = False
    """Whether the value is a number from 0 to 1 instead of an integer."""
    pattern: str = ""
    """If set, the value is text that matches this regular expression, such as `example`."""
    example: str = ""

    def problem(self, value: str) -> tuple[str, str] | None:
        """Return what is wrong with `value` and the fix, or None."""
        if self.choices:
            if value in self.choices:
                return None
            return f"{self.name}={value} is not a valid value for {self.name}", f"use one of: {self._choices()}"
        if self.pattern:
            if len(value) <= _TEXT_LENGTH_MAX and re.fullmatch(self.pattern, value):
                return None
            return f"{self.name}={value[:40]} is not a valid value", f"write it like {self.example}"
        if self.ratio:
            if re.fullmatch(r"[0-9]?\.?[0-9]{1,20}([eE]-[0-9]{1,2})?", value) and float(value) <= 1:
                return None
            return f"{self.name}={value[:40]} is not a ratio", "use a number from 0 to 1"
        try:
            number = self._number(value)
        except UnitInvalid as error:
            return f"{self.name}={error.message}", error.hint
        if number is None:
            return f"{self.name}={value[:40]} is not a whole number", self._range()
        if self.minimum <= number <= self.maximum or (self.limitless and number == NO_LIMIT):
            return None
        return f"{self.name}={value} is out of range", self._range()

    def canonical(self, value: str) -> str:
        """Normalize a valid value for storage. For example, a duration with a unit becomes a number of milliseconds."""
        return value if self.choices or self.ratio or self.pattern else str(self._number(value))

    def _number(self, value: str) -> int | None:
        """Parse an integer, or return None. Configs named *.ms and *.bytes also take units. Raises UnitInvalid."""
        if re.fullmatch(r"-?[0-9]{1,19}", value):
            return int(value)
        if self.name.endswith(".ms"):
            return parse_milliseconds(value, self.name)
        return parse_size(value) if self.name.endswith(".bytes") else None

    def _choices(self) -> str:
        return ", ".join(f'"{choice}"' if "," in choice or not choice else choice for choice in self.choices)

    def _range(self) -> str:
        limitless = f", or {NO_LIMIT} for no limit" if self.limitless else ""
        return f"use a whole number from {self.minimum} to {self.maximum}{limitless}"


DURABLE: Final = "durable"
REPLICATED: Final = "replicated"
CREATE_TIME: Final = "CreateTime"
APPEND_TIME: Final = "LogAppendTime"

_ROWS: Final = (
    _Config(
        "durability",
        DURABLE,
        "When a record is acknowledged. durable: a majority of replicas has synced it to disk.",
        choices=(DURABLE,),
    ),
    _Config(
        "max.message.bytes",
        str(1024 * 1024),
        "The largest batch that is accepted, in bytes as sent (compressed).",
        maximum=MESSAGE_BYTES_MAX,
    ),
    _Config(
        "message.timestamp.type",
        CREATE_TIME,
        "The source of record timestamps: the producer (CreateTime) or the leader (LogAppendTime).",
        choices=(CREATE_TIME, APPEND_TIME),
    ),
    _Config(
        "retention.bytes",
        str(NO_LIMIT),
        "How large a partition may grow before its oldest records are deleted; -1: no limit.",
        minimum=0,
        limitless=True,
    ),
    _Config(
        "retention.ms",
        str(DEFAULT_RETENTION_MS),
        "Minimum time that records are kept, in milliseconds; -1: forever. The default also waits for readers.",
        minimum=0,
        limitless=True,
    ),
)


def _ignored(name: str, default: str, **rules: Any) -> _Config:
    return _Config(name, default, f"No effect: {IGNORED_CONFIGS[name]}", **rules)


_NEVER: Final = str(2**63 - 1)
_BOOLEAN: Final = ("true", "false")
_CODECS: Final = {"gzip": pb.GZIP, "snappy": pb.SNAPPY, "lz4": pb.LZ4, "zstd": pb.ZSTD}
_COMPACTION_ROWS: Final = (
    _Config(
        "cleanup.policy",
        "delete",
        "delete: old records go by age or size. compact: the latest record of each key stays. compact,delete: both. "
        "Empty: all records stay.",
        choices=("delete", "compact", "compact,delete", "delete,compact", ""),
    ),
    _Config(
        "delete.retention.ms",
        "86400000",
        "How long a tombstone stays after it was first compacted. The default also waits for readers.",
        minimum=0,
    ),
    _Config("max.compaction.lag.ms", _NEVER, "A record of this age starts a compaction, whatever the dirty ratio."),
    _Config(
        "min.cleanable.dirty.ratio",
        "0.5",
        "Compaction starts when this share of a partition is uncompacted.",
        ratio=True,
    ),
    _Config("min.compaction.lag.ms", "0", "Younger records are never compacted.", minimum=0),
    _Config("segment.ms", "604800000", "Compaction skips the records of the last minute; a lower value shortens that."),
)
_KAFKA_ROWS: Final = (
    *_COMPACTION_ROWS,
    _Config(
        "compression.type",
        "producer",
        "The codec with which the leader compresses batches that arrive uncompressed. "
        "producer, uncompressed: batches are stored as they arrive.",
        choices=("producer", "uncompressed", *_CODECS),
    ),
    _ignored("file.delete.delay.ms", "60000", minimum=0),
    _ignored("flush.messages", "1"),
    _ignored("flush.ms", "0", minimum=0),
    _ignored("index.interval.bytes", "4096", minimum=0),
    _ignored(MIN_IN_SYNC, "1"),
    _ignored("preallocate", "false", choices=_BOOLEAN),
    _ignored("segment.bytes", "1073741824"),
    _ignored("segment.index.bytes", "10485760"),
    _ignored("segment.jitter.ms", "0", minimum=0),
    _ignored(
        "unclean.leader.election.enable",
        "false",
        choices=_BOOLEAN,
    ),
    _Config(
        "message.timestamp.after.max.ms",
        _NEVER,
        "A record whose CreateTime is further in the future is refused.",
        minimum=0,
    ),
    _Config(
        "message.timestamp.before.max.ms",
        _NEVER,
        "A record whose CreateTime is further in the past is refused.",
        minimum=0,
    ),
    _Config(
        "message.timestamp.difference.max.ms",
        _NEVER,
        "Stands in for either timestamp bound that is not set.",
        minimum=0,
    ),
    _ignored("compression.gzip.level", "-1", minimum=-1, maximum=9),
    _ignored("compression.lz4.level", "9", maximum=17),
    _ignored("compression.zstd.level", "3", minimum=-131_072, maximum=22),
    _ignored("errors.deadletterqueue.group.enable", "false", choices=_BOOLEAN),
    *(
        _ignored(
            f"{role}.replication.throttled.replicas",
            "",
            pattern=r"\*?|[0-9]+:[0-9]+(,[0-9]+:[0-9]+)*",
            example="0:1,1:2 (partition:node), or *",
        )
        for role in ("follower", "leader")
    ),
    _ignored("local.retention.bytes", "-2", minimum=-2),
    _ignored("local.retention.ms", "-2", minimum=-2),
    _ignored("max.decompressed.message.bytes", "2147483639"),
    _ignored("message.downconversion.enable", "true", choices=_BOOLEAN),
    _ignored(
        "message.format.version",
        "3.0-IV1",
        pattern=r"[0-9](\.[0-9]{1,2}){1,3}(-IV[0-9])?",
        example="3.0-IV1",
    ),
    _ignored("remote.copy.lag.bytes", "-1", minimum=-1),
    _ignored("remote.copy.lag.ms", "0", minimum=-1),
    _ignored("remote.log.copy.disable", "false", choices=_BOOLEAN),
    _Config(
        "remote.log.delete.on.disable",
        "false",
        "Must be true to turn remote.storage.enable off. Consumers then lose the archived records; the files stay.",
        choices=_BOOLEAN,
    ),
    _Config(
        REMOTE_STORAGE,
        "false",
        "Whether the nodes serve the topic's archived records. Only quorumlog archive run --local turns it on, "
        "and not if it is set to false.",
        choices=_BOOLEAN,
    ),
)
"""Configs that are accepted so that Kafka applications can create their topics unchanged."""
_MQTT_ROW: Final = _Config(
    MQTT_MARK,
    "false",
    "Lets MQTT clients use the topics mqtt and mqtt.retained. The first client creates them with it. It stays set.",
    choices=_BOOLEAN,
)
_SCHEMAS_ROWS: Final = (
    _Config(
        SCHEMAS_DELETABLE,
        "false",
        "Lets the schema registry's topic be deleted. Unless a copy replaces it, old ids will name new schemas.",
        choices=_BOOLEAN,
    ),
    _Config(
        SCHEMAS_FIRST_ID,
        "1",
        "The id of the schema registry's first schema. A cluster with restored or mirrored topics sets it high.",
        maximum=2**31 - 1,
    ),
)
_ARCHIVE_ROW: Final = _Config(
    ARCHIVE_ID,
    "",
    "The archive from which the nodes serve older records. quorumlog archive run --local sets it.",
    pattern="[0-9a-f]{16}",
    example="the file .~id in the archive",
)
CONFIGS: Final = {row.name: row for row in (*_ROWS, *_KAFKA_ROWS, _MQTT_ROW, *_SCHEMAS_ROWS, _ARCHIVE_ROW)}

_NO_CONFIGS: Final = {
    "partitions": "use --partitions TOTAL with quorumlog topic create or alter",
    "replicas": "replicas are chosen when a topic is created; later, quorumlog cluster reassign changes them",
}
"""Names that users mistake for configs, with the hint for each."""


def validate_configs(configs: Mapping[str, str]) -> dict[str, str] | pb.Error:
    """Return `configs` in canonical form, or INVALID_CONFIG that names the first thing wrong and its fix."""
    valid = {}
    for name, text in sorted(configs.items()):
        value = text.strip()
        if value.lower() in _BOOLEAN:  # Python clients send "True" and "False"
            value = value.lower()
        row = CONFIGS.get(name)
        if row is None:
            return unknown_config(name)
        if (name, value) == ("durability", REPLICATED):
            return make_error(
                pb.INVALID_CONFIG,
                f"durability={REPLICATED} is not supported",
                hint=f"leave durability at {DURABLE}; {REPLICATED} is reserved for a later version",
            )
        if name == ARCHIVE_ID and not value:
            continue  # only a served topic has it
        if name in LIST_CONFIGS:
            value = ",".join(list_items(value))
        if (problem := row.problem(value)) is not None:
            message, hint = problem
            return make_error(pb.INVALID_CONFIG, message, hint=hint)
        valid[name] = row.canonical(value)
    return _contradiction(valid) or valid


def list_items(value: str) -> list[str]:
    """Split the comma-separated value of one of the LIST_CONFIGS, dropping empty and repeated items."""
    return list(dict.fromkeys(filter(None, map(str.strip, value.split(",")))))


def check_for_cluster(configs: Mapping[str, str], replicas: int) -> pb.Error | None:
    """Return why valid configs cannot be set on a topic with this many replicas."""
    for name in configs:
        if name in IGNORED_CONFIGS:
            log_ignored("topic config", name, IGNORED_CONFIGS[name])
    wanted = int(configs.get(MIN_IN_SYNC, 1))
    majority = majority_of(replicas)
    if wanted > majority:
        message = f"min.insync.replicas={wanted} cannot be met: writes wait for {majority} of {replicas} replicas"
        return make_error(pb.INVALID_CONFIG, message, hint=f"use at most {majority}, or more replicas")
    return None


def majority_of(replicas: int) -> int:
    """How many of a partition's replicas a write needs."""
    return replicas // 2 + 1


def unknown_config(name: str) -> pb.Error:
    """Return the error for a config that is not in the table, with the name that was probably meant."""
    near = difflib.get_close_matches(name, [*CONFIGS, *_NO_CONFIGS], n=1, cutoff=0.5)
    hint = f"the configs are: {', '.join(row.name for row in _ROWS)}"
    if near:
        hint = _NO_CONFIGS.get(near[0], f"did you mean {near[0]}?")
    return make_error(pb.INVALID_CONFIG, f"config {name!r} does not exist", hint=hint)


def _contradiction(configs: Mapping[str, str]) -> pb.Error | None:
    if (compaction := compaction_config(configs)) is not None and compaction.min_lag_ms > compaction.max_lag_ms:
        message = "min.compaction.lag.ms is larger than max.compaction.lag.ms"
        return make_error(
            pb.INVALID_CONFIG, message, hint="lower min.compaction.lag.ms, or raise max.compaction.lag.ms"
        )
    return None


def effective(configs: Mapping[str, str]) -> TopicConfig:
    """Return a topic's config values with defaults filled in. Configs from a later release are ignored."""

    def number(name: str) -> int:
        return int(configs.get(name, CONFIGS[name].default))

    def limit(name: str) -> int | None:
        value = number(name)
        return None if value == NO_LIMIT or "delete" not in configs.get("cleanup.policy", "delete") else value

    def bound(name: str) -> int | None:
        values = (configs.get(one, _NEVER) for one in (name, "message.timestamp.difference.max.ms"))
        return next((int(value) for value in values if value != _NEVER), None)

    return TopicConfig(
        retention_ms=limit("retention.ms"),
        retention_bytes=limit("retention.bytes"),
        max_message_bytes=number("max.message.bytes"),
        durability=configs.get("durability", DURABLE),
        append_time=configs.get("message.timestamp.type", CREATE_TIME) == APPEND_TIME,
        compact=is_compacted(configs),
        before_max_ms=bound("message.timestamp.before.max.ms"),
        after_max_ms=bound("message.timestamp.after.max.ms"),
        codec=codec_of(configs),
        keeps_unread="retention.ms" not in configs,
    )


def codec_of(configs: Mapping[str, str]) -> int:
    """The codec that compression.type names, or NONE."""
    return _CODECS.get(configs.get("compression.type", ""), pb.NONE)


def is_compacted(configs: Mapping[str, str]) -> bool:
    """Whether cleanup.policy includes compact."""
    return "compact" in configs.get("cleanup.policy", "")


def compaction_config(configs: Mapping[str, str]) -> CompactionConfig | None:
    """Return the topic's compaction settings, or None if it is not compacted."""
    if not is_compacted(configs):
        return None
    values = {row.name: configs.get(row.name, row.default) for row in _COMPACTION_ROWS}
    max_lag_ms = int(values["max.compaction.lag.ms"])
    retention_ms = effective(configs).retention_ms
    return CompactionConfig(
        min_lag_ms=max(int(values["min.compaction.lag.ms"]), min(HEAD_MS, int(values["segment.ms"]), max_lag_ms)),
        max_lag_ms=max_lag_ms,
        dirty_ratio=float(values["min.cleanable.dirty.ratio"]),
        tombstone_ms=int(values["delete.retention.ms"]),
        segment_span_ms=None if retention_ms is None else max(1000, retention_ms // 16),
        keeps_unread="delete.retention.ms" not in configs,
    )


def describe_configs(configs: Mapping[str, str], *, for_kafka: bool = False) -> list[pb.ConfigEntry]:
    """Return the configs with their current values.

    Configs that exist only for Kafka compatibility are listed only if the topic sets them or `for_kafka` is true.
    A compacted topic also lists all compaction configs.
    """
    return [
        pb.ConfigEntry(
            name=row.name,
            value=configs.get(row.name, row.default),
            is_default=row.name not in configs,
            help=row.help,
        )
        for row in CONFIGS.values()
        if row in _ROWS
        or row.name in configs
        or (for_kafka and row in _KAFKA_ROWS)
        or (row in _COMPACTION_ROWS and is_compacted(configs))
    ]


def altered(configs: Mapping[str, str], set_: Mapping[str, str], reset: Iterable[str]) -> dict[str, str] | pb.Error:
    """Return `configs` with the values in `set_` applied and the names in `reset` back at their defaults.

    The whole result is validated. If it is invalid, an INVALID_CONFIG error is returned instead.
    """
    after = dict(configs)
    for name in reset:
        if name not in CONFIGS:
            return unknown_config(name)
        if name in set_:
            return make_error(
                pb.INVALID_CONFIG, f"config {name!r} is both set and reset", hint="either set it or reset it"
            )
        after.pop(name, None)
    after.update(set_)
    return validate_configs(after)


def stream_configs(stream: pb.AmqpQueue) -> dict[str, str]:
    """Return the configs of the topic that stores an AMQP stream. Its arguments and policy set the retention."""
    arguments = decode_table(stream.arguments)
    return {
        "max.message.bytes": str(MESSAGE_BYTES_MAX),
        "message.timestamp.type": APPEND_TIME,
        "retention.bytes": str(arguments.get("x-max-length-bytes", NO_LIMIT)),
        "retention.ms": str(age_ms(arguments.get("x-max-age")) or NO_LIMIT),
    }
