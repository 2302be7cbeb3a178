"""Finds the offsets of a position, also in an archive that the nodes do not serve."""

from collections.abc import Mapping, Sequence

from quorumlog.aio.archived import archived_text, starts_for
from quorumlog.aio.client import Client
from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.offsets import list_offsets
from quorumlog.archive.location import Location
from quorumlog.core.consumer.positions import Where, to_start
from quorumlog.errors import OffsetOutOfRange, TimedOut, UnknownPartition
from quorumlog.tools.notation.positions import Position, lookup_for


async def look_up(cluster: Cluster, topic: str, to: Position, deadline: Deadline) -> dict[int, int]:
    """Return each partition's offset at `lookup_for(to)`.

    An offset is how a group gets past an archive that cannot be read, so its range does not depend on the store.
    """
    known = await cluster.topic(topic, deadline.left())
    position = to_start("to", lookup_for(to))
    found = await list_offsets(cluster, known, None, position, deadline, or_estimate=to.offset is not None)
    return {partition: at.offset for partition, at in found.items()}


def choose_offsets(
    topic: str, to: Position, partitions: Sequence[int], known: Mapping[int, int], ends: Mapping[int, int]
) -> dict[int, int]:
    """Check a position and return its offsets in `partitions`, or in all. `known` are those of `look_up`."""
    unknown = [number for number in partitions if number not in known]
    if unknown:
        raise UnknownPartition(
            f"topic {topic} has no partition {unknown[0]}, only 0 to {len(known) - 1}",
            hint=f"see quorumlog topic describe {topic}",
            code="UNKNOWN_PARTITION",
        )
    chosen = sorted(set(partitions or known))
    if to.offset is None:
        return {number: known[number] for number in chosen}
    for number in chosen:
        if not known[number] <= to.offset <= ends[number]:
            raise OffsetOutOfRange(
                f"offset {to.offset} is out of range: {topic}[{number}] starts at {known[number]} "
                f"and ends at {ends[number]}; nothing was changed",
                log_start_offset=known[number],
                log_end_offset=ends[number],
                hint="give start, end or an offset in that range; -p selects partitions",
            )
    return dict.fromkeys(chosen, to.offset)


def archived_notes(topic: str, archived: Mapping[int, range] | None) -> list[str]:
    """Tell of the offsets that only an archive has, if there are any."""
    if not archived:
        return []
    return [f"{archived_text(topic, archived)}; consume and group reset reach them with --archive PLACE"]


async def first_offsets(client: Client, topic: str, wanted: Mapping[int, int], timeout: float) -> dict[int, int]:
    """Return where each partition begins. A served archive counts only where the log lacks the `wanted` offset."""
    return await starts_for(client._cluster, topic, wanted, Deadline(timeout))


async def offsets_with_archive(
    client: Client, archive: Location, topic: str, partitions: Sequence[int], at: Where, timeout: float | None
) -> dict[int, int]:
    """Return where a consumer with this archive would start in each partition."""
    if not partitions:
        return {}
    # A consumer that stops at offset 0 looks up where to start, but reads no records.
    async with client.consumer(partitions={topic: partitions}, start=at, stop=0, archive=str(archive)) as consumer:
        await consumer.poll(timeout=timeout)
        offsets = {place.partition: offset for place, offset in consumer.positions().items()}
    if any(offsets.get(partition, -1) < 0 for partition in partitions):
        raise TimedOut(f"the offsets were not found in {archive} in time", hint="check the store, or raise --timeout")
    return offsets
