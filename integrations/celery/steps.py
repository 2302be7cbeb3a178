"""The bootsteps (Celery's hooks into a worker's start) that `configure` adds."""

from functools import partial
from typing import Any, override

from amqp.exceptions import RecoverableConnectionError
from kombu.utils.compat import detect_environment

from celery import Celery, bootsteps
from celery.concurrency import solo
from celery.exceptions import ImproperlyConfigured
from celery.utils.imports import instantiate
from quorumlog.celery.crashes import limit_crashes
from quorumlog.celery.inbox import check_inbox

_HOLD_MS = 10 * 365 * 86_400_000
"""A consumer timeout of ten years: a worker holds a task unacknowledged during its countdown, and while it runs."""


class PoolCheck(bootsteps.Step):
    """Refuses eventlet, under which the result backend cannot work."""

    def __init__(self, worker: Any, **_: object) -> None:
        is_eventlet = detect_environment() == "eventlet" or "eventlet" in worker.pool_cls.__module__
        if is_eventlet and not getattr(worker.app.backend, "supports_eventlet", True):
            raise ImproperlyConfigured("quorumlog does not support eventlet: use the pool gevent, threads or prefork")


class ConsumerStep(bootsteps.StartStopStep):
    """Lets the worker hold tasks for long, count their crashes, check the inbox, and notice a lost connection."""

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def __init__(self, consumer: Any, **_: object) -> None:
        amqp = consumer.app.amqp
        if not issubclass(amqp.Consumer, _LongHolding):
            amqp.Consumer = type("Consumer", (_LongHolding, amqp.Consumer), {})
        for task in consumer.app.tasks.values():
            limit_crashes(task)
            check_inbox(task)
        if isinstance(consumer.pool, solo.TaskPool):
            # The solo pool sends no heartbeat during a task. A long task would lose its connection, and run again.
            consumer.amqheartbeat = 0

    @override
    def start(self, consumer: Any) -> None:
        """Make the consumer notice when its connection is lost, so that Celery restarts it.

        Under gevent, a failed ack makes kombu reconnect silently, and the new connection has no consumer.
        """
        connection = consumer.connection
        # `hub` is Celery's own event loop. A worker under gevent has none.
        if consumer.hub or connection.transport.driver_type != "amqp":
            return
        original = connection.connection  # the AMQP connection inside kombu's, which a reconnect replaces
        drain = connection.drain_events

        def drain_events(**options: object) -> object:
            if not original.connected:
                raise RecoverableConnectionError("the consumer's connection was lost")
            return drain(**options)

        connection.drain_events = drain_events


def join_starting_worker(app: Celery) -> None:
    """Add the steps to a worker that has chosen its own already, as `app.Worker()` has when it loads the backend.

    The only hook left is a task's `Strategy`, which gets the consumer before that asks for any message.
    """
    for task in app._tasks.values():
        task.Strategy = partial(_join_and_create_strategy, task.Strategy)


def _join_and_create_strategy(strategy: object, task: Any, app: Celery, consumer: Any, **options: object) -> object:
    if not any(isinstance(step, ConsumerStep) for step in consumer.steps):
        PoolCheck(consumer.controller)
        heartbeat = consumer.amqheartbeat
        consumer.steps.insert(-1, ConsumerStep(consumer))  # the last step is the event loop
        if consumer.amqheartbeat != heartbeat:
            raise RecoverableConnectionError("quorumlog connects again, because the solo pool sends no heartbeats")
        consumer.update_strategies()  # an earlier task's has the old settings
    return instantiate(strategy, task, app, consumer, **options)


class _LongHolding:
    """A mixin for kombu's consumer that sets the long timeout, also on queues that are added to a running worker."""

    queues: list[Any]

    def consume(self, *args: object, **options: object) -> None:
        for queue in self.queues:
            queue.consumer_arguments = {"x-consumer-timeout": _HOLD_MS} | (queue.consumer_arguments or {})
        super().consume(*args, **options)  # type: ignore[misc]
