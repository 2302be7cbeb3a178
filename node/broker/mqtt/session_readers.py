"""Makes persistent sessions readers of the topic `mqtt`, and ends absent ones when a newcomer needs their place.

Throw-away sessions (`mqtt/expiry.py`) make room first, and then those of MQTT 3.1.1 that are owed nothing.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from typing import override

from quorumlog.common.mqtt_readers import UNEXAMINED, reader_name
from quorumlog.node.broker.mqtt.keeper import SESSIONS_PER_STEP
from quorumlog.node.broker.mqtt.session_review import Absent, SessionReview, Survey
from quorumlog.node.broker.readers.reader import LocalReaders, Reader
from quorumlog.node.broker.readers.releases import ReleaseReports
from quorumlog.node.groups.throw_away import Standing
from quorumlog.node.mqtt.usage import client_id_of, user_of
from quorumlog.node.replica.replica import Replica
from quorumlog.node.util.tasks import Refused
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mqtt_pb2 as mq


class SessionReaders(LocalReaders):
    """Answers from the last survey of the sessions. `review` returns that of the running keeper, if there is one."""

    def __init__(self, review: Callable[[], SessionReview | None], releases: ReleaseReports) -> None:
        self._review = review
        self._releases = releases

    def _survey_of(self, replica: Replica) -> Survey:
        review = self._review()
        return review.survey if review is not None and review.keeper.leader.replica is replica else Survey()

    @override
    def readers(self, replica: Replica) -> Iterator[Reader]:
        """See `LocalReaders`."""
        assert replica.partition is not None
        state = replica.partition.mqtt
        if state is None or not state.by_key:
            return
        survey = self._survey_of(replica)
        for one in survey.behind:
            reader = Reader(pb.READER_MQTT_SESSION, name_of(one.key), one.offset, one.standing)
            yield reader._replace(is_connected=one.is_online, unread_max=one.unread_max)
        may_be_owed_more = bool(state.index) or not state.by_key.is_decoded or bool(state.range_count)
        if may_be_owed_more and survey.matched < replica.high_watermark:
            yield Reader(pb.READER_MQTT_SESSION, UNEXAMINED, survey.matched, is_connected=True, is_unexamined=True)

    @override
    def standing_of_queue(self, replica: Replica, queue: pb.Queue) -> Standing:
        """See `LocalReaders`."""
        return Standing.THROW_AWAY if queue.name in self._survey_of(replica).throw_away_queues else Standing.FIRM

    def make_room(self, step: mq.Step) -> bool:
        """Begin to end absent sessions, if a hub's step needs their place. True if it has."""
        review = self._review()
        if review is None or not review.survey.absent:
            return False
        state = review.keeper.state
        for user, count in state.missing_room(step).items():
            if self._begin_release(review, _spare_sessions(review, user, min(count, SESSIONS_PER_STEP))):
                return True
        return any(self._begin_release(review, _spare_share(review, user)) for user in state.missing_shares(step))

    def _begin_release(self, review: SessionReview, chosen: list[Absent]) -> bool:
        if chosen:
            review.keeper.context.tasks.spawn(self._release(review, chosen))
        return bool(chosen)

    async def _release(self, review: SessionReview, chosen: list[Absent]) -> None:
        """End those of these sessions whose clients have not returned, and report what each has lost."""
        keeper = review.keeper
        lost = _count_lost(review, chosen)
        sessions = [keeper.state.by_key[one.key] for one in chosen]
        with suppress(Refused):  # the next review finds them again
            await keeper.end_sessions([mq.Ending(key=one.key, left_ms=one.left_ms) for one in chosen])
            for session in sessions:
                if not session.expiry_seconds:  # the mark of an ended one
                    self._releases.report(pb.READER_MQTT_SESSION, name_of(session.key), lost[session.key])


def _spare_sessions(review: SessionReview, user: bytes, count: int) -> list[Absent]:
    """Up to `count` sessions that make room for this user's."""
    usage = review.keeper.state.usage

    def makes_room(one: Absent) -> bool:
        # Otherwise one faulty program would end the lasting sessions of all other users.
        is_protected = one.is_lasting and usage.count_of(user_of(one.key)) < usage.count_of(user)
        return not is_protected and _may_end(review, one)

    candidates = review.survey.unvisited.setdefault(user, iter(review.survey.absent_in_order))
    return list(islice(filter(makes_room, candidates), count))


def _spare_share(review: SessionReview, user: bytes) -> list[Absent]:
    """The sessions of a shared subscription that makes room for this user's, or as many of them as one step ends."""
    state = review.keeper.state
    begun = Counter(share.user for share in state.shares.values())
    for name, surveyed in review.survey.absent_shares.items():
        if (share := state.shares.get(name)) is None:
            continue
        members = [one for one in surveyed if one.key in state.by_key]
        is_protected = any(one.is_lasting for one in members) and begun[share.user] < begun[user]
        if not is_protected and len(members) == share.sessions and all(_may_end(review, one) for one in members):
            return members[:SESSIONS_PER_STEP]
    return []


def _may_end(review: SessionReview, absent: Absent) -> bool:
    """Whether a session is still away, and if it is a lasting one, surely owed nothing."""
    keeper = review.keeper
    session = keeper.state.by_key.get(absent.key)
    if session is None or session.left_ms != absent.left_ms or not session.expiry_seconds:
        return False
    if not absent.is_lasting:
        return True
    return keeper.matcher.position >= review.survey.end_offset and not review.count_owed(session)


def _count_lost(review: SessionReview, ending: list[Absent]) -> dict[bytes, int]:
    """By key, the messages that go with each session. Those of a shared subscription go with its last."""
    keeper = review.keeper
    lost = {}
    leaving = Counter[bytes]()
    for one in ending:
        session = keeper.state.by_key[one.key]
        lost[one.key] = keeper.matcher.count_owed(session)
        for name in review.shares_of(session):
            leaving[name] += 1
            if leaving[name] == keeper.state.shares[name].sessions:
                lost[one.key] += review.count_shared(name)
    return lost


def name_of(key: bytes) -> str:
    """A session's name as a reader."""
    return reader_name(user_of(key).decode(), client_id_of(key).decode())
