"""The tables of the outbox and inbox. They are a stored format: docs/contributors/outbox.md describes the columns."""

from textwrap import dedent

from quorumlog.aio.sql.dialects.base import Dialect
from quorumlog.aio.sql.dialects.mysql import DUPLICATE_KEY
from quorumlog.aio.sql.drivers import Database, in_dialect
from quorumlog.aio.sql.failures import NO_TABLE, code_of
from quorumlog.errors import InvalidRequest

VERSION = 1
SENT = "quorumlog_sent"
"""Optional: databases of 0.4 lack it."""

_TABLES = {
    "quorumlog_outbox": """
        CREATE TABLE IF NOT EXISTS quorumlog_outbox (
            number {serial}, id {short_text} NOT NULL, topic {short_text} NOT NULL,
            key_hash BIGINT, since_ms BIGINT NOT NULL, due_ms BIGINT, error {text},
            headers {text}, {key} {blob}, value {blob}{outbox_indexes}
        ) {table_options}""",
    "quorumlog_relay": """
        CREATE TABLE IF NOT EXISTS quorumlog_relay (
            one INTEGER PRIMARY KEY CHECK (one = 1), database_id TEXT NOT NULL, owner TEXT NOT NULL,
            expires_ms BIGINT NOT NULL, name TEXT NOT NULL, batch TEXT
        ) {table_options}""",
    "quorumlog_inbox": """
        CREATE TABLE IF NOT EXISTS quorumlog_inbox (
            name {exact_text} NOT NULL, id {exact_text} NOT NULL, seen_ms BIGINT NOT NULL,
            PRIMARY KEY (name, id){inbox_indexes}
        ) {table_options}""",
    SENT: """
        CREATE TABLE IF NOT EXISTS quorumlog_sent (
            sent_ms BIGINT NOT NULL, number BIGINT NOT NULL, id {short_text} NOT NULL, topic {short_text} NOT NULL,
            key_hash BIGINT, headers {text}, {key} {blob}, value {blob}, PRIMARY KEY (sent_ms, number)
        ) {table_options}""",
}
_INDEXES = {
    name: f"CREATE INDEX IF NOT EXISTS {name} ON {columns}"
    for name, columns in {
        "quorumlog_outbox_due": "quorumlog_outbox (due_ms, number) WHERE due_ms IS NOT NULL",
        "quorumlog_outbox_held": "quorumlog_outbox (topic, number) WHERE due_ms IS NULL",
        "quorumlog_outbox_held_keys": "quorumlog_outbox (key_hash, number) WHERE due_ms IS NULL",
        "quorumlog_inbox_seen": "quorumlog_inbox (seen_ms)",
    }.items()
}
# A view, so that it survives a schema-only dump and a test suite that empties all tables.
_VIEW = {"quorumlog_format": f"{{create_view}} quorumlog_format AS SELECT {VERSION} AS version"}


def _objects(dialect: Dialect) -> dict[str, str]:
    return _TABLES | (_INDEXES if dialect.separate_indexes else {}) | _VIEW


def script(dialect: Dialect) -> str:
    """Return the SQL that `create` runs in an empty database."""
    return "\n\n".join(dedent(" " * 8 + in_dialect(one, dialect)) + ";" for one in _objects(dialect).values())


def alembic_include_name(name: str | None, type_: str, parent_names: object) -> bool:
    """Pass this as `include_name` to Alembic's `context.configure`, or autogenerate drops the outbox and inbox."""
    return type_ != "table" or name not in _TABLES


async def create(database: Database) -> None:
    """Create what is missing. If nothing is, no lock is taken."""
    objects = _objects(database.dialect)
    missing = [name for name in objects if not await _exists(database, name)]
    if "quorumlog_format" not in missing:
        await _check_version(database)
    if missing == [SENT] and not (await database.query("SELECT {may_create}"))[0][0]:
        return
    if missing:
        async with database.dialect.creating(database):
            for name in missing:
                if not await _exists(database, name):  # repeating another's work could deadlock with its inserts
                    await database.execute(objects[name])


async def check(database: Database) -> None:
    """Raise InvalidRequest unless the tables exist in the format of this release."""
    if not await _exists(database, "quorumlog_format"):
        raise _no_tables()
    await _check_version(database)


async def insert(database: Database, statement: str, *, is_watched: bool = False, **parameters: object) -> bool:
    """Run an INSERT that selects from `quorumlog_format` by `:version`, which saves a round trip for `check`."""
    execute = database.insert_entry if is_watched else database.execute
    try:
        result = await execute(statement, version=VERSION, **parameters)
    except Exception as error:
        if code_of(error) == DUPLICATE_KEY and "{unless_present}" in statement:
            return False
        if code_of(error) in NO_TABLE or "no such table: quorumlog_" in str(error):
            raise _no_tables() from error
        raise
    if not result.changed:
        await _check_version(database)
    return bool(result.changed)


async def _exists(database: Database, name: str) -> bool:
    return await database.dialect.exists(database, name)


async def _check_version(database: Database) -> None:
    [(version,)] = await database.query("SELECT version FROM quorumlog_format")
    if version != VERSION:
        message = f"the outbox tables have format version {version}, but this release supports only {VERSION}"
        raise InvalidRequest(message, hint="upgrade quorumlog")


def _no_tables() -> InvalidRequest:
    hint = "call quorumlog.sql.create_tables(db) and commit; with quorumlog.django, run manage.py migrate"
    return InvalidRequest("this database has no outbox and inbox tables", hint=hint)
