"""The reasons for which archiving stops until an operator decides. Each error names the command that goes on.

A `ChainId` names a *chain*: a folder of files that archive a topic. Each *life* of a topic, from its creation or
restore on, has one, and a recovery may add another.
`location` is the archive's folder or URL.
"""

import shlex

from quorumlog.archive.names import ChainId
from quorumlog.errors import Fatal
from quorumlog.tools.archiver.source import Log


class ArchivingStopped(Fatal):
    """A partition cannot be archived further without losing or doubling records."""


def undecided(location: str, life: ChainId, older: ChainId) -> ArchivingStopped:
    """The archive has an earlier topic of this name, and nobody has said yet whether this one continues it."""
    hint = f"run {_command('continue', location, life.topic)} to go on from the records that both have"
    if older.topic_id == life.topic_id and not older.created_ms:
        cause = "was archived from nodes before 0.7, which did not tell whether it was restored"
    else:
        cause = "was restored, promoted or created again"
        hint += ", or add --unrelated if it is a new topic"
    return ArchivingStopped(
        f"topic {life.topic!r} {cause}: the archive has it as {older.name}", hint=hint, code="ARCHIVE_UNDECIDED"
    )


def superseded(location: str, successor: ChainId) -> ArchivingStopped:
    """The topic goes on in another cluster, as after a promotion. Both have records that the older chain lacks."""
    return ArchivingStopped(
        f"the archive of topic {successor.topic!r} was continued from another cluster, as {successor.name}",
        hint=f"give the archiver that cluster's address; if it was a mistake, move {location}/{successor.folder} away",
        code="ARCHIVE_SUPERSEDED",
    )


def diverged(location: str, log: Log, offset: int) -> ArchivingStopped:
    """A recovery has dropped archived records, whose offsets are used again."""
    return ArchivingStopped(
        f"{log} was recovered, and from offset {offset} on its records may differ from the archived ones",
        hint=f"run {_command('continue', location, log.topic)} to archive the new records; the old files stay",
        code="ARCHIVE_DIVERGED",
    )


def overtaken(location: str, log: Log, lost: range) -> ArchivingStopped:
    """The cluster has deleted records that no file holds."""
    return ArchivingStopped(
        f"offsets {lost.start} to {lost.stop - 1} of {log} are in no file, and the cluster has deleted them",
        hint="if a file is missing, put it back; if retention was faster, raise it or use --local, "
        f"and run {_command('accept-gap', location, log.topic)}",
        code="ARCHIVE_GAP",
    )


def vanished(location: str, path: str, group: str) -> ArchivingStopped:
    """A partition has no files, although the archiver's group has recorded one."""
    return ArchivingStopped(
        f"{location}/{path} is missing, with all other files of its partition",
        hint="check that the archive's disk is mounted, or restore the files from a copy; if they are lost, "
        f"run quorumlog group delete {group} to archive only the records that the cluster still has",
        code="ARCHIVE_MISSING",
    )


def compacted(topic: str) -> ArchivingStopped:
    """Compaction deletes records anywhere in a log."""
    return ArchivingStopped(
        f"topic {topic!r} is compacted, so its records may be gone before they are archived",
        hint="leave it out, and keep it with quorumlog backup create",
        code="ARCHIVE_COMPACTED",
    )


def owned_by_queue(topic: str, queue: str) -> ArchivingStopped:
    """A queue's own topic keeps only unsettled messages."""
    return ArchivingStopped(
        f"topic {topic!r} belongs to queue {queue!r}, which deletes messages as soon as they are settled",
        hint="create a topic, attach a queue to it with quorumlog queue create NAME --topic TOPIC, and archive that",
        code="ARCHIVE_QUEUE",
    )


def _command(verb: str, location: str, topic: str) -> str:
    return shlex.join(["quorumlog", "archive", verb, location, topic])
