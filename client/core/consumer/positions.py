"""Validates the offsets and partitions that users pass."""

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import Literal, SupportsIndex

from quorumlog.core.arguments import require_one_of, require_text, require_whole_number
from quorumlog.core.consumer.cursor import Start
from quorumlog.errors import InvalidRequest
from quorumlog.records import Offset, TopicPartition
from quorumlog.util.durations import timestamp_ms

PARTITION_MAX = (1 << 31) - 1
_EARLIEST_MS = -(2**63)

type Partitions = Mapping[str, Sequence[int] | Mapping[int, int | Offset]]
"""Maps each topic to a list of partitions, `{"orders": [0, 1]}`, or to their start offsets, `{"orders": {0: 42}}`."""

type Where = Literal["earliest", "latest"] | datetime | float
"""A position in a log: its beginning, its end, or the first record at or after a time. An int is rejected,
because it could mean an offset or a time."""


def to_start(option: str, given: Where, offsets: str = "") -> Start:
    """Return "earliest", "latest" or milliseconds since 1970.

    `offsets` is the syntax for passing offsets, which the error suggests if `given` is an int.

    Raises:
        InvalidRequest: `given` is neither of those words, nor a time.
    """
    if isinstance(given, str):
        return require_one_of(option, given, ("earliest", "latest"))
    if isinstance(given, SupportsIndex):
        hint = "write a time as a datetime or a float" + (f", and offsets as {offsets}" if offsets else "")
        raise InvalidRequest(f"{option}={given!r} is not a time", hint=hint)
    return timestamp_ms(option, given)


def period_ms(start: Start | None, before_ms: int) -> range:
    """Return the timestamps of the records that a read from `start` up to a time delivers."""
    return range(start if isinstance(start, int) else _EARLIEST_MS, before_ms)


def to_offset(name: str, given: int | Offset) -> Offset:
    """Convert `given` to an `Offset`. The offset and any leader epoch are validated with `require_whole_number`."""
    offset, epoch = given if isinstance(given, Offset) else (given, None)
    return Offset(
        require_whole_number(name, offset),
        None if epoch is None else require_whole_number(f"leader_epoch of {name}", epoch),
    )


def to_partition(given: object) -> TopicPartition:
    """Validate a `(topic, partition)` pair and return it as a `TopicPartition`. Raises InvalidRequest."""
    hint = "use TopicPartition(topic, partition)"
    if not isinstance(given, tuple) or len(given) != 2:
        raise InvalidRequest(f"{given!r} is not a partition", hint=hint)
    return TopicPartition(
        require_text("topic", given[0], hint), require_whole_number("partition", given[1], PARTITION_MAX)
    )


def check_partitions(given: Partitions) -> dict[str, list[int] | dict[int, Offset]]:
    """Return a validated copy of a consumer's `partitions` argument.

    Raises:
        InvalidRequest: `given` is not a mapping, or contains an invalid topic, partition or offset.
    """
    if not isinstance(given, Mapping):
        raise InvalidRequest(f"partitions={given!r} is not a mapping", hint='write it like {"orders": [0, 1]}')
    checked: dict[str, list[int] | dict[int, Offset]] = {}
    for topic, chosen in given.items():
        require_text("topic", topic, "pass the name as a str")
        if not isinstance(chosen, Iterable):
            raise InvalidRequest(
                f"partitions={given!r} has no list for {topic}", hint=f"write {{{topic!r}: [{chosen}]}}"
            )
        numbers = [require_whole_number(f"partition of {topic}", number, PARTITION_MAX) for number in chosen]
        if isinstance(chosen, Mapping):
            places = zip(numbers, chosen.values(), strict=True)
            checked[topic] = {number: to_offset(f"offset of {topic}[{number}]", place) for number, place in places}
        else:
            checked[topic] = numbers
    return checked
