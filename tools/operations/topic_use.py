"""Finds what runs on a topic and where it is archived, and says what deleting it would mean for those."""

import asyncio
import shlex
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from quorumlog.aio.client import Client
from quorumlog.aio.cluster import Deadline
from quorumlog.aio.managing.groups import describe_group, list_groups
from quorumlog.archive.names import table_folder
from quorumlog.common.acls import amqp_resource
from quorumlog.common.findings.archives import ARCHIVE_ID, Report
from quorumlog.common.mirrors.holds import is_mirror_group
from quorumlog.common.text import first_few
from quorumlog.descriptions import TopicDescription
from quorumlog.errors import QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.notation.text import counted

Loss = pb.Loss

ASKING_SECONDS: Final = 3.0
"""Short, because a topic must be deletable while a part of the cluster does not answer."""
NAMES_SHOWN: Final = 20


@dataclass(slots=True)
class TopicUse:
    """The readers are phrases, such as "group 'billing' (2 consumers)"."""

    topic: TopicDescription
    running: list[str] = field(default_factory=list)
    stopped: list[str] = field(default_factory=list)
    """Groups that have a position in the topic, and no member that reads it."""
    unknown: list[str] = field(default_factory=list)
    """Readers that may be running: the user may not describe them, or their node has not answered."""
    mirrors: list[str] = field(default_factory=list)
    """The groups of the mirrors that copy it from here. Only a compacted topic has such groups."""
    archives: dict[str, str] = field(default_factory=dict)
    """The folder or URL of each archive, by its archiver's group. Either is empty if it is not known."""

    def interrupted(self) -> list[str]:
        """Return a sentence for each kind of program that a deletion affects."""
        sentences = []
        if self.running:
            sentences.append(f"These are running, and lose the topic: {_listed(self.running)}.")
        if self.unknown:
            sentences.append(f"These may be running, and lose the topic: {_listed(self.unknown)}.")
        for group in self.archives:
            archiver = f"Its archiver (group {group!r})" if group else "Its archiver"
            sentences.append(f"{archiver} stops archiving it, and exits unless it has other topics.")
        if self.mirrors:
            sentences.append(f"Its mirror stops copying it, and keeps the copy (group {_listed(self.mirrors)}).")
        if self.topic.mirrored:
            sentences.append("It is a mirror's copy: a mirror that still selects it creates it again, and starts anew.")
        return sentences

    def forgotten(self) -> list[str]:
        """Return a sentence on the stopped groups, if there are any."""
        return [f"These are stopped, and lose their position in it: {_listed(self.stopped)}."] if self.stopped else []

    def remaining_files(self) -> list[str]:
        """Return a sentence for each archive, which says how to erase what a deletion leaves there."""
        places = set(self.archives.values()) or ({""} if ARCHIVE_ID in self.topic.configs else set())
        name = self.topic.name
        sentences = []
        for place in sorted(places):
            root = place.rstrip("/") if place else "PLACE"
            # Users paste these into a command that removes, where a space would name another folder.
            files, table = (shlex.quote(f"{root}/{folder}/") for folder in (name, table_folder(name)))
            sentences.append(
                "The archive's files stay, with the records in them. To erase those, and any of earlier topics of "
                f"this name, remove {files} and, if it exists, {table}"
                + ("" if place else ", where PLACE is the folder or URL that `quorumlog archive run` was given.")
            )
        return sentences


def _listed(phrases: Sequence[str]) -> str:
    return first_few(sorted(phrases), NAMES_SHOWN)


async def topic_use(client: Client, topic: TopicDescription, rows: Sequence[Loss], timeout: float) -> TopicUse:
    """`rows` preview the topic's deletion. They have a row for each known reader, even one that has caught up."""
    use = TopicUse(topic)
    deadline = Deadline(min(timeout, ASKING_SECONDS))
    groups = {(row.owner, row.name) for row in rows if row.owner in (Loss.GROUP, Loss.ARCHIVE)}
    lookups = [_add_group(use, client, name, deadline, is_archive=owner == Loss.ARCHIVE) for owner, name in groups]
    if queues := {row.name for row in rows if row.owner == Loss.QUEUE and row.kind == Loss.DEFINITION}:
        lookups.append(_add_workers(use, client, queues, deadline))
    if "compact" in topic.configs.get("cleanup.policy", ""):
        lookups.append(_add_mirrors(use, client, deadline))
    await asyncio.gather(*lookups)
    use.archives = dict(sorted(use.archives.items()))
    return use


async def _described(client: Client, name: str, deadline: Deadline) -> pb.DescribeGroupResponse | None:
    with suppress(QuorumlogError):
        return await describe_group(client._cluster, name, deadline)
    return None


async def _add_group(use: TopicUse, client: Client, name: str, deadline: Deadline, *, is_archive: bool) -> None:
    """`name` is empty for all that the user may not describe."""
    group = await _described(client, name, deadline) if name else None
    if is_archive:
        commits = (one for one in (group.offsets if group else ()) if one.partition.topic == use.topic.name)
        use.archives[name] = max((Report.from_metadata(one.metadata).place for one in commits), default="")
    elif group is None:
        use.unknown.append(f"group {name!r}" if name else "groups that this user may not describe")
    elif members := sum(use.topic.name in member.topics for member in group.members):
        use.running.append(f"group {name!r} ({counted(members, 'consumer')})")
    else:
        use.stopped.append(f"group {name!r}")


async def _add_workers(use: TopicUse, client: Client, names: set[str], deadline: Deadline) -> None:
    """`names` are those of the topic's queues and its stream, as a preview has them."""
    unanswered = set(names)
    with suppress(QuorumlogError):
        for queue in await client.activity.queues(timeout=deadline.left()):
            name: str = amqp_resource(queue.vhost, queue.name)
            if name in names and (queue.consumers or queue.complete):
                unanswered.discard(name)
                if queue.consumers:
                    use.running.append(f"queue {name!r} ({counted(queue.consumers, 'worker')})")
    for name in unanswered:
        use.unknown.append(f"the workers of queue {name!r}" if name else "queues that this user may not describe")


async def _add_mirrors(use: TopicUse, client: Client, deadline: Deadline) -> None:
    with suppress(QuorumlogError):
        listed = await list_groups(client._cluster, deadline)
        for name in (one.group for one in listed.groups if is_mirror_group(one.group)):
            group = await _described(client, name, deadline)
            if group is not None and any(one.partition.topic == use.topic.name for one in group.offsets):
                use.mirrors.append(repr(name))
