"""Asks the archive, and remembers which questions fail or hang."""

import logging
from collections.abc import Callable, Hashable
from typing import Final, NamedTuple, Protocol

from quorumlog.node.broker.core.supervisor import Supervisor
from quorumlog.node.util.tasks import TaskRunner
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import ArchiveAnswer, ArchiveQuestion

log = logging.getLogger(__name__)

RETRY_SECONDS: Final = 1.0
"""The pause before a question that has failed is asked again."""
STALLED_SECONDS: Final = 10.0
"""A question that takes longer is reported."""
REMEMBERED_SECONDS: Final = 30.0
"""For how long a failure is reported if nobody asks again."""


class ArchiveReader(Protocol):
    """Answers outside the event loop: in a child process in the server, in virtual time in the simulator."""

    def submit(self, question: ArchiveQuestion, done: Callable[[ArchiveAnswer], None]) -> None:
        """Call `done` later, once, on the event loop. A question that hangs must fail in the end."""


class Source(NamedTuple):
    """One partition's part of an archive."""

    archive_id: str
    topic: str
    topic_id: bytes
    created_at_ms: int
    partition: int
    recovery_epoch: int
    """A recovery can give archived offsets to other records, so nothing that was read before it may be used."""
    has_append_times: bool
    """Whether the topic's timestamps are of the type LogAppendTime."""
    deleted_below: int
    """As `Replica.deleted_below`. A deletion makes it another source, so nothing that was read before is used."""

    def question(self, kind: ArchiveQuestion.Kind.ValueType, below: int) -> ArchiveQuestion:
        """`below` is the start of the partition's log."""
        return ArchiveQuestion(
            kind=kind,
            archive_id=self.archive_id,
            topic=self.topic,
            topic_id=self.topic_id,
            created_at_ms=self.created_at_ms,
            partition=self.partition,
            below=below,
            has_append_times=self.has_append_times,
            deleted_below=self.deleted_below,
        )

    def unavailable(self) -> pb.Error:
        """The error for a reader. It need not be allowed to know the store's place, so only `doctor` has the cause."""
        error = make_error(
            pb.NOT_YET_AVAILABLE,
            f"older records of topic {self.topic!r} partition {self.partition} are archived, and cannot be read now",
            hint="quorumlog doctor says why",
            retry_after_ms=round(RETRY_SECONDS * 1000),
        )
        error.awaits_archive = True
        return error


class Trouble(NamedTuple):
    """A question that has failed, or hangs."""

    topic: str
    """Empty if the question was about the whole archive."""
    cause: str
    fix: str
    since: float


class _Asked(NamedTuple):
    topic: str
    at: float


class Questions:
    """A question's `key` tells it from all others, and stays the same when it is repeated."""

    def __init__(self, reader: ArchiveReader | None, tasks: TaskRunner, supervisor: Supervisor) -> None:
        self.has_reader = reader is not None
        self._reader = reader
        self._tasks = tasks
        self._clock = tasks.clock
        self._part = supervisor.part("reading the archive")
        self._under_way: dict[Hashable, _Asked] = {}
        """Oldest first."""
        self._failures: dict[Hashable, Trouble] = {}

    def ask(self, key: Hashable, question: ArchiveQuestion, done: Callable[[ArchiveAnswer], None]) -> None:
        """Call `done` later. It belongs to no request, so a download outlives the fetch that has begun it."""
        assert key not in self._under_way, "callers share one answer"

        def finish(answer: ArchiveAnswer) -> None:
            del self._under_way[key]
            if answer.failure:
                if not self._failures:
                    log.warning("cannot read the archive: %s; %s", answer.failure, answer.fix)
                self._failures[key] = Trouble(question.topic, answer.failure, answer.fix, self._clock.now())
            else:
                self._failures.pop(key, None)
            done(answer)

        self._under_way[key] = _Asked(question.topic, self._clock.now())
        if self._reader is None:
            refusal = ArchiveAnswer(failure="it has no setting `archive`", fix="set it, and restart the node")
            self._tasks.later(0, lambda: finish(refusal), self._part)
        else:
            self._reader.submit(question, lambda answer: self._part.run(finish, answer))

    def has_just_failed(self, key: Hashable) -> bool:
        """Whether it is too early to ask again."""
        return key in self._failures and self._clock.now() < self._failures[key].since + RETRY_SECONDS

    def has_trouble(self, key: Hashable) -> bool:
        """Whether the question hangs, or has just failed."""
        asked = self._under_way.get(key)
        return self.has_just_failed(key) if asked is None else self._is_stalled(asked)

    @property
    def is_stalled(self) -> bool:
        """Whether any question hangs."""
        oldest = next(iter(self._under_way.values()), None)
        return oldest is not None and self._is_stalled(oldest)

    def _is_stalled(self, asked: _Asked) -> bool:
        return self._clock.now() >= asked.at + STALLED_SECONDS

    def troubles(self) -> list[Trouble]:
        """Failures come first, since they say more."""
        cause = f"the store has not answered for over {STALLED_SECONDS:g} s"
        fix = "check the store, and the network or mount that leads to it"
        stalled = filter(self._is_stalled, self._under_way.values())
        return [*self._failures.values(), *(Trouble(one.topic, cause, fix, one.at) for one in stalled)]

    def forget_old_failures(self) -> None:
        """Call it now and then."""
        oldest = self._clock.now() - REMEMBERED_SECONDS
        self._failures = {key: one for key, one in self._failures.items() if one.since > oldest}
