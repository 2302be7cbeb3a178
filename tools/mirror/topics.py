"""Gives the target the source's topics, partitions and configs. It never deletes a topic."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from quorumlog.common.findings.archives import ARCHIVE_ID
from quorumlog.common.mirrors.configs import COPIED
from quorumlog.errors import QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mirror_pb2 as mp
from quorumlog.proto.internal_pb2 import TopicMirror
from quorumlog.proto.names import SCHEMAS_TOPIC
from quorumlog.tools.mirror.configs import translate
from quorumlog.tools.mirror.overrides import Overrides
from quorumlog.tools.mirror.source import (
    Source,
    SourceReplaced,
    SourceTopic,
    SourceUnavailable,
    recreated,
)
from quorumlog.tools.mirror.target import Target


@dataclass(frozen=True, slots=True)
class Options:
    """What to copy. `configs` replace the source's; 0 `replicas` is the cluster's default."""

    topics: Callable[[str], bool]
    groups: Callable[[str], bool]
    replicas: int
    configs: Mapping[str, str]
    schemas: bool = False
    """Whether the schema registry goes with the selected topics."""


@dataclass(slots=True)
class Survey:
    """The result of comparing both clusters, by topic. `there` has the source topics that are to be copied."""

    there: dict[str, SourceTopic] = field(default_factory=dict)
    problems: dict[str, QuorumlogError] = field(default_factory=dict)
    source_configs: dict[str, dict[str, str]] = field(default_factory=dict)
    """As they would be set here without overrides."""
    overrides: dict[str, list[str]] = field(default_factory=dict)
    """For the reports on the topics whose configs are all set; see `Overrides.names`."""
    configs_not_copied: dict[str, list[str]] = field(default_factory=dict)
    archive_ids: dict[str, str] = field(default_factory=dict)
    """Of the archives from which the source serves older records."""
    created: list[str] = field(default_factory=list)


class TopicCopier:
    """A topic that the mirror has is followed until its promotion, whatever the options select."""

    def __init__(self, source: Source, target: Target, options: Options) -> None:
        self._source = source
        self._target = target
        self._options = options
        self.overrides = Overrides(target, options.configs)
        self._altered: dict[bytes, tuple[dict[str, str], dict[str, str]]] = {}
        """What was last asked for, and stored. The cluster may store a value in another spelling."""

    async def survey(self, here: Mapping[str, mp.MirroredTopic]) -> Survey:
        """Compare the two clusters. Raises SourceReplaced."""
        source, there = self._source, await self._source.topics()
        survey = Survey({name: there[name] for name in sorted(there.keys() - here) if self._options.topics(name)})
        for name, topic in here.items():
            if topic.mirror.promoted:
                continue
            if topic.mirror.source_cluster_id != source.cluster_id:
                raise SourceReplaced(source.address, source.cluster_id, topic.mirror.source_cluster_id)
            if name not in there:
                hint = "check the source's ACLs; if it was deleted, delete it here too, or promote it with --force"
                survey.problems[name] = SourceUnavailable("the source does not list the topic", hint=hint)
            elif topic.mirror.source_topic_id not in (b"", there[name].topic_id):
                survey.problems[name] = recreated()
            else:
                survey.there[name] = there[name]
        if self._options.schemas and SCHEMAS_TOPIC in there.keys() - here:
            is_selected = survey.there.pop(SCHEMAS_TOPIC, None) is not None
            is_needed = bool(survey.there) or (is_selected and not here)
            if is_needed and not await self._has_registry():  # otherwise `SchemaGate` adds the schemas to that one
                survey.there[SCHEMAS_TOPIC] = there[SCHEMAS_TOPIC]
        return survey

    async def _has_registry(self) -> bool:
        return SCHEMAS_TOPIC not in await self._target.cluster.refresh([SCHEMAS_TOPIC], self._target.timeout)

    async def copy(self, here: Mapping[str, mp.MirroredTopic], *, dry_run: bool = False) -> Survey:
        """Copy topics, partitions and configs. A topic that fails does not hold up the others."""
        survey = await self.survey(here)
        for name, described in (await self._source.configs(survey.there) if survey.there else {}).items():
            if isinstance(described, QuorumlogError):
                survey.problems[name] = described
                continue
            configs, survey.configs_not_copied[name] = translate(described)
            survey.source_configs[name] = dict(configs)
            if ARCHIVE_ID in described:
                survey.archive_ids[name] = described[ARCHIVE_ID].value
            if name != SCHEMAS_TOPIC:  # which must keep all its records
                configs.update(self._options.configs)
            try:
                if name not in here:
                    await self._create(name, survey.there[name], configs, dry_run)
                    survey.created.append(name)
                    survey.overrides[name] = sorted(self._options.configs)
                elif not dry_run:
                    await self._follow(here[name], survey, configs)
            except QuorumlogError as error:
                survey.problems[name] = error
        return survey

    async def _create(self, name: str, topic: SourceTopic, configs: Mapping[str, str], dry_run: bool) -> None:
        source, partitions, replicas = self._source, len(topic.leaders), self._options.replicas
        create = mp.CreateMirroredTopic(
            topic=pb.CreateTopicRequest(
                name=name, partitions=partitions, replicas=replicas, configs=configs, validate_only=dry_run
            ),
            mirror=TopicMirror(
                name=self._target.name,
                source=source.address,
                source_cluster_id=source.cluster_id,
                source_topic_id=topic.topic_id,
            ),
        )
        create.mirror.report.details.SetInParent()
        create.mirror.report.details.overrides.extend(sorted(self._options.configs))
        await self._target.change(mp.ChangeMirrorRequest(create=create))

    async def _follow(self, topic: mp.MirroredTopic, survey: Survey, configs: dict[str, str]) -> None:
        """Raises if a config has to wait for a confirmation, after making the other changes."""
        name = topic.name
        held = [] if name == SCHEMAS_TOPIC else await self.overrides.held_back(topic, survey.source_configs[name])
        configs = {one: value for one, value in configs.items() if one not in held}
        configs |= {one: topic.configs[one] for one in held if one in topic.configs}
        await self._alter(topic, len(survey.there[name].leaders), configs)
        if held:
            hint = "start quorumlog mirror run again: it counts them, and says how to confirm"
            message = f"{', '.join(held)} is not changed, because that may delete copied records"
            raise QuorumlogError(message, hint=hint, code="CONFIRMATION_REQUIRED")
        survey.overrides[name] = self.overrides.names(topic)

    async def _alter(self, topic: mp.MirroredTopic, partitions: int, configs: dict[str, str]) -> None:
        found = dict(topic.configs)
        configs |= {name: found[name] for name in topic.mirror.own_configs if name in found}
        if partitions > len(topic.group_ids):
            await self._add_partitions(topic, partitions)
        reset = [name for name in COPIED if name in found and name not in configs]
        if (reset or configs.items() - found.items()) and self._altered.get(topic.topic_id) != (configs, found):
            response = await self._set_configs(topic, configs, reset)
            # A round that finds the same need not ask again.
            self._altered[topic.topic_id] = configs, dict(response.stored.values)
        elif self._altered.get(topic.topic_id) != (configs, found):
            self._altered.pop(topic.topic_id, None)

    async def _add_partitions(self, topic: mp.MirroredTopic, total: int) -> None:
        request = pb.AddPartitionsRequest(name=topic.name, topic_id=topic.topic_id, total=total)
        await self._target.change(mp.ChangeMirrorRequest(add_partitions=request))

    async def _set_configs(
        self, topic: mp.MirroredTopic, configs: dict[str, str], reset: list[str]
    ) -> mp.ChangeMirrorResponse:
        request = pb.AlterTopicRequest(name=topic.name, topic_id=topic.topic_id, set=configs, reset=reset)
        return await self._target.change(mp.ChangeMirrorRequest(alter=request))
