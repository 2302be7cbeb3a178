"""How a worker uses its database, so that a failover is an outage that passes."""

import os
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from django.db import Error, InterfaceError, OperationalError, connections, transaction
from quorumlog.aio.sql.deadlines import descriptor_of
from quorumlog.aio.sql.dialects.base import LOCK_SECONDS
from quorumlog.aio.sql.failures import is_outage

ANSWER_SECONDS = 15.0
# These also end a task's own wait for a host that is gone.
_TIMEOUTS = {
    "postgresql": {"connect_timeout": 10, "keepalives_idle": 10, "keepalives_interval": 5, "tcp_user_timeout": 30_000},
    "mysql": {"connect_timeout": 10},
}


class Outage(Exception):
    """The database is down, read-only, locked or silent."""


@contextmanager
def reaching(alias: str) -> Iterator[Any]:
    """Yield this thread's connection for the worker's own statements. Raises Outage; the next block reconnects."""
    connection, done = connections[alias], threading.Event()
    if timeouts := _TIMEOUTS.get(connection.vendor):
        connection.settings_dict["OPTIONS"] = timeouts | connection.settings_dict["OPTIONS"]
        threading.Thread(target=_end_silence, args=(connection, done), name="quorumlog-deadline", daemon=True).start()
    try:
        yield connection
    except Error as error:
        if not (isinstance(error, OperationalError | InterfaceError) or is_outage(error)):
            raise
        discard_connections()
        raise Outage(" ".join(str(error).split())) from error
    finally:
        done.set()
        if connection.settings_dict["OPTIONS"].get("pool") and not connection.in_atomic_block:
            connection.close()  # the pool may be smaller than the number of running tasks


@contextmanager
def writing(alias: str) -> Iterator[Any]:
    """Like `reaching`, in a transaction."""
    with reaching(alias) as connection, transaction.atomic(using=alias):
        if connection.vendor == "postgresql":  # whose wait for a lock would outlast the connection
            with connection.cursor() as cursor:
                cursor.execute(f"SET LOCAL lock_timeout = '{LOCK_SECONDS}s'")
        yield connection


def release_connection(alias: str) -> None:
    """Keep a task from inheriting the worker's connection, which the server may close before the task first uses it."""
    if (connection := connections[alias]).vendor == "mysql":  # whose `wait_timeout` is often short
        connection.close()
    else:
        connection.close_if_unusable_or_obsolete()  # it stays only if CONN_MAX_AGE asks for that


def discard_connections() -> None:
    """Close this thread's connections. A pool must not keep them, because a read-only one passes its health check."""
    for connection in connections.all(initialized_only=True):
        with suppress(Error):
            if connection.connection is not None and connection.settings_dict["OPTIONS"].get("pool"):
                connection.connection.close()
                if hasattr(connection.pool, "drain"):  # from psycopg-pool 3.3
                    connection.pool.drain()
            connection.close()


def connect_unpooled(alias: str) -> Any:
    """Return a connection for a relay, which would keep one of the pool's for good."""
    connection = connections.create_connection(alias)
    connection.settings_dict = connection.settings_dict | {"OPTIONS": dict(connection.settings_dict["OPTIONS"])}
    connection.settings_dict["OPTIONS"].pop("pool", None)
    return connection


def _end_silence(connection: Any, done: threading.Event) -> None:
    while not done.wait(ANSWER_SECONDS):
        with suppress(Exception), socket.socket(fileno=os.dup(descriptor_of(connection.connection))) as duplicate:
            duplicate.shutdown(socket.SHUT_RDWR)
