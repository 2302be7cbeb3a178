"""The offsets that a dry run has counted. The caller keeps them as text, so the console keeps nothing."""

import re
from collections import defaultdict
from collections.abc import Iterator
from itertools import chain, islice
from typing import Final, Self, override

from quorumlog.errors import InvalidRequest

BATCH_OFFSETS: Final = 10_000
_CODE: Final = "INVALID_REQUEST"
_WITH_RETRYING: Final = "+retrying"
_QUEUE_ID: Final = re.compile(r"\w+", re.ASCII)
_PARTITION: Final = re.compile(r"\d{1,9}", re.ASCII)
_RUN: Final = re.compile(r"(\d{1,18})(?:-(\d{1,18}))?", re.ASCII)


class CountedElsewhere(InvalidRequest):
    """A selection is of another queue, or of an earlier one of that name."""


class Counted:
    """Written as `QUEUE_ID;PARTITION,OFFSET,FIRST-LAST;...`, with `+retrying` after the id if it has that flag."""

    def __init__(self, queue_id: str, *, with_retrying: bool = False) -> None:
        self._queue_id = queue_id
        self.with_retrying = with_retrying
        """It was counted for a purge that also takes the messages which wait for a retry."""
        self.runs = defaultdict[int, list[range]](list)
        self.count = 0

    def add(self, partition: int, offset: int) -> None:
        """Add an offset above the earlier ones of its partition."""
        runs = self.runs[partition]
        runs.append(range(runs.pop().start if runs and runs[-1].stop == offset else offset, offset + 1))
        self.count += 1

    def batches(self, partition: int, end: int) -> Iterator[list[int]]:
        """Yield a partition's offsets below `end`, in order."""
        offsets = chain.from_iterable(range(run.start, min(run.stop, end)) for run in self.runs[partition])
        while batch := list(islice(offsets, BATCH_OFFSETS)):
            yield batch

    @override
    def __str__(self) -> str:
        head = self._queue_id + (_WITH_RETRYING if self.with_retrying else "")
        return head + "".join(
            f";{partition}" + "".join(f",{run[0]}-{run[-1]}" if len(run) > 1 else f",{run[0]}" for run in runs)
            for partition, runs in self.runs.items()
        )

    @classmethod
    def parse(cls, text: str, queue_id: str, partitions: int) -> Self:
        """Raises InvalidRequest, also if the queue was created again: its offsets then name other messages."""
        damaged = InvalidRequest("the selection is not valid", hint="pass it unchanged from a dry run", code=_CODE)
        (head, *parts) = text.split(";")
        found_id = head.removesuffix(_WITH_RETRYING)
        counted = cls(queue_id, with_retrying=found_id != head)
        if not _QUEUE_ID.fullmatch(found_id):
            raise damaged
        if found_id != queue_id:
            raise CountedElsewhere("the selection was counted in another queue", hint="count again", code=_CODE)
        for partition, *written in (part.split(",") for part in parts):
            if not (written and _PARTITION.fullmatch(partition) and int(partition) < partitions):
                raise damaged
            runs = counted.runs[int(partition)]
            for found in map(_RUN.fullmatch, written):
                run = range(int(found[1]), int(found[2] or found[1]) + 1) if found else None
                if not run or (runs and run.start < runs[-1].stop):
                    raise damaged
                runs.append(run)
        return counted
