"""Joins the questions of a node's leaders about waiting keys, so that each partition gets one query for all of them.

Otherwise the queries would grow with the square of the partition count.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.queues.key_census import KeyCensus
from quorumlog.node.containment import RequestOwner
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.util.tasks import Callback, Refused
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import WaitingKeysAnswer, WaitingKeysQuery

QUERY_KEYS: Final = 10_000
"""Nothing more joins a query that has so many keys."""

_Result = list[WaitingKeysAnswer] | pb.Error
_Layout = tuple[bytes, int]
"""A topic's id and its partition count."""


class _Question(NamedTuple):
    partition: int
    keys: set[int]
    done: Callable[[_Result], None]


class KeyRounds:
    """Each topic has one round of queries under way. A question that comes meanwhile waits for the next."""

    def __init__(self, context: BrokerContext, census: KeyCensus) -> None:
        self._context = context
        self._census = census
        self._unanswered: dict[_Layout, deque[_Question]] = {}

    async def ask(self, topic: Topic, partition: int, keys: set[int]) -> list[WaitingKeysAnswer]:
        """Ask all partitions about the hashed keys of one. The answers may name other keys too. Raises Refused."""
        result = await Callback[_Result](partial(self._add, topic, partition, keys))
        if isinstance(result, pb.Error):
            raise Refused(result)
        return result

    def _add(self, topic: Topic, partition: int, keys: set[int], done: Callable[[_Result], None]) -> None:
        layout = topic.topic_id, len(topic.partitions)
        if layout not in self._unanswered:
            self._unanswered[layout] = deque()
            tasks = self._context.tasks
            owner = RequestOwner("asking which keys wait", partial(self._abort, layout))
            tasks.later(0, lambda: tasks.spawn(self._run(topic, layout)), owner)
        self._unanswered[layout].append(_Question(partition, keys, self._context.containment.bind(done)))

    def _abort(self, layout: _Layout) -> None:
        for question in self._unanswered.pop(layout, ()):
            question.done(make_error(pb.NOT_YET_AVAILABLE, "internal error"))

    async def _run(self, topic: Topic, layout: _Layout) -> None:
        questions = self._unanswered[layout]
        while questions:
            count = 0
            key_count = 0
            while count < len(questions) and key_count < QUERY_KEYS:
                key_count += len(questions[count].keys)
                count += 1
            queries = [WaitingKeysQuery() for _ in topic.partitions]
            for question in islice(questions, count):
                keys = WaitingKeysQuery(keys=question.keys)
                for number, query in enumerate(queries):
                    if number != question.partition:
                        query.MergeFrom(keys)
            try:
                result: _Result = await self._census.ask(topic, queries)
            except Refused as refused:
                result = refused.error
            for _ in range(count):
                questions.popleft().done(result)
        del self._unanswered[layout]
