"""Enqueues tasks and reads their results. It uses only the database."""

import inspect
import re
import secrets
from collections.abc import Iterator, Mapping, Sequence
from datetime import timedelta
from typing import Any, cast, override

from django.apps import apps
from django.core import checks
from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import TASK_MAX_PRIORITY, TASK_MIN_PRIORITY, Task, TaskResult
from django.tasks.exceptions import InvalidTask, InvalidTaskBackend, TaskResultDoesNotExist
from django.tasks.signals import task_enqueued
from django.utils import timezone
from django.utils.json import normalize_json
from quorumlog.aio.sql.drivers import database_of
from quorumlog.aio.sql.relaying import KEEP_SENT
from quorumlog.codecs import JSON
from quorumlog.core.producer.timing import valid_name
from quorumlog.core.queues.settings import QueueChanges, to_policy
from quorumlog.errors import InvalidRequest, QueueExists
from quorumlog.proto.queue_headers import PRIORITY
from quorumlog.sql import Outbox
from quorumlog.sync import Client
from quorumlog.util.clock import wall_seconds
from quorumlog.util.durations import period_seconds

_OUTBOX = Outbox(value_codec=JSON)
_ALTERABLE = QueueChanges.__annotations__.keys() - {"tags", "coalesce"}  # tasks have no tags, and no order by key
_AT_CREATION = {"partitions", "replicas", "configs"}
_OPTIONS = {"name", "database", "keep_results", "keep_sent", "key_argument", *_ALTERABLE, *_AT_CREATION}


class Backend(BaseTaskBackend):
    """Writes each task to the outbox, in the caller's transaction."""

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        options, where = {"max_attempts": 8, **self.options}, f"TASKS[{alias!r}]['OPTIONS']"
        if unknown := sorted(options.keys() - _OPTIONS):
            raise InvalidTaskBackend(
                f"{where} has the unknown option {unknown[0]!r}: use {', '.join(sorted(_OPTIONS))}"
            )
        if "name" not in options:
            raise InvalidTaskBackend(f"{where} needs a 'name', such as 'shop': its queues are called NAME.QUEUE")
        self._key_argument: str | None = options.get("key_argument")
        has_key = isinstance(self._key_argument, str) and self._key_argument.isidentifier()
        if not has_key and (self._key_argument is not None or options.get("fair_by")):
            raise InvalidTaskBackend(
                f"{where} needs the name of the tasks' argument that holds their key, as in 'key_argument': 'tenant_id'"
            )
        self.database: str = options.get("database", DEFAULT_DB_ALIAS)
        self.max_attempts: int | None = options["max_attempts"]
        self._settings: Any = {name: options[name] for name in options.keys() & _ALTERABLE}
        try:
            self.name = valid_name("application", options["name"])
            keep_results = options.get("keep_results", "14d")
            self._keep_seconds = None if keep_results is None else period_seconds("keep_results", keep_results)
            self.keep_sent = options.get("keep_sent", KEEP_SENT)
            if self.keep_sent is not None:
                period_seconds("keep_sent", self.keep_sent)  # fail at the start, not in the relay's thread
            to_policy(cast("QueueChanges", self._settings))
        except InvalidRequest as error:
            raise InvalidTaskBackend(f"{where}: {error}") from None

    @property
    def results(self) -> Any:
        """A QuerySet of this backend's stored results."""
        return apps.get_model("quorumlog", "StoredResult").objects.using(self.database).filter(backend=self.alias)

    @override
    def validate_task(self, task: Task) -> None:
        super().validate_task(_with_absolute_time(task))

    @override
    def enqueue(self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskResult:
        self.validate_task(task := _with_absolute_time(task))
        with transaction.atomic(using=self.database):
            stored = self.results.create(
                id=secrets.token_hex(16),
                backend=self.alias,
                task_path=task.module_path,
                queue_name=task.queue_name,
                priority=int(task.priority),
                run_after=task.run_after,
                args=normalize_json(args),
                kwargs=normalize_json(kwargs),
                enqueued_at=timezone.now(),
            )
            self.send(stored)
        result = stored.to_result(task)
        task_enqueued.send(type(self), task_result=result)
        return result

    def send(self, stored: Any) -> None:
        """Write the job of a stored result to the outbox."""
        priority = stored.priority - TASK_MIN_PRIORITY
        _OUTBOX.send(
            connections[self.database],
            self.queue_of(stored.queue_name),
            {"task": stored.task_path, "id": stored.id, "backend": self.alias},
            key=self._key_of(stored),
            # As a header it is not checked, so a queue without priorities takes the tasks that ask for none.
            headers={PRIORITY: str(priority)},
            priority=priority if stored.priority else None,
            at=stored.run_after,
        )

    def _key_of(self, stored: Any) -> str | None:
        """The value of a task's `key_argument`, if it has one. Raises InvalidRequest."""
        if (name := self._key_argument) is None:
            return None
        try:
            task = stored.load_task()
            context = [None] if task.takes_context else []
            bound = inspect.signature(task.func).bind(*context, *stored.args, **stored.kwargs)
        except ImportError, InvalidTask, TypeError:
            return None  # its attempts will fail, and record why
        bound.apply_defaults()
        value = stored.kwargs.get(name, bound.arguments.get(name))
        if value is not None and not isinstance(value, str | int):
            message = f"argument {name!r} of {stored.task_path} is its key, but is a {type(value).__name__}"
            raise InvalidRequest(message, hint="pass a string, a whole number or None")
        return None if value is None else str(value)

    @override
    def get_result(self, result_id: object) -> TaskResult:
        stored = self.results.filter(id=result_id).first() if re.fullmatch("[0-9a-f]{32}", str(result_id)) else None
        if stored is None:
            raise TaskResultDoesNotExist(result_id)
        return stored.to_result(stored.load_task())

    @override
    def check(self, **_: object) -> list[checks.Error]:
        return [
            checks.Error(problem, obj=f"TASKS[{self.alias!r}]", id="quorumlog.E001") for problem in self._problems()
        ]

    def _problems(self) -> Iterator[str]:
        if not apps.is_installed("quorumlog.django"):
            yield "add 'quorumlog.django' to INSTALLED_APPS"
        if self.database not in connections:
            yield f"DATABASES has no {self.database!r}: correct the option 'database'"
            return
        try:
            database_of(connections[self.database])
            for queue_name in self.queues:
                self.queue_of(queue_name)
        except InvalidRequest as error:
            yield str(error)

    def queue_of(self, queue_name: str) -> str:
        """The cluster's name for one of Django's queues."""
        if queue_name == "outbox":
            raise InvalidRequest("the queue name 'outbox' is reserved for the relay's topic", hint="choose another")
        return valid_name("queue", f"{self.name}.{queue_name}")

    def create_queue(self, client: Client, queue_name: str) -> str | None:
        """Create or update a queue, and return the name of its dead-letter queue."""
        name, priorities = self.queue_of(queue_name), TASK_MAX_PRIORITY - TASK_MIN_PRIORITY
        fixed = {option: self.options[option] for option in self.options.keys() & _AT_CREATION}
        try:
            queue = client.queues.create(name, priorities=priorities, **self._settings, **fixed)
        except QueueExists:  # warn only of what cannot be altered
            queue = client.queues.create(name, priorities=priorities, if_not_exists=True, **fixed)
        current: Any = {option: getattr(queue, option) for option in self._settings}
        if current.get("ttl") is not None:
            current["ttl"] = timedelta(seconds=current["ttl"])
        wanted = self._settings | ({"max_running": 0} if current.get("max_running") == 0 else {})  # it stays paused
        if to_policy(current)[0] != to_policy(wanted)[0]:
            queue = client.queues.alter(name, **wanted)
        return queue.dead_letters

    @property
    def expired_results(self) -> Any:
        """A QuerySet of the results that finished more than `keep_results` ago."""
        if self._keep_seconds is None:
            return self.results.none()
        age = timedelta(seconds=min(self._keep_seconds, wall_seconds()))  # a datetime cannot go back without limit
        return self.results.filter(finished_at__lt=timezone.now() - age)


def _with_absolute_time(task: Task) -> Task:
    """Django's reference allows a timedelta for `run_after`, but its base backend fails on one."""
    return task.using(run_after=timezone.now() + task.run_after) if isinstance(task.run_after, timedelta) else task
