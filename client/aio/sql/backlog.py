"""What waits in an outbox, for `quorumlog outbox status` and the metrics."""

from dataclasses import dataclass, field

from quorumlog.aio.sql import schema
from quorumlog.aio.sql.drivers import Database

# In a subquery, the time is computed once and not for each row.
_COUNTS = """
    SELECT count(CASE WHEN due_ms <= (SELECT {now}) THEN 1 END), count(CASE WHEN due_ms > (SELECT {now}) THEN 1 END),
        count(error), count(CASE WHEN due_ms IS NULL AND error IS NULL THEN 1 END), {now} - min(since_ms)
    FROM quorumlog_outbox"""
_ERRORS = """
    SELECT id, topic, {key}, error, number FROM quorumlog_outbox JOIN (
        SELECT number, row_number() OVER (PARTITION BY topic ORDER BY number) AS place
        FROM quorumlog_outbox WHERE due_ms IS NULL AND error IS NOT NULL ORDER BY place, number LIMIT 20
    ) oldest USING (number) ORDER BY number"""


@dataclass(frozen=True, slots=True)
class RefusedRow:
    """A row that the cluster has refused. `id` is the one that `Outbox.send` returned; `number` is its primary key."""

    id: str
    topic: str
    key: bytes | None
    error: str
    number: int = field(default=0, compare=False)


@dataclass(frozen=True, slots=True)
class OutboxStatus:
    """The rows of an outbox, by state.

    Attributes:
        ready: rows that wait for a relay.
        delayed: rows whose `at` is in the future.
        refused: rows that the cluster has refused.
        held_back: rows behind a refused one with the same topic and key.
        oldest_age: how long the oldest row has been due, in seconds.
        relay: the name of the active relay, if there is one.
        errors: up to 20 refused rows, the oldest of each topic.
    """

    ready: int
    delayed: int
    refused: int
    held_back: int
    oldest_age: float
    relay: str | None
    errors: tuple[RefusedRow, ...]


async def read_status(database: Database) -> OutboxStatus:
    """Count the rows. This reads the whole table."""
    await schema.check(database)
    [(ready, delayed, refused, held_back, age_ms)] = await database.query(_COUNTS)
    relays = await database.query("SELECT name FROM quorumlog_relay WHERE expires_ms > {now}")
    errors = tuple(
        RefusedRow(message_id, topic, None if key is None else bytes(key), error, number)
        for message_id, topic, key, error, number in await database.query(_ERRORS)
    )
    age = max(0, age_ms or 0) / 1000
    return OutboxStatus(ready, delayed, refused, held_back, age, relays[0][0] if relays else None, errors)
