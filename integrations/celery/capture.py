"""Lets Celery apply a signature, and collects the messages instead of publishing them.

Passing `producer=` is not enough: chains and chords ignore it. They find tasks, producers and the backend through
their app, so a copy of the signature gets a proxy for that. The real app is not changed, and other threads can use it.
"""

from contextlib import nullcontext
from copy import deepcopy
from functools import partial
from typing import Any, NoReturn

from celery import Celery, Signature
from quorumlog.celery.messages import Message, messages_of
from quorumlog.errors import InvalidRequest

# The keyword arguments that hold a signature's parts, by its type.
_PARTS = {"chain": ("tasks",), "group": ("tasks",), "chord": ("header", "body")}
_WITHOUT_PARTS = (None, "chunks", "xmap", "xstarmap")


def capture(signature: object) -> tuple[Any, list[Message]]:
    """Return the result of `apply_async`, and its messages. Raises InvalidRequest."""
    if not isinstance(signature, Signature):
        raise InvalidRequest(f"{type(signature).__name__} is not a Celery signature", hint="pass task.s(arguments)")
    collector = _Collector()
    result = collector.bind(signature, signature.app).apply_async()
    collector.closed = True
    if result is None and not collector.messages:
        hint = "pass at least one task, of a class that does not postpone apply_async"
        raise InvalidRequest("the signature has published nothing", hint=hint)
    return result, collector.messages


class _Collector:
    def __init__(self) -> None:
        self.messages: list[Message] = []
        self.closed = False
        self._proxies: dict[Celery, _Proxy] = {}

    def bind(self, part: Any, app: Celery) -> Any:
        """Copy a signature, or a sequence of them, so that it publishes here."""
        if not isinstance(part, dict):
            return None if part is None else [self.bind(one, app) for one in part]
        kind, options, app = part.get("subtask_type"), dict(part["options"]), getattr(part, "_app", None) or app
        if kind not in (*_PARTS, *_WITHOUT_PARTS):
            hint = "use a task, chain, group or chord"
            raise InvalidRequest(f"a signature of type {kind!r} cannot follow a transaction", hint=hint)
        for name in "connection", "producer", "publisher":
            if options.pop(name, None) is not None:
                raise InvalidRequest(f"the option {name} would send the task before the commit", hint="remove it")
        kwargs = part["kwargs"] | {name: self.bind(part["kwargs"][name], app) for name in _PARTS.get(kind or "", ())}
        if app not in self._proxies:
            self._proxies[app] = _Proxy(app, _Producer(app, self))
        of = type(part) if kind is None and isinstance(part, Signature) else Signature  # chunks name no type
        return of.from_dict({**part, "kwargs": kwargs, "options": deepcopy(options)}, app=self._proxies[app])


class _Producer:
    """The part of kombu's producer that Celery uses."""

    def __init__(self, app: Celery, collector: _Collector) -> None:
        self._app, self._collector = app, collector
        self.connection = app.connection_for_write()  # never opened
        if app.conf.task_always_eager:
            hint = "turn it off, and in tests run a worker and a relay"
            raise InvalidRequest("task_always_eager would run the task before the commit", hint=hint)
        if self.connection.transport_cls not in (None, "amqp", "amqps", "pyamqp", "librabbitmq"):
            message = f"the app's broker is {self.connection.transport_cls}, so its workers would not get the task"
            raise InvalidRequest(message, hint="set broker_url to the cluster's amqp:// addresses")

    @property
    def channel(self) -> NoReturn:
        hint = "use the backend quorumlog://, or set ignore_result"
        raise InvalidRequest("the result backend rpc:// cannot follow a transaction", hint=hint)

    def publish(self, body: object, **options: Any) -> None:
        if self._collector.closed:
            hint = "let the apply_async of its class publish at once"
            raise InvalidRequest("the task was published after enqueue had returned, and is not sent", hint=hint)
        options["exchange"] = getattr(options["exchange"], "name", options["exchange"])
        if options["exchange"] != self._app.conf.event_exchange:  # only transient queues get the event task-sent
            self._collector.messages += messages_of(self._app, self.connection.virtual_host or "/", body, **options)


class _Proxy:
    """An app whose tasks and backend publish through `producer`."""

    def __init__(self, app: Celery, producer: _Producer) -> None:
        self._real, self._producer = app, producer
        self.backend = _copy(app.backend, app=self)  # it publishes the task of a chord that polls
        self.tasks = self

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def __getitem__(self, name: str) -> Any:
        # `_get_app` catches a task class whose own `apply_async` drops the producer.
        task = _copy(self._real.tasks[name], _get_app=lambda: self)
        task.apply_async = partial(task.apply_async, producer=self._producer)
        return task

    def send_task(self, *args: object, **options: object) -> Any:
        return self._real.send_task(*args, **options | {"producer": self._producer, "connection": None})

    def producer_or_acquire(self, _: object = None) -> nullcontext[_Producer]:
        return nullcontext(self._producer)


def _copy(original: object, **replaced: object) -> Any:
    """A shallow copy. `copy.copy` would look a task up again, and create a backend for another app."""
    copy = object.__new__(original.__class__)
    vars(copy).update(vars(original), **replaced)
    return copy
