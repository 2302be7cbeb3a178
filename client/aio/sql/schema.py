"""The tables of the outbox and inbox. They are a stored format: docs/design/outbox.md describes the columns."""

from contextlib import nullcontext

from quorumlog.aio.sql.drivers import Database
from quorumlog.errors import InvalidRequest

VERSION = 1
_UNDEFINED_TABLE = "42P01"
_CREATION_LOCK = int.from_bytes(b"quorumlg")

_OBJECTS = {
    "quorumlog_outbox": """
        CREATE TABLE IF NOT EXISTS quorumlog_outbox (
            number {serial}, id TEXT NOT NULL, topic TEXT NOT NULL, key_hash BIGINT, since_ms BIGINT NOT NULL,
            due_ms BIGINT, error TEXT, headers TEXT, key {blob}, value {blob})""",
    "quorumlog_outbox_due": """
        CREATE INDEX IF NOT EXISTS quorumlog_outbox_due
        ON quorumlog_outbox (due_ms, number) WHERE due_ms IS NOT NULL""",
    "quorumlog_outbox_held": """
        CREATE INDEX IF NOT EXISTS quorumlog_outbox_held ON quorumlog_outbox (topic, number) WHERE due_ms IS NULL""",
    "quorumlog_outbox_held_keys": """
        CREATE INDEX IF NOT EXISTS quorumlog_outbox_held_keys
        ON quorumlog_outbox (key_hash, number) WHERE due_ms IS NULL""",
    "quorumlog_relay": """
        CREATE TABLE IF NOT EXISTS quorumlog_relay (
            one INTEGER PRIMARY KEY CHECK (one = 1), database_id TEXT NOT NULL, owner TEXT NOT NULL,
            expires_ms BIGINT NOT NULL, name TEXT NOT NULL, batch TEXT)""",
    "quorumlog_inbox": """
        CREATE TABLE IF NOT EXISTS quorumlog_inbox (
            name TEXT NOT NULL, id TEXT NOT NULL, seen_ms BIGINT NOT NULL, PRIMARY KEY (name, id))""",
    "quorumlog_inbox_seen": "CREATE INDEX IF NOT EXISTS quorumlog_inbox_seen ON quorumlog_inbox (seen_ms)",
    # A view, so that it survives a schema-only dump and a test suite that empties all tables.
    "quorumlog_format": f"{{create_view}} quorumlog_format AS SELECT {VERSION} AS version",
}


async def create(database: Database) -> None:
    """Create what is missing. If nothing is, no lock is taken."""
    missing = [name for name in _OBJECTS if not await _exists(database, name)]
    if "quorumlog_format" not in missing:
        await _check_version(database)
    if missing:
        async with database.transaction() if await database.autocommits() else nullcontext():
            if database.dialect == "postgresql":  # where concurrent IF NOT EXISTS statements collide
                await database.execute("SELECT pg_advisory_xact_lock(:lock)", lock=_CREATION_LOCK)
            for name in missing:
                if not await _exists(database, name):  # repeating another's work could deadlock with its inserts
                    await database.execute(_OBJECTS[name])


async def check(database: Database) -> None:
    """Raise InvalidRequest unless the tables exist in the format of this release."""
    if not await _exists(database, "quorumlog_format"):
        raise _no_tables()
    await _check_version(database)


async def insert(database: Database, statement: str, **parameters: object) -> bool:
    """Run an INSERT that selects from `quorumlog_format` by `:version`, which saves a round trip for `check`."""
    try:
        result = await database.execute(statement, version=VERSION, **parameters)
    except Exception as error:
        codes = [getattr(one, name, None) for one in (error, error.__cause__) for name in ("sqlstate", "pgcode")]
        if _UNDEFINED_TABLE in codes or "no such table: quorumlog_" in str(error):
            raise _no_tables() from error
        raise
    if not result.changed:
        await _check_version(database)
    return bool(result.changed)


async def _exists(database: Database, name: str) -> bool:
    return bool(await database.query("SELECT 1 FROM {named}", name=name))


async def _check_version(database: Database) -> None:
    [(version,)] = await database.query("SELECT version FROM quorumlog_format")
    if version != VERSION:
        message = f"the outbox tables have format version {version}, but this release supports only {VERSION}"
        raise InvalidRequest(message, hint="upgrade quorumlog")


def _no_tables() -> InvalidRequest:
    hint = "call quorumlog.sql.create_tables(db) and commit; with quorumlog.django, run manage.py migrate"
    return InvalidRequest("this database has no outbox and inbox tables", hint=hint)
