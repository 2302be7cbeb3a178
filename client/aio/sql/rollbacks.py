"""Tells a transaction that is repeated, as after a deadlock, from a second message with the same forwarded id."""

from quorumlog.aio.sql.attempts import runner
from quorumlog.aio.sql.drivers import Database
from quorumlog.aio.sql.failures import DENIED, NO_TABLE, code_of
from quorumlog.aio.sql.schema import SENT
from quorumlog.util.clock import monotonic

# A committed row is in one of two tables, unless the relay keeps no sent rows.
_MAY_BE_COMMITTED = """
    SELECT 1 FROM quorumlog_format
    WHERE EXISTS (SELECT 1 FROM quorumlog_outbox WHERE id = :id)
        OR EXISTS (SELECT 1 FROM quorumlog_sent WHERE sent_ms >= {now} - :age AND id = :id)
        OR (EXISTS (SELECT 1 FROM quorumlog_relay) AND NOT EXISTS (SELECT 1 FROM quorumlog_sent))"""
_CLOCK_STEP_SECONDS = 60.0
_SAVEPOINT = "quorumlog_probe"


class Insertion:
    """The row of a forwarded message. It serves as that message's `Forward.is_undone`."""

    def __init__(self, message_id: str) -> None:
        self._id = message_id
        self._runner = runner()
        self._inserted_at = monotonic()
        self._is_rolled_back = False

    def __call__(self) -> bool:
        return self._is_rolled_back

    async def check(self, database: Database) -> None:
        """Look for the row. Wherever the database cannot tell, it does not count as rolled back."""
        if runner() != self._runner:  # the other's transaction may still be open, which hides its row
            return
        has_savepoint = database.vendor == "postgresql" and not await database.autocommits()
        if has_savepoint:  # there, a failed statement would abort the caller's transaction
            await database.savepoint(_SAVEPOINT)
        age_ms = round((monotonic() - self._inserted_at + _CLOCK_STEP_SECONDS) * 1000)
        try:
            self._is_rolled_back = not await database.query(_MAY_BE_COMMITTED, id=self._id, age=age_ms)
        except Exception as error:
            if code_of(error) not in (*DENIED, *NO_TABLE) and f"no such table: {SENT}" not in str(error):
                raise
            if has_savepoint:
                await database.savepoint(_SAVEPOINT, "ROLLBACK TO")
        if has_savepoint:
            await database.savepoint(_SAVEPOINT, "RELEASE")
