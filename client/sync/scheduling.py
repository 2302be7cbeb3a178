"""Blocking schedules, half messages and checkers."""

from types import TracebackType
from typing import Self

from quorumlog.aio import timers
from quorumlog.aio.schedules import Schedules as AsyncSchedules
from quorumlog.sync.blocking import AdminApi, blocking
from quorumlog.sync.portal import Portal
from quorumlog.sync.session import Session, portal_of
from quorumlog.util.durations import Timeout


class Schedules(AdminApi):
    """Records that the cluster sends by itself, by a cron rule; `client.schedules`."""

    _attribute = "schedules"

    put = blocking(AsyncSchedules.put)
    delete = blocking(AsyncSchedules.delete)
    pause = blocking(AsyncSchedules.pause)
    resume = blocking(AsyncSchedules.resume)
    run = blocking(AsyncSchedules.run)
    list = blocking(AsyncSchedules.list)


class HalfMessage:
    """A stored message that nobody sees until it is committed; see `quorumlog.aio.HalfMessage`."""

    def __init__(self, session: Session | Portal, half: timers.HalfMessage) -> None:
        self.id = half.id
        self._session = session  # keeps the connection open
        self._portal = portal_of(session)
        self._wrapped = half

    commit = blocking(timers.HalfMessage.commit)
    rollback = blocking(timers.HalfMessage.rollback)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None and not self._wrapped._decided:
            self.commit()


class Checker:
    """Answers check-backs in the background until it or its client is closed; made by `Client.checker`."""

    def __init__(self, session: Session, name: str, check: timers.Check) -> None:
        async def start() -> timers.Checker:
            return session.client.checker(name, check)

        self._session = session  # keeps the connection open
        self._portal = session.portal
        self._checker = self._portal.call(start())

    def close(self, *, timeout: Timeout = None) -> None:
        """Stop. A message that is being checked will be checked again."""
        if not self._checker.closed:
            self._portal.call(self._checker.close(timeout=timeout), timeout)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
