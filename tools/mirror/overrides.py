"""What a copy would lose to the configs that change because of its operator, not because its source has changed.

That is a `--config` that is new, changed or no longer given, and whatever takes the place of a value of `topic alter`.
"""

import asyncio
from collections.abc import Mapping
from typing import Final

from quorumlog.aio.managing import losses
from quorumlog.common.mirrors.health import RETENTION
from quorumlog.core.existing import without_units
from quorumlog.errors import QuorumlogError
from quorumlog.proto import mirror_pb2 as mp
from quorumlog.proto.names import SCHEMAS_TOPIC
from quorumlog.tools.mirror.target import Target
from quorumlog.tools.operations.previews import Loss, Preview

TOPICS_AT_ONCE: Final = 16
"""A node waits some seconds for each topic that lacks a leader."""

type _Change = dict[str, str | None]
"""New values by config; None resets one."""


class Overrides:
    """A run's `--config`. No change is made without a preview, at the run's start or in the round that makes it."""

    def __init__(self, target: Target, configs: Mapping[str, str]) -> None:
        self._target = target
        self._configs = without_units(configs)
        self._previewed: dict[bytes, _Change] = {}
        """By topic id: the changes that may be made, until they are."""

    def names(self, topic: mp.MirroredTopic) -> list[str]:
        """What a report lists as overridden. An own config is there so that a later round knows of its reset.

        An own retention is not: the list would keep it in effect, and the source's deletes nothing in its place.
        """
        own = losses.DELETING_CONFIGS.intersection(topic.mirror.own_configs) - RETENTION
        return sorted(own.union(self._configs))

    async def preview(self, source_configs: Mapping[str, Mapping[str, str]]) -> Preview:
        """Ask about all topics that the source has described. The run must not start unless this is confirmed.

        Raises INVALID_CONFIG if no topic takes the values. If only some refuse them, the run reports those and goes on.
        """
        described = await self._target.describe()
        topics = [one for one in described.topics if one.name in source_configs and one.name != SCHEMAS_TOPIC]
        asking = asyncio.Semaphore(TOPICS_AT_ONCE)
        refusals: list[QuorumlogError] = []

        async def in_topic(topic: mp.MirroredTopic) -> list[Loss]:
            change = self._change_of(topic, source_configs[topic.name])
            try:
                async with asking:
                    rows = await self._losses_of(topic, change)
            except QuorumlogError as error:
                if error.code != "INVALID_CONFIG":
                    raise
                refusals.append(error)
                return []
            self._previewed[topic.topic_id] = change
            return rows

        answers = await asyncio.gather(*map(in_topic, topics))
        if topics and len(refusals) == len(topics):
            raise refusals[0]
        call = losses.alter_topic(self._target.name, self._configs, ())
        return Preview(call, [row for rows in answers for row in rows])

    async def held_back(self, topic: mp.MirroredTopic, at_source: Mapping[str, str]) -> list[str]:
        """The configs that must keep their values, because nobody has confirmed what their change would destroy."""
        change = self._change_of(topic, at_source)
        previewed = self._previewed.pop(topic.topic_id, {})
        if not change.items() <= previewed.items():
            rows = await self._losses_of(topic, change)
            if Preview(losses.Call(), rows).confirmation is not None:
                return sorted(change)
        self._previewed[topic.topic_id] = change
        return []

    def _change_of(self, topic: mp.MirroredTopic, at_source: Mapping[str, str]) -> _Change:
        """The deleting configs that differ from the last run's, so a restart with the same ones changes none."""
        names = losses.DELETING_CONFIGS.difference(topic.mirror.own_configs)
        before = {name: topic.configs.get(name) for name in topic.mirror.report.details.overrides if name in names}
        wanted: _Change = {name: value for name, value in self._configs.items() if name in names}
        # The source's value replaces one that is no longer given. Its retention waits for the promotion.
        wanted |= {name: at_source.get(name) for name in before.keys() - self._configs.keys() - RETENTION}
        return {name: value for name, value in wanted.items() if value != before.get(name)}

    async def _losses_of(self, topic: mp.MirroredTopic, change: _Change) -> list[Loss]:
        if not change:
            return []
        values = {name: value for name, value in change.items() if value is not None}
        call = losses.alter_topic(topic.name, values, sorted(change.keys() - values.keys()))
        return await losses.ask_losses(self._target.cluster, call, self._target.timeout)
