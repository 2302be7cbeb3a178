"""Tells a mirror's standby cluster where to resume copying retained MQTT messages after it is promoted.

A cluster copies retained messages from the log `mqtt` to `mqtt.retained`. A *checkpoint* says that this is done for all
of `mqtt` below `offset`, and that those copies are below `retained_end`. Without one, a promoted standby would have to
search the whole log.
"""

import contextlib
from collections.abc import Mapping

from quorumlog.common.mirrors.mqtt import is_copied
from quorumlog.errors import QuorumlogError
from quorumlog.proto.internal_pb2 import MirrorReport, RetainedCheckpoint
from quorumlog.proto.names import MQTT_MESSAGES, MQTT_RETAINED
from quorumlog.records import TopicPartition
from quorumlog.tools.mirror.source import Source, SourceTopic


class RetainedCheckpoints:
    """Holds one checkpoint of the source until the standby has copied what it covers, and then reads the next."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._pending: RetainedCheckpoint | None = None
        """The checkpoint that waits for the standby to catch up."""

    async def fill(self, reports: Mapping[str, MirrorReport], source_topics: Mapping[str, SourceTopic]) -> None:
        """Put the pending checkpoint into the report on `mqtt`, if the standby has copied all that it covers.

        `reports` go to the standby, and `source_topics` has the source cluster's topics. Both are keyed by topic name.
        """
        if MQTT_MESSAGES not in source_topics or MQTT_RETAINED not in source_topics:
            return
        if self._pending is None:
            messages = source_topics[MQTT_MESSAGES]
            retained = source_topics[MQTT_RETAINED]
            with contextlib.suppress(QuorumlogError):  # the report names an unreachable source already
                self._pending = await self._read(messages.leaders[0], retained.leaders[0])
        if self._pending is not None and is_copied(self._pending, reports[MQTT_MESSAGES], reports[MQTT_RETAINED]):
            reports[MQTT_MESSAGES].retained_checkpoint.CopyFrom(self._pending)
            self._pending = None

    async def _read(self, messages_leader: str, retained_leader: str) -> RetainedCheckpoint | None:
        if not (messages_leader and retained_leader):
            return None
        offset = await self._source.retained_offset(messages_leader)
        if not offset:
            return None
        # Read the end after the offset, so that it includes the copies of all messages below the offset.
        retained = TopicPartition(MQTT_RETAINED, 0)
        ends = await self._source.ends(retained_leader, [retained])
        return RetainedCheckpoint(offset=offset, retained_end=ends[retained]) if ends else None
