"""How a copy differs from its source, and whether clients that move to it would lose or skip records."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from quorumlog.common.mirrors.health import RETENTION, suspended_retention
from quorumlog.proto import mirror_pb2 as mp


class Difference(NamedTuple):
    """A difference between copy and source. If it `loses` records, promotion needs `--force`."""

    text: str
    loses: bool = False


class Bounds(NamedTuple):
    """The offsets of one partition in both clusters."""

    source_start: int
    source_end: int
    start: int
    end: int


class GroupOffsets(NamedTuple):
    """A group's commits in one topic, by partition. `selected`: by `--groups`."""

    there: dict[int, int]
    here: dict[int, int]
    selected: bool = True


def differences_of(
    topic: mp.MirroredTopic, bounds: Sequence[Bounds], groups: Mapping[str, GroupOffsets], *, is_served: bool = False
) -> Iterator[Difference]:
    """Return all differences except lag.

    `bounds` has the source's partitions. `is_served`: the source's nodes serve older records from an archive.
    """
    if (partitions := len(topic.group_ids)) > len(bounds):
        yield Difference(f"it has {partitions} partitions here and {len(bounds)} at the source, so keys will move")
    policy = topic.configs.get("cleanup.policy", "delete")
    limited = any(topic.configs.get(name) != "-1" for name in RETENTION - suspended_retention(topic.mirror))
    only_compacts = "compact" in policy and ("delete" not in policy or not limited)
    for number, one in enumerate(bounds):
        starts = f"partition {number} starts at offset {one.start} here and {one.source_start} at the source"
        if one.start > one.source_start and not only_compacts:
            yield Difference(f"{starts}, so records are missing (delete the topic here to copy it again)", True)
        elif one.start != one.source_start:
            yield Difference(starts)
    for name, offsets in sorted(groups.items()):
        yield from _of_group(f"group {name!r:.260}", offsets, bounds)
        if is_served:
            yield from _in_archive(f"group {name!r:.260}", offsets, bounds)


def expiry_of(
    number: int, start: int, kept_from: Mapping[str, int], groups: Mapping[str, GroupOffsets]
) -> Iterator[Difference]:
    """What a partition loses once it is promoted. `kept_from` has the log start that each limit would then set."""
    commits = ((one.here.get(number, -1), name) for name, one in groups.items())
    slowest = min((commit for commit in commits if commit[0] >= start), default=None)
    for limit, offset in sorted(kept_from.items()):
        text = f"after the promotion, {limit} deletes the records below offset {offset} of partition {number}"
        if slowest is not None and slowest[0] < offset:
            yield Difference(f"{text}; group {slowest[1]!r:.260} has not read them (raise {limit} here)", True)
        elif offset > start:
            yield Difference(text)


def _of_group(group: str, offsets: GroupOffsets, bounds: Sequence[Bounds]) -> Iterator[Difference]:
    if not offsets.there:
        yield Difference(f"{group} has commits only here")
        return
    if not offsets.here and not offsets.selected:
        yield Difference(f"{group} has no commits here, because --groups leaves it out")
        return
    for number, one in enumerate(bounds):
        there, here = offsets.there.get(number), offsets.here.get(number)
        waits_for_records = there is not None and here == one.end < min(there, one.source_end)
        if there == here or waits_for_records:
            continue
        where = f"in partition {number} it has {_commit(here)} here and {_commit(there)} at the source"
        if here is None:
            yield Difference(f"{group} would start by its reset policy: {where}", True)
        elif (skipped := here - max(there or 0, one.source_start)) > 0:
            fix = "after a rehearsal, delete the group here; if it has moved here, delete it at the source"
            yield Difference(f"{group} would skip {skipped} offsets: {where} ({fix})", True)
        elif (repeated := min(there or 0, one.source_end) - here) > 0:
            yield Difference(f"{group} would repeat {repeated} offsets: {where}")
        else:
            yield Difference(f"{group} differs: {where}")


def _in_archive(group: str, offsets: GroupOffsets, bounds: Sequence[Bounds]) -> Iterator[Difference]:
    for number, one in enumerate(bounds):
        if number in offsets.there and (archived := one.source_start - offsets.there[number]) > 0:
            fix = "let it catch up, or serve that archive here after the promotion"
            where = f"in partition {number} they are only in the source's archive"
            yield Difference(f"{group} would wait for {archived} offsets: {where} ({fix})", True)


def _commit(offset: int | None) -> str:
    return "no commit" if offset is None else f"offset {offset}"
