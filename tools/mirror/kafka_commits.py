"""Reads the commits of all groups of a Kafka cluster, in few round trips."""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, Final

from aiokafka.protocol.admin import ListGroupsRequest
from aiokafka.protocol.commit import OffsetFetchRequest

from quorumlog.errors import QuorumlogError
from quorumlog.records import TopicPartition
from quorumlog.tools.backup.remote import for_each
from quorumlog.tools.mirror.kafka_wire import Brokers, GroupOffsets, NoBatches, refusal
from quorumlog.tools.mirror.source import Commit, Commits

GROUPS_PER_REQUEST: Final = 250
_GROUP_NOT_FOUND: Final = 69


async def read_commits(
    brokers: Brokers, addresses: Iterable[str], topics: Collection[str], wanted: Callable[[str], bool]
) -> Commits:
    """A broker lists the groups that it coordinates, so no coordinator has to be looked up."""
    found = Commits()

    async def read_broker(address: str) -> None:
        listed = await brokers.ask(address, ListGroupsRequest())
        if listed.error_code:
            raise refusal(listed.error_code, "list its groups")
        names = [name for name, kind in listed.groups if kind != "share" and wanted(name)]
        for start in range(0, len(names), GROUPS_PER_REQUEST):
            for group, rows, code in await _fetch(brokers, address, names[start : start + GROUPS_PER_REQUEST]):
                found[group] = _commits_in(rows, code, topics)

    await for_each(addresses, read_broker)
    return found


async def _fetch(brokers: Brokers, address: str, groups: Sequence[str]) -> Any:
    try:
        return (await brokers.ask(address, GroupOffsets(groups))).groups
    except NoBatches:
        responses = await brokers.ask_all(address, [OffsetFetchRequest(group, None) for group in groups])
        return [(group, one.topics, one.error_code) for group, one in zip(groups, responses, strict=True)]


def _commits_in(by_topic: Any, code: int, topics: Collection[str]) -> dict[TopicPartition, Commit] | QuorumlogError:
    commits = {}
    for topic, rows in by_topic:
        for number, offset, *_, metadata, row_code in rows if topic in topics else ():
            code = code or row_code
            if offset >= 0:
                commits[TopicPartition(topic, number)] = Commit(offset, metadata or "")
    return commits if code in (0, _GROUP_NOT_FOUND) else refusal(code, "tell the commits")
