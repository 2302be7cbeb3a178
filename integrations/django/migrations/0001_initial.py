"""Creates the table of results, and those of the outbox and inbox."""

from typing import Any

from django.db import migrations, models
from quorumlog.aio.sql.dialects import DIALECTS
from quorumlog.django.models import JsonText
from quorumlog.sql import create_tables


def _create_outbox(_: object, editor: Any) -> None:
    # A project may have further databases of other kinds. `Backend.check` refuses them for tasks.
    if editor.connection.vendor in DIALECTS:
        create_tables(editor.connection)


class Migration(migrations.Migration):
    """Reversing it keeps the outbox, which may hold unsent messages."""

    initial = True
    operations = (
        migrations.CreateModel(
            "StoredResult",
            [
                ("id", models.CharField(primary_key=True, serialize=False, max_length=32)),
                ("backend", models.TextField()),
                ("task_path", models.TextField()),
                ("queue_name", models.TextField()),
                ("priority", models.SmallIntegerField()),
                ("run_after", models.DateTimeField(null=True)),
                ("args", JsonText()),
                ("kwargs", JsonText()),
                ("status", models.CharField(max_length=10, default="READY")),
                ("enqueued_at", models.DateTimeField()),
                ("started_at", models.DateTimeField(null=True)),
                ("last_attempted_at", models.DateTimeField(null=True)),
                ("finished_at", models.DateTimeField(null=True, db_index=True)),
                ("worker_ids", JsonText(default=list)),
                ("errors", JsonText(default=list)),
                ("return_value", JsonText(null=True)),
            ],
            options={"db_table": "quorumlog_task_result"},
        ),
        migrations.RunPython(_create_outbox, migrations.RunPython.noop),
    )
