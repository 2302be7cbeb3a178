"""`manage.py flush`, which `TransactionTestCase` runs after each test."""

from collections.abc import Callable
from typing import Any, override

from django.core.management.commands import flush
from django.db import connections
from quorumlog.django.models import StoredResult

# Not quorumlog_relay: the database keeps its id, and with that its name in the cluster.
_TABLES = {"quorumlog_outbox", "quorumlog_inbox", "quorumlog_sent"}


class Command(flush.Command):
    """Also empties the outbox and inbox, which are not models."""

    @override
    def handle(self, **options: Any) -> None:
        connection, confirmed = connections[options["database"]], not options["interactive"]

        def watch(execute: Callable[..., object], sql: str, *rest: object) -> object:
            nonlocal confirmed  # Django does not tell what the user has answered
            confirmed |= StoredResult._meta.db_table in sql
            return execute(sql, *rest)

        with connection.execute_wrapper(watch):
            super().handle(**options)
        if confirmed:
            for table in sorted(_TABLES.intersection(connection.introspection.table_names())):
                with connection.cursor() as cursor:
                    cursor.execute(f"DELETE FROM {table}")
