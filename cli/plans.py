"""Reads the plan files of `cluster reassign --file`."""

import json
from pathlib import Path
from typing import TypeGuard

from quorumlog.cli.errors import UsageError
from quorumlog.common.text import TextInvalid, read_text
from quorumlog.records import TopicPartition

Placements = dict[TopicPartition, tuple[int, ...]]


def read_plan(path: Path) -> Placements:
    """Read a plan: a list, or an object with `changes` or `partitions`, of objects with `topic`, `partition` and
    `replicas` or `after`.

    Raises:
        UsageError: it cannot be read, or is no plan.
    """
    hint = 'write [{"topic": "orders", "partition": 0, "replicas": [1, 2, 3]}]'
    try:
        plan = json.loads(read_text(path))
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}", "give the path of a plan") from None
    except TextInvalid as error:
        raise UsageError(f"cannot read {path}: {error}", "") from None
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{path} is not JSON: {error}", hint) from None
    rows = plan.get("changes", plan.get("partitions", plan)) if isinstance(plan, dict) else plan
    placements: Placements = {}
    for row in rows if isinstance(rows, list) else [rows]:
        read = _read_row(row)
        if read is None:
            raise UsageError(
                f"{path} is not a plan: {json.dumps(row)[:200]} needs a topic name, a partition number "
                "and replicas as a list of numbers",
                hint,
            )
        one, replicas = read
        if one in placements:
            raise UsageError(f"{path} names {one.topic}[{one.partition}] twice", "name each partition once")
        placements[one] = replicas
    return placements


def _read_row(row: object) -> tuple[TopicPartition, tuple[int, ...]] | None:
    """Parse one partition's entry in a plan; None if it is malformed."""
    if not isinstance(row, dict):
        return None
    topic, partition, replicas = row.get("topic"), row.get("partition"), row.get("replicas", row.get("after"))
    if not isinstance(topic, str) or not _is_whole(partition) or not isinstance(replicas, list):
        return None
    if not all(map(_is_whole, replicas)):
        return None
    return TopicPartition(topic, partition), tuple(replicas)


def _is_whole(value: object) -> TypeGuard[int]:
    return isinstance(value, int) and not isinstance(value, bool) and 0 <= value < 1 << 32
