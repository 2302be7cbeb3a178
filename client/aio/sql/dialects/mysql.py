"""MySQL 8 and MariaDB 10.6, or later, with InnoDB."""

import re
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import override

from quorumlog.aio.sql.dialects.base import IDLE_SECONDS, LOCK_SECONDS, Connection, Dialect
from quorumlog.aio.sql.failures import DENIED, NO_TABLE, code_of
from quorumlog.errors import InvalidRequest

DUPLICATE_KEY = 1062
_NO_SAVEPOINT = 1305
_IN_TRANSACTION = 1568

_LIMITS = {"wait_timeout": IDLE_SECONDS, "lock_wait_timeout": LOCK_SECONDS, "innodb_lock_wait_timeout": LOCK_SECONDS}
_SET_LIMITS = "SET " + ", ".join(f"@quorumlog_{name} = @@{name}, {name} = {value}" for name, value in _LIMITS.items())
_RESTORE_LIMITS = "SET " + ", ".join(f"{name} = @quorumlog_{name}" for name in _LIMITS)


class MySql(Dialect):
    """A failed statement leaves its transaction intact here, so errors can answer questions."""

    separate_indexes = False
    fragments = Dialect.fragments | {
        "begin": "START TRANSACTION",
        "key": "`key`",
        "blob": "LONGBLOB",
        "bytes": "FROM_BASE64",
        "text": "LONGTEXT",
        "short_text": "VARCHAR(255)",
        "exact_text": "VARBINARY(1500)",  # even utf8mb4_bin ignores trailing spaces
        "serial": "BIGINT AUTO_INCREMENT PRIMARY KEY",
        "outbox_indexes": """,
            INDEX due (due_ms, number), INDEX held (due_ms, topic, number),
            INDEX held_keys (due_ms, key_hash, number)""",
        "inbox_indexes": ", INDEX seen (seen_ms)",
        "table_options": "ENGINE InnoDB ROW_FORMAT DYNAMIC CHARACTER SET utf8mb4 COLLATE utf8mb4_bin",
        "create_view": "CREATE OR REPLACE SQL SECURITY INVOKER VIEW",
        "now": "(TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(3)) DIV 1000)",
        "unless_present": "",  # `schema.insert` catches the duplicate; INSERT IGNORE would hide other errors too
        # A write that scans waits for every uncommitted row on its way. This join looks up each row by its number.
        "numbered": "JSON_TABLE(:numbers, '$[*]' COLUMNS (n BIGINT PATH '$')) wanted "
        "STRAIGHT_JOIN quorumlog_outbox FORCE INDEX (PRIMARY)",
        "in_numbers": "= wanted.n",
        "delete": "DELETE quorumlog_outbox",
        # Host names repeat, as in Kubernetes. A UUID ends with a number drawn at the server's start, and its MAC.
        "location": "concat(database(), ' on ', @@hostname, ' port ', @@port, ', server ', right(uuid(), 17))",
        "by_due": "FORCE INDEX (due)",
        "by_topic": "FORCE INDEX (held)",
        "by_key": "FORCE INDEX (held_keys)",
    }

    @override
    def binary(self, data: bytes | None) -> object:
        # mysqlclient sends bytes as if they were text, and aiomysql 0.3 cannot send any with PyMySQL 1.2.
        return None if data is None else b64encode(data).decode()

    @override
    async def exists(self, database: Connection, name: str) -> bool:
        # information_schema would hide the tables on which the user has no privilege.
        return await _error_of(database, f"SHOW CREATE TABLE {name}", *NO_TABLE, *DENIED) not in NO_TABLE

    @asynccontextmanager
    @override
    async def creating(self, database: Connection) -> AsyncIterator[None]:
        [(version,)] = await database.query("SELECT version()")
        if [int(part) for part in re.findall(r"\d+", version)[:2]] < ([10, 6] if "MariaDB" in version else [8, 0]):
            raise InvalidRequest(f"the database's version {version} is too old", hint="use MySQL 8 or MariaDB 10.6")
        if await _error_of(database, "SET TRANSACTION READ WRITE", _IN_TRANSACTION):
            message = "on MySQL and MariaDB, creating the outbox tables would commit the open transaction"
            raise InvalidRequest(message, hint="commit or roll back before create_tables")
        yield  # each statement is atomic and can be repeated, so no lock is needed

    @asynccontextmanager
    @override
    async def relay_transaction(self, database: Connection, *, writes: bool) -> AsyncIterator[None]:
        try:
            await database.query(_SET_LIMITS)
            # Stricter levels lock gaps, and at SERIALIZABLE even a read waits for the application.
            await database.query("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
            await database.query("{begin}" if writes else "{begin} READ ONLY")
            yield
            await database.query("COMMIT")
        except BaseException:
            with suppress(Exception):  # the connection may be broken
                await database.query("ROLLBACK")
                await database.query(_RESTORE_LIMITS)
            raise
        await database.query(_RESTORE_LIMITS)


async def autocommits(database: Connection) -> bool:
    """Ask the server, because not every driver knows whether a transaction is open."""
    if not (await database.query("SELECT @@autocommit"))[0][0]:
        return False
    await database.query("SAVEPOINT quorumlog_probe")
    return bool(await _error_of(database, "RELEASE SAVEPOINT quorumlog_probe", _NO_SAVEPOINT))


async def _error_of(database: Connection, statement: str, *expected: str | int) -> str | int | None:
    try:
        await database.query(statement)
    except Exception as error:
        if (code := code_of(error)) not in expected:
            raise
        return code
    return None
