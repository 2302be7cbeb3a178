"""The coordinator's side: notes the topics that its groups read, and stores their starts."""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final, NamedTuple, override

from quorumlog.common.findings.archives import is_archive_group
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.groups import GroupsHandler
from quorumlog.node.broker.starts.watches import KafkaClient, StartWatches
from quorumlog.node.containment import RequestOwner
from quorumlog.node.groups import subscribed
from quorumlog.node.groups.first_reads import certain_starts
from quorumlog.node.groups.group import Group
from quorumlog.node.groups.kafka.coordinator import KafkaCoordinator
from quorumlog.node.groups.topics import TopicPartition
from quorumlog.node.metadata.changes import CatalogueChange
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.metadata.topics import GROUPS_TOPIC
from quorumlog.node.util.tasks import Callback, Task, gather
from quorumlog.proto.internal_pb2 import StartAnswer, StartChooser, StartQuery, StoreStarts, TopicStarts

GROUPS_PER_TICK: Final = 200
OFFSET_FETCH_SECONDS: Final = 5.0
"""How long a member waits in all. Its heartbeats may queue behind its request, and a session may be as short as 6 s."""
ASK_SECONDS: Final = 1.0
"""How much of that the cluster metadata gets, and the partitions' leaders at least."""
LOOK_SECONDS: Final = 15.0
"""The wait for leaders where no member waits. Long enough for an election."""
VERDICT_SECONDS: Final = 4.0
"""The wait for a verdict. Hundreds of partitions or groups keep a leader busy for seconds."""
ASSIGNED_SECONDS: Final = 10.0
"""A member that asks for its offsets later than this after a rebalance may have begun already."""
VERDICT_PAUSES: Final = (2.0, 1.0, 1.0, 2.0)
"""Before each request for a verdict. The first gives a slow member time to contradict a client that looks like it."""
HEARTBEAT_WAIT_SECONDS: Final = 3.0
"""How long a member that has closed its connection gets to show that it is alive."""
VERDICT_WAIT_SECONDS: Final = 3.0
"""How long a partition's next owner waits for the verdict on its last one."""

Earliest = Mapping[TopicPartition, int]


class Asker(NamedTuple):
    """The sender of an OffsetFetch."""

    client: KafkaClient
    is_connected: Callable[[], bool]
    may_read: Callable[[str], bool]
    """Takes a topic's name."""


@dataclass(slots=True)
class _Rebalance:
    at: float
    answered: set[TopicPartition] = field(default_factory=set)
    """The partitions whose owners have been told their offsets since. Only the first time precedes their choice."""
    watching: dict[TopicPartition, StartAnswer | None] = field(default_factory=dict)
    """The leaders' answers for a request that was given up, so that its retry need not wait. None: no answer came."""


class GroupStarts(Service):
    """Works only when a group's members change, or it commits in another partition."""

    def __init__(self, context: BrokerContext, groups: GroupsHandler, watches: StartWatches) -> None:
        self._context = context
        self._groups = groups
        self._watches = watches
        self._due: dict[str, bool] = {}
        """The groups to check for new topics. True: also look for empty partitions in their other topics."""
        self._is_checking = False
        self._permitted: dict[str, set[bytes]] = {}
        """By group, until they are stored: the ids of new topics that one of its Kafka clients may read."""
        self._rebalances: dict[str, _Rebalance] = {}
        """By group, for `ASSIGNED_SECONDS`, the oldest first."""
        self._deciding = Counter[str]()
        """By group, how many of its members are being watched."""
        groups.on_changed = self._on_changed

    @property
    def _is_enabled(self) -> bool:
        return self._context.catalogue.feature_level >= FeatureLevel.GROUP_STARTS  # until 0.10

    @override
    def on_leader(self, leader: LeaderTerm) -> None:
        """Finish what the last coordinator may have left undone."""
        if leader.replica.descriptor.topic == GROUPS_TOPIC and self._is_enabled:
            self._due.update(dict.fromkeys(self._groups.names_in(leader), True))

    @override
    def on_metadata(self, change: CatalogueChange) -> None:
        """Begin with the groups from before the feature level."""
        if (change.upgraded or change.installed) and self._is_enabled:
            self._due.update((group.name, True) for group in self._groups.led_groups())

    def _on_changed(self, name: str, is_rebalance: bool) -> None:
        if not self._is_enabled:
            return
        self._due.setdefault(name, False)
        if is_rebalance:
            self._rebalances.pop(name, None)
            self._rebalances[name] = _Rebalance(self._context.clock.now())

    @override
    def tick(self, now: float) -> None:
        """Check some of the groups that are due."""
        while self._rebalances and now > self._rebalances[oldest := next(iter(self._rebalances))].at + ASSIGNED_SECONDS:
            del self._rebalances[oldest]
        if self._due and not self._is_checking:
            self._is_checking = True
            due = {name: self._due.pop(name) for name in list(islice(self._due, GROUPS_PER_TICK))}
            self._spawn(self._check(due), self._end_check)

    def _end_check(self) -> None:
        self._is_checking = False

    def _spawn(self, task: Task, then: Callable[[], None] = lambda: None) -> None:
        """Run a task in a scope of its own. `then` also follows an unexpected exception."""

        async def run() -> None:
            await task
            then()

        self._context.containment.run(RequestOwner("finding a group's starts", then), self._context.tasks.spawn, run())

    def _find(self, name: str) -> Group | None:
        """A group that is coordinated here, and can have starts."""
        at = self._groups.coordinator_here(name)
        group = None if at is None else at.state.groups.get(name)
        return None if group is None or group.share or is_archive_group(name) else group

    # ------------------------------------------------------------------------------------------------------- topics

    async def _check(self, due: Mapping[str, bool]) -> None:
        new = [name for name in due if (group := self._find(name)) is not None and self._has_new_topics(group)]
        if new and not await self._note_topics(new):
            self._due.update(dict.fromkeys(new, True))
            await self._context.tasks.sleep(ASK_SECONDS)
        for name in due.keys() - self._due.keys():
            self._permitted.pop(name, None)
        for name in dict.fromkeys([*new, *filter(due.get, due)]):
            if (group := self._find(name)) is not None and group.size and not self._due.get(name):  # or it comes again
                self._spawn(self._find_empty(group))

    def _has_new_topics(self, group: Group) -> bool:
        return bool(self._new_topics(group))

    def _new_topics(self, group: Group) -> list[TopicStarts]:
        topics = self._groups.topics
        joined = subscribed.subscribed_ids(group, topics)
        read = set(joined)
        if self._context.catalogue.security.enabled:
            # A Kafka member needs no read permission to subscribe, but a start holds the topic's records.
            read &= subscribed.native_ids(group, topics) | self._permitted.get(group.name, set())
        new = []
        for topic in filter(None, map(topics.by_id, sorted(read | group.topic_ids()))):
            known = group.starts.get(topic.topic_id)
            if known is None or not known.partitions or (known.mirrored and topic.topic_id in joined):
                new.append(TopicStarts(topic_id=topic.topic_id, partitions=topic.partitions))
        return new

    async def _note_topics(self, names: Iterable[str]) -> bool:
        """Store how many partitions these groups' new topics have. Returns whether that has worked."""
        # By old metadata, a partition with a history could pass for one that was added later.
        if not await self._context.metadata.try_current(ASK_SECONDS):
            return False
        groups = filter(None, map(self._find, names))
        return all(await gather(partial(self._store, group, self._new_topics(group)) for group in groups))

    def _store(
        self,
        group: Group,
        starts: Sequence[TopicStarts],
        done: Callable[[bool], None],
        choosers: Sequence[StartChooser] = (),
    ) -> None:
        at = self._groups.coordinator_here(group.name)
        if at is None or at.state.groups.get(group.name) is not group or not starts:
            done(True)
        else:
            at.store_starts(group.name, StoreStarts(topics=starts, choosers=choosers), done)

    # ------------------------------------------------------------------------------------------------ empty partitions

    async def _find_empty(self, group: Group) -> None:
        topics = self._groups.topics
        partitions = [
            TopicPartition(topic.topic_id, number)
            for topic in filter(None, map(topics.by_id, sorted(subscribed.subscribed_ids(group, topics))))
            for number in range(topic.partitions)
        ]
        queries = {one: StartQuery() for one in partitions if _lacks_position(group, one)}
        await self._store_empty(group, await self._ask(queries, LOOK_SECONDS))

    async def _store_empty(self, group: Group, answers: Mapping[TopicPartition, StartAnswer]) -> None:
        starts: dict[bytes, TopicStarts] = {}
        for partition, answer in answers.items():
            if answer.is_empty and _lacks_position(group, partition):
                topic = starts.setdefault(partition.topic_id, TopicStarts(topic_id=partition.topic_id))
                topic.empty[partition.partition] = answer.earliest
        await Callback[bool](partial(self._store, group, list(starts.values())))

    async def _ask(
        self, queries: Mapping[TopicPartition, StartQuery], timeout: float
    ) -> dict[TopicPartition, StartAnswer]:
        """Ask the partitions' leaders. Those that do not answer are left out."""
        sent = {}
        for partition, query in queries.items():
            topic = self._context.catalogue.topic_by_id(partition.topic_id)
            if topic is not None and partition.partition < len(topic.partitions):
                query.partition.CopyFrom(partition.stored())
                query.raft_group_id = topic.partitions[partition.partition].group_id
                sent[partition] = query
        answers = await self._watches.rpc.call_all(((one.raft_group_id, one) for one in sent.values()), timeout)
        return {partition: answer for partition, answer in zip(sent, answers, strict=True) if not answer.error.code}

    # ---------------------------------------------------------------------------------------------- Kafka's members

    def before_offset_fetch(
        self,
        at: KafkaCoordinator,
        name: str,
        wanted: Iterable[tuple[str, int]],
        asker: Asker,
        go_on: Callable[[Earliest], None],
    ) -> None:
        """Look at the partitions without a commit before their owner chooses where to begin.

        `go_on` gets the earliest offsets of those whose starts may have been deleted.
        """
        group = self._find(name) if self._is_enabled else None
        partitions = dict.fromkeys(filter(None, map(at.resolve, wanted))) if group is not None else {}
        if group is None or not (uncommitted := [one for one in partitions if one not in group.offsets]):
            go_on({})
            return
        if group.size and self._context.catalogue.security.enabled:
            self._note_permitted(group, uncommitted, asker)
        owners = self._new_owners(group, uncommitted, asker.client)
        if not (owners or self._awaits_verdict(group) or any(one in group.missed for one in uncommitted)):
            go_on({})
            return
        earliest: dict[TopicPartition, int] = {}
        self._spawn(self._look(group, uncommitted, owners, asker, earliest), partial(go_on, earliest))

    def _note_permitted(self, group: Group, partitions: Iterable[TopicPartition], asker: Asker) -> None:
        new_ids = {one.topic_id for one in partitions} - group.starts.keys()
        for topic in filter(None, map(self._groups.topics.by_id, sorted(new_ids))):
            if asker.may_read(topic.name):
                self._permitted.setdefault(group.name, set()).add(topic.topic_id)
                self._due[group.name] = True

    def _new_owners(
        self, group: Group, partitions: Collection[TopicPartition], client: KafkaClient
    ) -> dict[TopicPartition, str]:
        """The member ids for the partitions without a position that this client may just have been assigned."""
        rebalance = self._rebalances.get(group.name)
        if rebalance is None:
            return {}
        unknown = [one for one in partitions if one not in rebalance.answered and _lacks_position(group, one)]
        owned = subscribed.owned_by_client(group, client.client_id, client.host, self._groups.topics) if unknown else {}
        return {one: owned[one] for one in unknown if one in owned}

    async def _look(
        self,
        group: Group,
        uncommitted: Sequence[TopicPartition],
        owners: Mapping[TopicPartition, str],
        asker: Asker,
        earliest: dict[TopicPartition, int],
    ) -> None:
        """Store the starts of empty partitions, begin to watch the others, and fill in `earliest`."""
        clock = self._context.clock
        rebalance = self._rebalances.get(group.name) or _Rebalance(clock.now())
        answer_at = clock.now() + OFFSET_FETCH_SECONDS
        deadline = clock.now() + VERDICT_WAIT_SECONDS
        while self._awaits_verdict(group) and clock.now() < deadline:
            await self._context.tasks.sleep(0.05)
        if self._has_new_topics(group):
            await self._note_topics([group.name])
        user, client_id, host = asker.client
        watches = {
            partition: StartQuery(user=user, client_id=client_id, host=host, member=f"{member_id} {group.name}")
            for partition, member_id in owners.items()
            if _lacks_position(group, partition)
        }
        overtaken = {one: StartQuery() for one in uncommitted if one in group.missed and group.start(one) is not None}
        known = {one: rebalance.watching[one] for one in watches if one in rebalance.watching}
        answers = {one: answer for one, answer in known.items() if answer is not None}
        queries = {one: query for one, query in (overtaken | watches).items() if one not in known}
        answers |= await self._ask(queries, max(answer_at - clock.now(), ASK_SECONDS))
        earliest.update((partition, answer.earliest) for partition, answer in answers.items())
        await self._store_empty(group, answers)
        if not asker.is_connected():  # the member cannot begin without the answer, so its retry is the one to watch
            rebalance.watching.update((one, answers.get(one)) for one in watches if rebalance.watching.get(one) is None)
            return
        rebalance.answered.update(owners)
        for partition in watches.keys() & answers.keys():
            watches[partition].term = answers[partition].term
        if watched := {one: watches[one] for one in watches if one in answers and not answers[one].is_empty}:
            self._deciding[group.name] += 1
            deciding = self._decide(group, watched, owners, earliest, asker)
            self._spawn(deciding, partial(self._end_deciding, group.name))

    def _awaits_verdict(self, group: Group) -> bool:
        """Whether a start may be about to count. A request for offsets waits for that, also if it is a retry."""
        return group.name in self._deciding and group.has_committed()

    def _end_deciding(self, name: str) -> None:
        self._deciding[name] -= 1
        if not self._deciding[name]:
            del self._deciding[name]

    async def _decide(
        self,
        group: Group,
        watched: dict[TopicPartition, StartQuery],
        owners: Mapping[TopicPartition, str],
        earliest: Earliest,
        asker: Asker,
    ) -> None:
        """Store where the member has begun, if that is certain."""
        commits_before = len(group.offsets)
        verdicts = {partition: StartAnswer(is_pending=True) for partition in watched}
        for query in watched.values():
            query.wants_verdict = True
        for seconds in VERDICT_PAUSES:
            if pending := {one: watched[one] for one in watched if verdicts[one].is_pending}:
                await self._context.tasks.sleep(seconds)
                verdicts |= await self._ask(pending, VERDICT_SECONDS)
        if not await self._is_alive(group, owners.values(), asker, commits_before):
            return  # it may have died before it began, so that the leaders have seen only another client
        starts: dict[bytes, TopicStarts] = {}
        choosers = []
        for partition, offset in certain_starts(verdicts, earliest).items():
            named = self._groups.topics.by_id(partition.topic_id)
            if named is not None and _lacks_position(group, partition):
                topic = starts.setdefault(partition.topic_id, TopicStarts(topic_id=partition.topic_id))
                topic.chosen[partition.partition] = offset
                chooser = StartChooser(partition=partition.stored(), topic=named.name, member_id=owners[partition])
                choosers.append(chooser)
        await Callback[bool](partial(self._store, group, list(starts.values()), choosers=choosers))

    async def _is_alive(self, group: Group, member_ids: Iterable[str], asker: Asker, commits_before: int) -> bool:
        """librdkafka closes a connection on which a heartbeat has waited for a second, and goes on with a new one."""
        clock = self._context.clock
        since = clock.now()
        members = set(member_ids)
        while not asker.is_connected() and len(group.offsets) == commits_before:
            at = self._groups.coordinator_here(group.name)
            if at is None or not members <= group.members.keys() or clock.now() > since + HEARTBEAT_WAIT_SECONDS:
                return False
            if all(at.has_heard_from(group.name, member_id, since) for member_id in members):
                break
            await self._context.tasks.sleep(0.05)
        return True


def _lacks_position(group: Group, partition: TopicPartition) -> bool:
    return partition not in group.offsets and group.stored_start(partition) is None
