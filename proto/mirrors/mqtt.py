"""When a standby may trust its source's checkpoint of MQTT's retained messages."""

from quorumlog.proto.internal_pb2 import MirrorReport, RetainedCheckpoint


def is_copied(checkpoint: RetainedCheckpoint, messages: MirrorReport, retained: MirrorReport) -> bool:
    """Whether the standby has all that the checkpoint covers, by the reports on `mqtt` and `mqtt.retained`."""
    return (
        sum(messages.copied_ends) >= checkpoint.offset
        and sum(retained.copied_ends) >= checkpoint.retained_end
        and not retained.may_lack_tombstones
    )
