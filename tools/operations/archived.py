"""Offsets that may lie in an archive which the nodes do not serve."""

from collections.abc import Mapping, Sequence

from quorumlog.aio.archived import archived_text, starts_for
from quorumlog.aio.client import Client
from quorumlog.aio.cluster import Deadline
from quorumlog.archive.location import Location
from quorumlog.core.consumer.positions import Where
from quorumlog.errors import TimedOut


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
