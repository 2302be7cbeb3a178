"""What a mirror needs from the cluster that it follows."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Final, NamedTuple, Protocol

from quorumlog.errors import Fatal, QuorumlogError, Retriable
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import TopicPartition
from quorumlog.tools.backup.protection import Protection

PARTITION_BYTES: Final = 1 << 20
"""The size limit for one partition in one fetch."""
GROUPS_AT_ONCE: Final = 64
"""How many consumer groups are queried concurrently, where each needs its own call."""
RECOPY_HINT: Final = "delete the topic here to copy it again, or keep this copy with: quorumlog mirror promote --force"


class MirrorError(Fatal):
    """A mirror failure that an operator has to fix."""


class SourceReplaced(MirrorError):
    """Another cluster answers at the source's address."""

    def __init__(self, address: str, found: str, expected: str) -> None:
        super().__init__(
            f"{address} is cluster {found}, but this mirror has copied from cluster {expected}",
            hint="check --from; if the source was recreated, delete the mirrored topics, or promote them with --force",
        )


class SourceUnavailable(Retriable):
    """A temporary failure of the source, which a running mirror retries."""


class SourceTopic(NamedTuple):
    """`leaders` has an address for each partition; it is empty during an election."""

    topic_id: bytes
    leaders: Sequence[str]


class Config(NamedTuple):
    """The value in effect, and whether it is set on the topic itself."""

    value: str
    own: bool


class Position(NamedTuple):
    """Where to read on. `epoch` is that of the last `Fetched`, or 0."""

    topic_id: bytes
    offset: int
    epoch: int


class Fetched(NamedTuple):
    """Committed records from a position up to `end`. Below the log start there are none, and `end` is that start."""

    batches: Sequence[pb.RecordBatch]
    end: int
    log_start: int
    epoch: int = 0
    deleted_below: int = 0
    """No archive may supply the records below it."""


class Commit(NamedTuple):
    """A group's committed offset, or its start in a partition without one."""

    offset: int
    metadata: str
    is_start: bool = False
    is_kept: bool = False
    """Whether its group is never taken for a throw-away one."""


Commits = dict[str, dict[TopicPartition, Commit] | QuorumlogError]
"""Committed offsets, by consumer group."""
Results = dict[TopicPartition, Fetched | QuorumlogError]


class Source(Protocol):
    """The cluster that a mirror reads. Methods raise QuorumlogError."""

    address: str
    cluster_id: str
    """Known after `topics`."""

    async def topics(self) -> dict[str, SourceTopic]:
        """List all topics except the internal ones."""

    async def protection(self) -> Protection:
        """What a client needs to read the source."""

    async def configs(self, topics: Collection[str]) -> dict[str, dict[str, Config] | QuorumlogError]:
        """Return the configs of each topic."""

    async def fetch(
        self, leader: str, positions: Mapping[TopicPartition, Position], size_bytes: int, wait_ms: int
    ) -> Results:
        """Read in this order until `size_bytes` are reached. A MirrorError in the result stops its partition."""

    async def ends(self, leader: str, partitions: Collection[TopicPartition]) -> dict[TopicPartition, int]:
        """The high watermarks of the partitions that `leader` still leads."""

    async def starts(self, leader: str, partitions: Collection[TopicPartition]) -> dict[TopicPartition, int]:
        """The log start offsets of the partitions that `leader` still leads."""

    async def retained_offset(self, leader: str) -> int:
        """The offset in the topic `mqtt` below which `mqtt.retained` has all retained messages; 0 if unknown."""

    async def commits(self, topics: Collection[str], wanted: Callable[[str], bool]) -> Commits:
        """What the wanted groups have committed in these topics."""

    async def close(self) -> None:
        """Close all connections."""


Note = Callable[[str], None]
"""Tells the operator."""


async def ask_leaders(
    ask: Callable[[str, Collection[TopicPartition]], Awaitable[dict[TopicPartition, int]]],
    topics: Mapping[str, SourceTopic],
) -> dict[TopicPartition, int]:
    """The `ends` or `starts` of the partitions whose leaders answer."""
    led: dict[str, list[TopicPartition]] = {}
    offsets: dict[TopicPartition, int] = {}
    for name, topic in topics.items():
        for number, leader in enumerate(topic.leaders):
            led.setdefault(leader, []).append(TopicPartition(name, number))

    async def ask_one(leader: str) -> None:
        with contextlib.suppress(QuorumlogError):
            offsets.update(await ask(leader, led[leader]))

    await asyncio.gather(*(ask_one(leader) for leader in led if leader))
    return offsets


def recreated() -> MirrorError:
    """The error for a source topic whose id has changed."""
    return MirrorError("the topic was deleted and created again at the source", hint=RECOPY_HINT)


def truncated(end: int, copied: int) -> MirrorError:
    """The error for a source log that has lost copied records, as after an unclean leader election."""
    return MirrorError(f"the source has lost offsets {end} to {copied - 1}, which were copied", hint=RECOPY_HINT)
