"""Decides when a mirror's standby cluster may use its source's checkpoint of retained MQTT messages.

The checkpoint says that the retained messages in `mqtt` below `offset` have been copied to `mqtt.retained`, below
`retained_end`. That holds on the standby only once both topics are mirrored that far, with no deletion missed.
"""

from quorumlog.proto.internal_pb2 import MirrorReport, RetainedCheckpoint


def is_copied(checkpoint: RetainedCheckpoint, messages: MirrorReport, retained: MirrorReport) -> bool:
    """Whether the standby has all that the checkpoint covers. The reports are those on `mqtt` and `mqtt.retained`."""
    # `copied_ends` has an offset for each partition, and these topics have only one.
    return (
        sum(messages.copied_ends) >= checkpoint.offset
        and sum(retained.copied_ends) >= checkpoint.retained_end
        and not retained.may_lack_tombstones
    )
