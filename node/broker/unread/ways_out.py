"""The commands that end a hold, for errors and findings. The first works on the reader as it is."""

from quorumlog.common.findings.holds import release_command
from quorumlog.node.broker.readers.holds import Hold
from quorumlog.node.broker.readers.reader import Reader
from quorumlog.proto import client_pb2 as pb


def ways_out(hold: Hold, reader: Reader) -> str:
    """The reader's name is empty for a user who may not see it."""
    replica = hold.leader.replica
    assert replica.partition is not None
    topic = replica.descriptor.topic
    cause = hold.deletion.cause
    command = release_command(reader.kind, reader.name, topic) or "ask an administrator to remove it"
    set_retention = f"or set a retention, which no reader holds: quorumlog topic alter {topic} -c retention.ms=7d"
    if not (reader.is_connected and reader.kind in (pb.READER_GROUP, pb.READER_SHARE_GROUP)):
        ways = f"let it read on; or give up its backlog: {command}"
        return f"{ways}; {set_retention}" if cause == pb.HELD_FROM_AGE else ways
    # Members read this topic, so the group's position in it cannot be deleted.
    if cause == pb.HELD_FROM_AGE:
        return f"let it read on; {set_retention}"
    end = replica.partition.offset_limit(hold.deletion.before_offset)
    if cause == pb.HELD_FROM_ARCHIVER or end <= max(reader.offset, replica.log_start_offset):
        return f"let it read on; or stop its members, and then give up its backlog: {command}"
    delete = f"quorumlog topic delete-records {topic} --partition {replica.descriptor.partition} --before {end}"
    return f"let it read on; or delete what it holds, a partition at a time: {delete}"
