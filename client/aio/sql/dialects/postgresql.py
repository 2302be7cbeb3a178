"""PostgreSQL."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import override

from quorumlog.aio.sql.dialects.base import IDLE_SECONDS, LOCK_SECONDS, Connection, Dialect

_CREATION_LOCK = int.from_bytes(b"quorumlg")
# The table's size changes faster than its statistics, so the planner must be told to use the indexes. A commit that a
# crash takes back would send its batch twice.
_SETTINGS = f"""
    SELECT set_config('enable_seqscan', 'off', true), set_config('enable_sort', 'off', true),
        set_config('enable_bitmapscan', 'off', true), set_config('jit', 'off', true),
        set_config('plan_cache_mode', 'force_custom_plan', true), set_config('lock_timeout', '{LOCK_SECONDS}s', true),
        set_config('idle_in_transaction_session_timeout', '{IDLE_SECONDS}s', true),
        set_config('synchronous_commit', replace(current_setting('synchronous_commit'), 'off', 'on'), true)"""


class PostgreSql(Dialect):
    """No lock or setting outlasts its transaction, so that a transaction pooler works."""

    fragments = Dialect.fragments | {
        "begin": "BEGIN",
        "blob": "BYTEA",
        "serial": "BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY",
        "create_view": "CREATE OR REPLACE VIEW",
        "may_create": "has_schema_privilege(current_schema(), 'CREATE') "
        "AND current_setting('transaction_read_only') = 'off'",
        "named": "pg_class WHERE relname = :name AND pg_table_is_visible(oid)",
        "now": "CAST(floor(extract(epoch FROM statement_timestamp()) * 1000) AS BIGINT)",
        "in_numbers": "= ANY(CAST(translate(:numbers, '[]', '{}') AS BIGINT[]))",
        # With `=`, the planner reads the whole table by number when most held rows have one key.
        "same_key": "BETWEEN candidate.key_hash AND candidate.key_hash",
        # A server that is made from a snapshot keeps the system identifier, so the start time tells more apart.
        "location": "current_database() || ' on the server started at ' "
        "|| CAST(to_json(pg_postmaster_start_time() AT TIME ZONE 'UTC') AS TEXT)",
        "own_numbers": "OVERRIDING SYSTEM VALUE",
    }

    @asynccontextmanager
    @override
    async def creating(self, database: Connection) -> AsyncIterator[None]:
        async with super().creating(database):
            # Concurrent IF NOT EXISTS statements collide.
            await database.query("SELECT pg_advisory_xact_lock(:lock)", lock=_CREATION_LOCK)
            yield

    @asynccontextmanager
    @override
    async def relay_transaction(self, database: Connection, *, writes: bool) -> AsyncIterator[None]:
        async with database.transaction():
            # At SERIALIZABLE, the relay's reads could make the application's commits fail.
            await database.query("SET TRANSACTION ISOLATION LEVEL READ COMMITTED" + ("" if writes else ", READ ONLY"))
            await database.query(_SETTINGS)
            yield
