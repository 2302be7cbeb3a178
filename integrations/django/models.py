"""The stored form of a task's result."""

import json
from typing import Any, override

from django.db import models
from django.tasks.base import Task, TaskError, TaskResult, TaskResultStatus
from django.tasks.exceptions import InvalidTask
from django.utils.module_loading import import_string


class JsonText(models.TextField):
    """JSON in a text column. PostgreSQL's jsonb would reorder keys, and refuse NUL and NaN."""

    def from_db_value(self, value: str | None, *_: object) -> Any:
        return self.to_python(value)

    @override
    def to_python(self, value: str | None) -> Any:
        return None if value is None else json.loads(value)

    @override
    def get_prep_value(self, value: object) -> str | None:
        return None if value is None else json.dumps(value)

    @override
    def value_from_object(self, instance: object) -> str | None:
        return self.get_prep_value(getattr(instance, self.attname))  # for dumpdata


class StoredResult(models.Model):
    """One call of `enqueue`."""

    id = models.CharField(primary_key=True, max_length=32)
    backend = models.TextField()
    task_path = models.TextField()
    queue_name = models.TextField()
    priority = models.SmallIntegerField()
    run_after = models.DateTimeField(null=True)
    args = JsonText()
    kwargs = JsonText()
    status = models.CharField(max_length=10, default="READY")
    enqueued_at = models.DateTimeField()
    started_at = models.DateTimeField(null=True)
    last_attempted_at = models.DateTimeField(null=True)
    finished_at = models.DateTimeField(null=True, db_index=True)
    worker_ids = JsonText(default=list)
    errors = JsonText(default=list)
    return_value = JsonText(null=True)

    class Meta:  # noqa: D106
        db_table = "quorumlog_task_result"

    def load_task(self) -> Task:
        """Import the task. Raises ImportError or InvalidTask."""
        if not isinstance(task := import_string(self.task_path), Task):
            raise InvalidTask(f"{self.task_path} is not a task: decorate it with @task")
        return task.using(
            priority=self.priority, queue_name=self.queue_name, run_after=self.run_after, backend=self.backend
        )

    def to_result(self, task: Task) -> TaskResult:
        result = TaskResult(
            task=task,
            id=self.id,
            status=TaskResultStatus(self.status),
            enqueued_at=self.enqueued_at,
            started_at=self.started_at,
            finished_at=self.finished_at,
            last_attempted_at=self.last_attempted_at,
            args=self.args,
            kwargs=self.kwargs,
            backend=self.backend,
            errors=[TaskError(**error) for error in self.errors],
            worker_ids=list(self.worker_ids),
        )
        object.__setattr__(result, "_return_value", self.return_value)  # as Django's own backends do
        return result
