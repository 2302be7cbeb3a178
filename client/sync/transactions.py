"""Transactions for the blocking client."""

from collections.abc import Callable
from types import TracebackType
from typing import Self

from quorumlog.aio.transaction import Transaction as AsyncTransaction
from quorumlog.aio.transactions import Transactions as AsyncTransactions
from quorumlog.sync.blocking import AdminApi, blocking
from quorumlog.sync.portal import Portal
from quorumlog.sync.session import Session, portal_of


class Transaction:
    """Records and consumed offsets that take effect together; see `quorumlog.aio.Transaction`."""

    def __init__(self, session: Session | Portal, create: Callable[[], AsyncTransaction]) -> None:
        async def in_loop() -> AsyncTransaction:
            return create()

        self._session = session  # keeps the connection open
        self._create = create  # keeps the producer open
        self._portal = portal_of(session)
        self._wrapped = self._portal.call(in_loop())

    begin = blocking(AsyncTransaction.begin)
    abort = blocking(AsyncTransaction.abort)

    def commit(self) -> None:
        """Commit; see `quorumlog.aio.Transaction.commit`."""
        self._check_inbox()
        self._portal.call(self._wrapped.commit())

    def _check_inbox(self) -> None:
        """Only this thread may use the program's connection."""
        if (inbox := self._wrapped._inbox_for_commit()) is not None:
            try:
                inbox.check()
            except BaseException as error:
                self._portal.call(self._wrapped._end_block(error))
                raise

    def __enter__(self) -> Self:
        self.begin()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self._check_inbox()
        self._portal.call(self._wrapped.__aexit__(kind, error, trace))


class Transactions(AdminApi):
    """Lists and aborts transactions; see `quorumlog.aio.Transactions`."""

    _attribute = "transactions"

    list = blocking(AsyncTransactions.list)
    abort = blocking(AsyncTransactions.abort)
