"""Finds out which archive each node reads. Each looks at its store anew, since a mount or a key can go at any time."""

from dataclasses import dataclass, field
from functools import partial
from typing import Final

from quorumlog.node.broker.core.archive.questions import Questions
from quorumlog.node.broker.core.peers.liveness import Liveness
from quorumlog.node.broker.core.peers.mailbox import Mailbox
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.util.conditions import Conditions
from quorumlog.node.util.tasks import TaskRunner
from quorumlog.proto.internal_pb2 import ArchiveAnswer, ArchiveQuestion
from quorumlog.proto.peer_pb2 import ArchiveReport, Forwarded

ANSWER_SECONDS: Final = 3.0
"""A node that takes longer counts as one that reads no archive. Clients give a call five seconds."""
VALID_SECONDS: Final = 5.0
"""The trims of many partitions share a survey for this long after its beginning."""

_IDENTITY: Final = "identity"


@dataclass(slots=True)
class _Survey:
    number: int
    began_at: float
    reports: dict[int, str] = field(default_factory=dict)
    """The id of the archive that each node has reported."""


class ArchiveSurveys:
    """Makes surveys, and answers those of other nodes."""

    def __init__(
        self,
        node_id: int,
        questions: Questions,
        catalogue: Catalogue,
        liveness: Liveness,
        mailbox: Mailbox,
        tasks: TaskRunner,
        conditions: Conditions,
    ) -> None:
        self.own_id: str | None = None
        """The id in this node's store, empty if there is no archive. None until it is read, and after a failure."""
        self._node_id = node_id
        self._questions = questions
        self._catalogue = catalogue
        self._liveness = liveness
        self._mailbox = mailbox
        self._clock = tasks.clock
        self._conditions = conditions
        self._next_number = 1
        self._surveys: dict[str, _Survey] = {}
        """The recent ones, by the archive that they ask about."""
        self._to_tell: dict[tuple[int, int], None] | None = None
        """While the store is being asked: the nodes that wait for a report, each with the number of its survey."""
        mailbox.receive_forwarded(self._on_query, "archive_query")
        mailbox.receive_forwarded(self._on_report, "archive_report")

    async def nodes_without(self, archive_id: str) -> list[int]:
        """Return the nodes that have not confirmed that they read this archive."""
        now = self._clock.now()
        self._surveys = {name: one for name, one in self._surveys.items() if now < one.began_at + VALID_SECONDS}
        survey = self._surveys.get(archive_id) or self._begin(archive_id)
        await self._conditions.until(partial(self._is_complete, survey), survey.began_at + ANSWER_SECONDS - now)
        return sorted(node_id for node_id in self._catalogue.nodes if survey.reports.get(node_id) != archive_id)

    def _begin(self, archive_id: str) -> _Survey:
        survey = _Survey(self._next_number, self._clock.now())
        self._next_number += 1
        self._surveys[archive_id] = survey
        for node_id in self._live_nodes():
            self._mailbox.forward(node_id, Forwarded(archive_query=survey.number))
        return survey

    def _is_complete(self, survey: _Survey) -> bool:
        return all(node_id in survey.reports for node_id in self._live_nodes())

    def _live_nodes(self) -> list[int]:
        return [one for one in self._catalogue.nodes if one == self._node_id or self._liveness.is_alive(one)]

    def look(self) -> None:
        """Bring `own_id` up to date."""
        if self._to_tell is None:
            self._to_tell = {}
            self._questions.ask(_IDENTITY, ArchiveQuestion(kind=ArchiveQuestion.IDENTITY), self._on_identified)

    def _on_query(self, sender: int, message: Forwarded) -> None:
        if not self._questions.has_reader or self._questions.has_trouble(_IDENTITY):
            self._report(sender, message.archive_query, "")
            return
        self.look()
        assert self._to_tell is not None
        self._to_tell[sender, message.archive_query] = None

    def _on_identified(self, answer: ArchiveAnswer) -> None:
        self.own_id = None if answer.failure else answer.archive_id
        to_tell = self._to_tell or {}
        self._to_tell = None
        for node_id, number in to_tell:
            self._report(node_id, number, answer.archive_id)

    def _report(self, node_id: int, number: int, archive_id: str) -> None:
        self._mailbox.forward(node_id, Forwarded(archive_report=ArchiveReport(survey=number, archive_id=archive_id)))

    def _on_report(self, sender: int, message: Forwarded) -> None:
        for survey in self._surveys.values():
            if survey.number == message.archive_report.survey:
                survey.reports[sender] = message.archive_report.archive_id
