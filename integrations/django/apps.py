"""The Django application."""

from typing import override

from django.apps import AppConfig  # noqa: PLW0406 - Django's own, not this module
from django.db import connections
from django.db.models.signals import post_migrate
from quorumlog.aio.sql.dialects import DIALECTS
from quorumlog.sql import create_tables


class QuorumlogConfig(AppConfig):
    """Sets the label, which would otherwise be "django"."""

    name = "quorumlog.django"
    label = "quorumlog"

    @override
    def ready(self) -> None:
        post_migrate.connect(_create_outbox, sender=self)


def _create_outbox(sender: AppConfig, using: str, **_: object) -> None:
    """Tests may turn migrations off. Django then creates only the tables of models."""
    connection, results = connections[using], sender.get_model("StoredResult")._meta.db_table
    if connection.vendor in DIALECTS and results in connection.introspection.table_names():
        create_tables(connection)
